"""Current GGUF architectures on real nodes: output equals target-only decoding, and a chat is prefilled once."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import trio

from dsdpmodels.compute import Compute
from dsdpmodels.llamacpp import loading
from dsdpmodels.llamacpp._checkpoints import DIVERGENCE_MARGIN
from dsdpmodels.llamacpp._footprint import plan
from dsdproto.registry import Feature, Role
from reference_nodes.client import make_contract, open_session
from reference_nodes.node import NodeConfig, open_node
from tests.models.popular_gguf import POPULAR, VOCAB_SIZE, popular_gguf
from tests.support.live_nodes import in_trio, vocabulary
from tests.support.processes import DSDP
from tests.support.samples import sampled

pytest.importorskip("xllamacpp")


@pytest.fixture(autouse=True)
def data_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))


@pytest.mark.parametrize(
    "name", ["mamba2", *(pytest.param(name, marks=pytest.mark.slow) for name in ("qwen3.8-27b", "gemma-4-31b"))]
)
@in_trio
async def test_second_turn_prefills_only_new_tokens(tmp_path: Path, name: str) -> None:
    path, rng = str(popular_gguf(tmp_path, name, "Q8_0")), np.random.default_rng(1)
    roles = (Role.CLIENT, Role.LEADER, Role.VERIFIER)
    config = NodeConfig(roles, target=path, plain_loopback=True, compute=Compute("llama.cpp", threads=1))
    async with open_node(config) as node:
        counters = node.host.executors[Role.VERIFIER].backend.counters

        async def ask(prompt: Sequence[int], count: int = 1, **more: bytes) -> tuple[list[int], int]:
            """Return (response tokens, rows computed)."""
            before = counters.rows
            async with open_session(node, make_contract(vocabulary(path), prompt, max_tokens=count), **more) as session:
                await session.finish()
            return [*session.tokens], counters.rows - before

        first, second, third = (rng.integers(0, VOCAB_SIZE, count).tolist() for count in (150, 30, 20))
        response, _ = await ask(first, 8)
        chat = [*first, *response, *second]
        assert (await ask(chat))[1] == 1 + len(second)  # the last token of an answer is not computed with it
        chat = [*chat[:-4], *third]  # like a template that drops reasoning
        answer, rows = await ask(chat)
        assert len(third) <= rows <= DIVERGENCE_MARGIN + len(third)
        assert await ask(chat, domain=bytes(32)) == (answer, len(chat))


@in_trio
async def test_recurrent_node_offers_no_trees_and_limits_sessions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = str(popular_gguf(tmp_path, "mamba2", "Q8_0"))
    monkeypatch.setattr(loading, "plan", lambda *given: replace(plan(*given), sessions=2))
    monkeypatch.setattr("dsdpmodels.llamacpp._memory_plan._enlarged", lambda shape, *_: replace(shape, sessions=2))
    roles = (Role.CLIENT, Role.LEADER, Role.VERIFIER, Role.DRAFTER)
    config = NodeConfig(roles, target=path, draft=path, plain_loopback=True, compute=Compute(threads=1))
    async with open_node(config) as node, trio.open_nursery() as nursery:

        async def ask(first: int) -> None:
            async with open_session(node, make_contract(vocabulary(path), [first] * 20, max_tokens=12)) as session:
                await session.finish()
            assert len(session.tokens) == 12

        assert Feature.TREES not in node.hello.features
        assert [node.host.machine.roles[role].config.max_sessions for role in roles[2:]] == [2, 2]
        for first in range(5):
            nursery.start_soon(ask, first)


@pytest.mark.slow
@pytest.mark.parametrize("name", sampled(POPULAR, *list(POPULAR)[::5]))
def test_demo_reports_identical_output(tmp_path: Path, name: str) -> None:
    """The drafter is the same model in another quantization."""
    target, draft = (str(popular_gguf(tmp_path, name, kind)) for kind in ("Q8_0", "Q4_K"))
    command = [*DSDP, "demo", "--model", target, "--drafters", draft]
    command += ["--engine", "llama.cpp", "--raw", "--prompt", "the rain", "--max-tokens", "40", "--threads", "1"]
    done = subprocess.run(
        [*command, "--repeat", "1", "--no-mdns", "--json"], capture_output=True, text=True, timeout=240
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found["identical"] is True and "promise=" not in found["profile"]


@pytest.mark.slow
@pytest.mark.parametrize("name", POPULAR)
@in_trio
async def test_verifying_drafts_does_not_change_the_text(tmp_path, name):
    """Drafting is forced here, because the demo pauses a drafter that is as slow as its target."""
    target, draft = (str(popular_gguf(tmp_path, name, kind)) for kind in ("Q8_0", "Q4_K"))
    roles = (Role.CLIENT, Role.LEADER, Role.VERIFIER, Role.DRAFTER)
    compute = Compute(threads=1, engine="llama.cpp")
    contract = make_contract(vocabulary(target), range(5, 15), max_tokens=40)
    async with open_node(NodeConfig(roles, target=target, draft=draft, plain_loopback=True, compute=compute)) as node:
        leader = node.host.machine.roles[Role.LEADER]
        leader.config = replace(leader.config, never_slower=False)
        for executor in node.host.executors.values():
            executor.inline = True  # The models alternate, whatever the machine's load.
        async with open_session(node, contract, domain=bytes(32)) as drafted:
            result = await drafted.finish()
        async with open_session(node, contract, domain=bytes(32), max_drafters=0) as alone:
            await alone.finish()
    assert result.stats.drafted > 0
    assert drafted.tokens == alone.tokens
