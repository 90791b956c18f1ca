"""Non-blocking drafts for an external engine: the shared draft buffer in memory, and the node that fills it."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.registry import Role
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.wire.parameters import encode_parameters
from reference_nodes.config import NodeConfig
from reference_nodes.engine import Drafts, Request
from reference_nodes.engine.drafts import HISTORY
from reference_nodes.engine.shared_drafts import MAX_CHAIN_TOKENS, DraftTable, drafts_in
from reference_nodes.node import open_node
from tests.support.live_nodes import contract, drafter, in_trio, vocabulary
from tests.support.simulated_cluster import target_only

MAX_DRAFTS = 5


def history_of(stream: list[int]) -> np.ndarray:
    """The last tokens of one stream, as :meth:`Drafts.step` takes them."""
    return np.array([([-1] * HISTORY + stream)[-HISTORY:]], np.int64)


@given(st.data())
@settings(max_examples=60, deadline=None)
def test_drafts_continue_the_sampled_tokens(tmp_path_factory: pytest.TempPathFactory, data: st.DataObject) -> None:
    buffer = DraftTable(tmp_path_factory.mktemp("board") / "b", 3, create=True)
    chain = data.draw(st.lists(st.integers(0, 2), max_size=MAX_CHAIN_TOKENS))
    base = data.draw(st.integers(1, 40))
    buffer.publish(1, 7, base, tuple(chain))  # Slot 1, session number 7: drafts from position `base` on.
    sampled = data.draw(st.lists(st.integers(0, 2), max_size=20))
    ends, history = np.array([base + len(sampled)]), history_of(sampled)
    tokens, counts = drafts_in(buffer.chains(np.array([1]), np.array([7])), ends, history, MAX_DRAFTS)
    expected = (
        chain[len(sampled) :][:MAX_DRAFTS] if sampled == chain[: len(sampled)] and len(sampled) <= HISTORY else []
    )
    assert tokens[0, : counts[0]].tolist() == expected
    assert drafts_in(buffer.chains(np.array([1]), np.array([6])), ends, history, MAX_DRAFTS)[1] == 0


def drafts_for(max_drafts: int = MAX_DRAFTS, slots: int = 2, **config: object) -> Drafts:
    size, digest = vocabulary()
    offer = {"name": "engine", "vocabulary_size": size, "vocabulary_digest": digest.hex(), "max_context": 4096}
    return Drafts({"plain_loopback": True, **config}, offer, max_drafts, slots)


# Without and with penalties and a logit bias.
@pytest.mark.usual("weighs1")
@pytest.mark.parametrize("weighs", [{}, {"presence": 1.5, "repetition": 1.5, "bias": {7: -9.0}}])
@in_trio
async def test_a_node_drafts_for_an_engine_and_its_death_changes_nothing(weighs: dict[str, Any]) -> None:
    """A drafter that matches the target is never wrong, whatever logit adjustments the engine applies."""
    parameters = encode_parameters(parameters_from_floats(**weighs)) if weighs else None
    session_contract = replace(contract(max_tokens=200), parameters=parameters)
    stream = list(target_only(session_contract))
    config = NodeConfig(roles=(Role.DRAFTER,), draft=drafter(1, 1.0), plain_loopback=True)
    async with open_node(config) as node:
        drafts = drafts_for(peers=[node.address])
        try:
            request = Request(session_contract.prompt, session_contract.max_tokens, weighs=weighs)
            slot = drafts.begin(request)
            assert slot is not None
            sequence, accepted = list(session_contract.prompt), 0
            # A real engine would run a forward pass here. This one waits for drafts.
            while accepted < 3 * MAX_DRAFTS:
                sampled, num_drafts = stream[len(sequence) - len(session_contract.prompt) :][:1], 0
                sequence += sampled
                while not num_drafts:
                    tokens, counts = drafts.step(
                        np.array([slot]), [sampled], np.array([len(sequence)]), history_of(sequence)
                    )
                    sampled, num_drafts = [], int(counts[0])
                    await trio.sleep(0.001)
                done = len(sequence) - len(session_contract.prompt)
                assert tokens[0, :num_drafts].tolist() == stream[done : done + num_drafts]
                accepted += num_drafts
            drafts.process.kill()
            drafts.process.wait()
            for _ in range(2):
                _, counts = drafts.step(np.array([slot]), [[1]], np.array([len(sequence)]), history_of(sequence))
                assert not drafts.alive and counts.tolist() == [0]
            assert drafts.begin(request) is None
            drafts.end(slot)
        finally:
            drafts.close()


@pytest.mark.slow
@in_trio
async def test_request_gets_drafts_after_a_refusal_and_a_padded_id() -> None:
    config = NodeConfig(roles=(Role.DRAFTER,), draft=drafter(1, 1.0), plain_loopback=True, max_drafted=1)
    async with open_node(config) as node:
        drafts = drafts_for(peers=[node.address])
        try:
            first, refused = (drafts.begin(Request([1], 50)) for _ in range(2))
            while not node.host.machine.roles[Role.DRAFTER].counters.refused:
                await node.host.until_message(node.host.messages)
            drafts.end(first)
            slots, sequence = np.array([refused]), [1, vocabulary()[0], 9]
            drafts.tell(slots, [sequence[1:]])
            while not (result := drafts.step(slots, [[]], np.array([3]), history_of(sequence)))[1]:
                await trio.sleep(0.001)
            assert result[0][0, 0] == target_only(contract(prompt=(1, 0, 9)))[0]
        finally:
            drafts.close()


def test_node_lag() -> None:
    drafts = drafts_for()
    try:
        slots = np.array([drafts.begin(Request([1], 5)) for _ in range(2)])
        drafts._board.publish(slots[0], 1, 5, ())
        drafts._board.publish(slots[1], 0, 5, ())  # from an earlier session
        assert drafts.behind(slots, np.array([9, 9])).tolist() == [4, 0]
    finally:
        drafts.close()


def test_requests_beyond_the_slot_limit_get_no_drafts() -> None:
    drafts = drafts_for(slots=1)
    try:
        assert [drafts.begin(Request([1], 5)) for _ in range(2)] == [0, None]
        drafts.end(0)
        assert drafts.begin(Request([1], 5)) == 0
    finally:
        drafts.close()
    assert not Path(json.loads(drafts.process.args[-1])["board"]).exists()  # type: ignore[index]


FORKED = """
import os, sys
from tests.nodes.test_engine_drafts import drafts_for
drafts = drafts_for()
if os.fork() == 0:
    drafts.close()
    print(drafts.alive, drafts.process.stdin.closed, flush=True)
    sys.exit()
os.wait()
print(drafts.alive, drafts.process.poll(), drafts._board.rows.shape, os.path.isdir(drafts._clean_up.peek()[2][0]))
drafts.close()
"""


@pytest.mark.slow
def test_a_process_that_the_engine_forks_off_leaves_the_node_alone() -> None:
    command = [sys.executable, "-W", "ignore", "-c", FORKED]
    done = subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[2], timeout=60)
    assert done.stdout.splitlines() == ["False True", "True None (2, 67) True"], done.stderr
