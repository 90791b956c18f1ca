"""A response resumes with the same text after its link times out or is reset."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from dsdproto.effects import DownCause
from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode, Role
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.wire.messages import Contract
from dsdproto.wire.parameters import Parameters, encode_parameters
from reference_nodes.client import Committed, Interrupted, Resumed, SessionFailed, Started, end_session, open_session
from reference_nodes.node import Node, open_node
from reference_nodes.receipts import check_signatures, receipt_of
from reference_nodes.recovery.loop import MAX_RECONNECTS
from reference_nodes.sessions import continuation_contract
from tests.support import simulated_cluster
from tests.support.live_nodes import (
    PROMPT,
    BackgroundNode,
    LiveCluster,
    VerdictGate,
    contract,
    drafter,
    in_trio,
    reset,
    target_only,
)

SAMPLED = contract(30, temperature=0.9)
PENALISED = replace(SAMPLED, parameters=encode_parameters(parameters_from_floats(frequency=1.5, presence=1.0)))


def fall_silent(node: Node) -> None:
    """Close the node's links as a heartbeat timeout would."""
    for link in list(node.peers.links.values()):
        link._after(link._connection.tick(trio.current_time() + 100))
        link._after(link._connection.tick(trio.current_time() + 200))


@pytest.mark.usual("asked2-True-fall_silent", "asked0-False-reset")
@pytest.mark.parametrize("disconnect", [fall_silent, reset])
@pytest.mark.parametrize(("asked", "receipt"), [(SAMPLED, False), (PENALISED, False), (SAMPLED, True)])
@in_trio
async def test_output_is_unchanged_after_two_disconnects(
    tmp_path: Path, asked: Contract, receipt: bool, disconnect
) -> None:
    """Run the contract ``asked`` undisturbed, then with two disconnects and a 30 s reconnect timeout."""
    testbed = LiveCluster.create(tmp_path)
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as cloud:
        home = testbed.config(Role.CLIENT, Role.DRAFTER, draft=drafter(1), peers=(str(cloud.address),))
        async with open_node(home) as laptop:
            async with open_session(laptop, asked, max_drafters=0) as baseline:
                await baseline.finish()
            gate, items = VerdictGate(cloud), []
            stops = [len(PROMPT) + 8, len(PROMPT) + 20]
            gate.stop(stops.pop(0))

            async def disconnect_twice() -> None:
                for next_stop in (*stops, None):
                    await gate.stopped()
                    disconnect(laptop)
                    await gate.until(lambda: not gate.leader.sessions)
                    gate.resume(next_stop)

            async with (
                trio.open_nursery() as nursery,
                open_session(laptop, asked, receipt=receipt, cut_for=30) as session,
            ):
                nursery.start_soon(disconnect_twice)
                items = [item async for item in session]
    blocks = [item for item in items if isinstance(item, Committed)]
    assert tuple(token for block in blocks for token in block.tokens) == session.tokens == baseline.tokens
    assert [type(item) for item in items if isinstance(item, Started | Interrupted | Resumed)] == [
        *(Started, Interrupted, Resumed, Interrupted, Resumed)
    ]
    assert session.contract == asked and [each.node_id for each in session.drafters.values()] == [laptop.node_id]
    assert {origin for block in blocks for origin in block.origins or ()} == {0, *session.drafters}
    if receipt:
        assert check_signatures(receipt_of(session, testbed.cluster.certificate))


@pytest.mark.parametrize("ending", ["another leader", "nobody", "enough", "goodbye"])
@in_trio
async def test_a_leader_that_does_not_come_back(tmp_path: Path, ending: str) -> None:
    """Another leader resumes the stream. It fails if none appears, the client cancels, or the leader left cleanly."""
    testbed = LiveCluster.create(tmp_path)
    async with trio.open_nursery() as nursery:
        first = await BackgroundNode.start(nursery, testbed.config(Role.LEADER, Role.VERIFIER))
        gate = VerdictGate(first.node, wait_for_drafts=False)
        gate.stop(len(PROMPT) + 8)
        async with open_node(testbed.config(Role.CLIENT, peers=(str(first.node.address),))) as laptop:
            seconds = 0.05 if ending == "nobody" else 600
            async with open_session(laptop, SAMPLED, cut_for=seconds) as session:
                await gate.stopped()
                first.node.peers._closing = True  # It takes no new link.
                if ending != "goodbye":
                    fall_silent(laptop)
                    while session.cut is None and not session.over:
                        await session.change()
                first.node.peers.drop_all("the test")
                gate.resume()
                await first.leave()
                if ending == "another leader":
                    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER, peers=(str(laptop.address),))):
                        await session.finish()
                    assert session.tokens == target_only(SAMPLED)
                    return
                if ending == "enough":
                    await end_session(laptop, session)
                with pytest.raises(SessionFailed, match="did not come back" if ending == "nobody" else "was lost"):
                    await session.finish()


@in_trio
async def test_wait_for_a_dead_leader_is_bounded(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader:
        gate = VerdictGate(leader, wait_for_drafts=False)
        gate.stop(len(PROMPT) + 8)
        async with (
            open_node(testbed.config(Role.CLIENT, peers=(str(leader.address),))) as laptop,
            open_session(laptop, SAMPLED, patience=0.05, cut_for=600) as session,
        ):
            await gate.stopped()
            leader.peers._closing = True
            reset(leader)
            gate.resume()
            with pytest.raises(SessionFailed, match=r"connection lost; it did not come back in 0\.05 s"):
                await session.finish()


@in_trio
async def test_a_request_that_always_ends_its_link_is_given_up(tmp_path: Path) -> None:
    testbed, opened = LiveCluster.create(tmp_path), []
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader:

        def crash(*event):
            opened.append(event)
            reset(leader)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("dsdproto.roles.leader.opening.open_session", crash)
            async with (
                open_node(testbed.config(Role.CLIENT, peers=(str(leader.address),))) as laptop,
                open_session(laptop, SAMPLED, cut_for=600) as session,
            ):
                with pytest.raises(SessionFailed, match="times without progress"):
                    await session.finish()
    assert len(opened) == 1 + MAX_RECONNECTS


@in_trio
async def test_a_leader_that_is_back_with_other_weights_does_not_continue(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader:
        gate = VerdictGate(leader, wait_for_drafts=False)
        gate.stop(len(PROMPT) + 8)
        async with (
            open_node(testbed.config(Role.CLIENT, peers=(str(leader.address),))) as laptop,
            open_session(laptop, SAMPLED, cut_for=600) as session,
        ):
            await gate.stopped()
            while session.opened is None:
                await session.change()
            (verifier,) = leader.verifiers
            verifier.config = replace(verifier.config, offer=replace(verifier.config.offer, profile=b"o" * 32))
            reset(laptop)
            await gate.until(lambda: not gate.leader.sessions)
            gate.resume()
            with pytest.raises(SessionFailed) as caught:
                await session.finish()
    assert caught.value.failure.code == ErrorCode.PROFILE_MISMATCH


@in_trio
async def test_receipt_names_the_profile_that_signed_after_a_reconnect(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader:
        gate = VerdictGate(leader, wait_for_drafts=False)
        gate.stop(len(PROMPT) + 8)
        async with (
            open_node(testbed.config(Role.CLIENT, peers=(str(leader.address),))) as laptop,
            open_session(laptop, SAMPLED, receipt=True, cut_for=600) as session,
        ):
            await gate.stopped()
            await anext(session)
            (verifier,) = leader.verifiers
            verifier.config = replace(verifier.config, offer=replace(verifier.config.offer, profile=None))
            reset(laptop)
            await gate.until(lambda: not gate.leader.sessions)
            gate.resume()
            await session.finish()
    receipt = receipt_of(session, testbed.cluster.certificate)
    assert receipt.profile == bytes(32) and check_signatures(receipt)


@pytest.mark.parametrize("whole", [SAMPLED, replace(SAMPLED, stop_tokens=(target_only(SAMPLED)[9],))])
def test_stream_resumes_at_any_position(whole: Contract) -> None:
    text = target_only(whole)
    for count in range(len(text) + 1):
        rest = continuation_contract(whole, Started("tm-1", bytes(32), ""), text[:count], False)
        assert rest.max_tokens > 0 and rest.prompt + target_only(rest) == whole.prompt + text


@pytest.mark.parametrize(("name", "starts_over"), [("repetition", False), ("frequency", True), ("presence", True)])
def test_only_penalties_that_skip_the_prompt_restart_a_stream(name, starts_over) -> None:
    whole = simulated_cluster.contract(parameters=encode_parameters(Parameters(**{name: 3 << 16})))
    text = simulated_cluster.target_only(whole)
    rest = continuation_contract(whole, Started("tm-1", bytes(32), ""), text[:30], False)
    assert simulated_cluster.target_only(rest) == (text if starts_over else text[30:])


@pytest.mark.parametrize(
    ("code", "clause", "text", "cause"),
    [
        (ErrorCode.MESSAGE_UNEXPECTED, "CH-3", "connection lost", DownCause.PROTOCOL_ERROR),
        (ErrorCode.HEARTBEAT_TIMEOUT, "", "", DownCause.TIMED_OUT),
    ],
)
@pytest.mark.parametrize("sender", ["leader", "client"])
@in_trio
async def test_the_error_code_decides_whether_a_stream_resumes(tmp_path, sender, code, clause, text, cause):
    async with paused_stream(tmp_path) as (leader, client, session):
        (link,) = (leader if sender == "leader" else client).peers.links.values()
        link.refuse(0, PeerError(code, clause, text))
        if cause is DownCause.TIMED_OUT:
            assert (await next_interruption(session)).cause is cause
        else:
            with pytest.raises(SessionFailed) as caught:
                await next_interruption(session)
            assert caught.value.failure.cause is cause


@pytest.mark.parametrize("dialer", ["leader", "client"])
@in_trio
async def test_stream_moves_to_the_duplicate_link(tmp_path, dialer):
    async with paused_stream(tmp_path) as (leader, client, session):
        near, far = (leader, client) if dialer == "leader" else (client, leader)
        opened = await near.peers._dial("127.0.0.1", far.port)
        near.nursery.start_soon(near.peers.run_link, opened, True, far.address)
        assert (await next_interruption(session)).cause is DownCause.REPLACED


@asynccontextmanager
async def paused_stream(home):
    """Yield a leader with the lower node ID, its client and a session. Unless that fails, check its whole text."""
    testbed = LiveCluster.create(home)
    low, high = sorted((testbed.identity(), testbed.identity()), key=lambda each: each.node_id)
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER, identity=low)) as leader:
        gate = VerdictGate(leader, wait_for_drafts=False)
        gate.stop(len(PROMPT) + 8)
        async with (
            open_node(testbed.config(Role.CLIENT, identity=high, peers=(leader.address,))) as client,
            open_session(client, SAMPLED, cut_for=600) as session,
        ):
            await gate.stopped()
            await anext(session)
            yield leader, client, session
            gate.resume()
            if not session.over:
                await session.finish()
                assert session.tokens == target_only(SAMPLED)


async def next_interruption(session):
    while not isinstance(item := await anext(session), Interrupted):
        pass
    return item
