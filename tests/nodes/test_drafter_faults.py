"""Drafters that crash, freeze, disconnect or misbehave mid-generation change no token and affect no other peer.

Faulty drafters are separate processes or scripted peers (`ScriptedPeer`). Each fault is injected while `VerdictGate`
pauses the stream at a known position. Tests wait for observed events, never for a fixed time.
"""

from __future__ import annotations

import json
import random
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import trio

from dsdproto.prefix import short_digest
from dsdproto.registry import Role
from dsdproto.session import chain_of
from dsdproto.wire.messages import Advance, Attach, Attached, Contract, Propose
from reference_nodes.client import Session, open_session
from reference_nodes.network.transport import TlsTransport
from reference_nodes.node import Node, open_node
from reference_nodes.runtime.offers import load_drafter
from tests.support.live_nodes import LiveCluster, ScriptedPeer, VerdictGate, contract, drafter, in_trio, target_only

TOKENS = 110
FAST_HEARTBEAT = {"heartbeat_ms": 250}
"""A link uses the lower of its ends' heartbeat intervals, so only this drafter's link times out quickly."""
FAULT_POSITION = 35
"""position at which the fault happens"""
RECOVERY_POSITION = 70
"""position by which it must be over"""


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> LiveCluster:
    return LiveCluster.create(Path(tmp_path_factory.mktemp("testbed")))


@dataclass
class PausedSession:
    """A leader with a local verifier and client, a healthy drafter, and a session paused at position 6."""

    leader: Node
    gate: VerdictGate
    session: Session
    honest: bytes

    def gone(self, node_id: bytes) -> bool:
        return not self.leader.peers.linked(node_id)

    async def until_gone(self, node_id: bytes) -> None:
        while not self.gone(node_id):
            await self.leader.peers.wait_for_change()

    def honest_number(self) -> int:
        states = next(iter(self.gate.leader.sessions.values())).drafters.values()
        return next(state.entry.number for state in states if state.entry.node_id == self.honest)

    def accepted(self) -> int:
        return next(iter(self.gate.leader.sessions.values())).accepted

    async def reach(self, position: int) -> None:
        self.gate.resume(position)
        await self.gate.stopped()


@asynccontextmanager
async def paused_session(testbed: LiveCluster, request: Contract) -> AsyncIterator[PausedSession]:
    async with open_node(testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER)) as leader:
        gate = VerdictGate(leader)
        honest = testbed.config(Role.DRAFTER, draft=drafter(1, 0.7), host=None, peers=(str(leader.address),))
        assert honest.identity is not None
        async with open_node(honest):
            await leader.wait_for(Role.DRAFTER)
            gate.stop(6)
            async with open_session(leader, request) as session:
                await gate.stopped()
                yield PausedSession(leader, gate, session, honest.identity.node_id)


async def finish_and_check(paused: PausedSession, request: Contract) -> None:
    """Finish the stream, and assert that it is correct and that the healthy drafter contributed."""
    before, number = paused.accepted(), paused.honest_number()
    paused.gate.resume()
    result = await paused.session.finish()
    assert paused.session.tokens == target_only(request)
    assert result.stats is not None and result.stats.accepted > before
    assert number in paused.session.drafters
    assert not paused.gone(paused.honest)


@asynccontextmanager
async def spawn_drafter(testbed: LiveCluster, peers: str, **more: Any) -> AsyncIterator[tuple[trio.Process, bytes]]:
    """Run a drafter in a separate process. Yield the process and its node id."""
    identity = testbed.identity()
    document = {
        "roles": ["drafter"],
        "home": str(testbed.home),
        "identity": identity.name,
        "draft": drafter(2, 0.9),
        "host": None,
        "peers": [peers],
        "redial": {"first": 0.02, "longest": 0.1},
        **more,
    }
    command = [sys.executable, "-m", "reference_nodes.node", "--config", json.dumps(document)]
    child = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)
    try:
        assert child.stdout is not None
        line = b""
        while not line.endswith(b"\n"):
            line += (piece := await child.stdout.receive_some(1))
            assert piece, f"the drafter process ended with {await child.wait()}"
        assert json.loads(line)["ready"]
        yield child, identity.node_id
    finally:
        with trio.CancelScope(shield=True):
            child.kill()
            await child.wait()
            if child.stdout is not None:
                await child.stdout.aclose()


async def wait_attached(paused: PausedSession, node_id: bytes) -> None:
    """Wait until this node's drafter is attached to the session and has sent a proposal."""

    def works() -> bool:
        return any(
            state.entry.node_id == node_id and state.sent
            for session in paused.gate.leader.sessions.values()
            for state in session.drafters.values()
        )

    await paused.gate.until(works)


# ---------------------------------------------------------------- processes


@in_trio
async def test_kill_9(testbed: LiveCluster) -> None:
    request = contract(TOKENS, 0.8)
    async with (
        paused_session(testbed, request) as paused,
        spawn_drafter(testbed, str(paused.leader.address)) as (child, node_id),
    ):
        await wait_attached(paused, node_id)
        await paused.reach(FAULT_POSITION)
        child.send_signal(signal.SIGKILL)
        await paused.until_gone(node_id)
        await finish_and_check(paused, request)


@pytest.mark.slow
@in_trio
async def test_sigstop(testbed: LiveCluster) -> None:
    """A frozen process keeps its connection open. The stream continues until and after heartbeats detect it."""
    request = contract(TOKENS)
    async with (
        paused_session(testbed, request) as paused,
        spawn_drafter(testbed, str(paused.leader.address), **FAST_HEARTBEAT) as (child, node_id),
    ):
        await wait_attached(paused, node_id)
        await paused.reach(FAULT_POSITION)
        child.send_signal(signal.SIGSTOP)
        await paused.reach(RECOVERY_POSITION)
        await paused.until_gone(node_id)
        await finish_and_check(paused, request)


@in_trio
async def test_a_drafter_that_wakes_up_is_used_again(testbed: LiveCluster) -> None:
    request = contract(TOKENS)
    async with (
        paused_session(testbed, request) as paused,
        spawn_drafter(testbed, str(paused.leader.address), **FAST_HEARTBEAT) as (child, node_id),
    ):
        await wait_attached(paused, node_id)
        await paused.reach(FAULT_POSITION)
        child.send_signal(signal.SIGSTOP)
        await paused.until_gone(node_id)
        child.send_signal(signal.SIGCONT)
        await paused.leader.wait_for(Role.DRAFTER, 2)
        await wait_attached(paused, node_id)
        await finish_and_check(paused, request)


@pytest.mark.slow
@in_trio
async def test_sigterm_exits_cleanly(testbed: LiveCluster) -> None:
    request = contract(TOKENS)
    async with (
        paused_session(testbed, request) as paused,
        spawn_drafter(testbed, str(paused.leader.address)) as (child, node_id),
    ):
        await wait_attached(paused, node_id)
        await paused.reach(FAULT_POSITION)
        child.terminate()
        assert await child.wait() == 0
        await paused.until_gone(node_id)
        await finish_and_check(paused, request)


# ---------------------------------------------------------------- the network


@dataclass
class TcpProxy:
    """A TCP proxy whose connections can be cut."""

    target: int
    port: int = 0
    _links: list[trio.SocketStream] = field(default_factory=list)

    async def serve(self, task_status: trio.TaskStatus[None]) -> None:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self.port = listener.socket.getsockname()[1]
        task_status.started()
        await trio.serve_listeners(self._pass_on, [listener])

    async def _pass_on(self, near: trio.SocketStream) -> None:
        far = await trio.open_tcp_stream("127.0.0.1", self.target)
        self._links += (near, far)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._copy, near, far, nursery.cancel_scope)
            nursery.start_soon(self._copy, far, near, nursery.cancel_scope)

    async def _copy(self, source: trio.SocketStream, sink: trio.SocketStream, scope: trio.CancelScope) -> None:
        try:
            async for data in source:
                await sink.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            scope.cancel()

    async def cut(self) -> None:
        for stream in self._links:
            await trio.aclose_forcefully(stream)
        self._links.clear()


@in_trio
async def test_a_cut_link_is_dialed_again(testbed: LiveCluster) -> None:
    request = contract(TOKENS, 0.8)
    async with trio.open_nursery() as nursery:
        async with paused_session(testbed, request) as paused:
            assert paused.leader.port is not None
            proxy = TcpProxy(paused.leader.port)
            await nursery.start(proxy.serve)
            async with spawn_drafter(testbed, f"127.0.0.1:{proxy.port}") as (_, node_id):
                await wait_attached(paused, node_id)
                await paused.reach(FAULT_POSITION)
                await proxy.cut()
                await paused.until_gone(node_id)
                await paused.reach(RECOVERY_POSITION)
                await paused.leader.wait_for(Role.DRAFTER, 2)
                await wait_attached(paused, node_id)
                await finish_and_check(paused, request)
        nursery.cancel_scope.cancel()


# ---------------------------------------------------------------- misbehaving drafters


@in_trio
async def test_garbage_instead_of_hello(testbed: LiveCluster) -> None:
    request = contract(TOKENS)
    async with paused_session(testbed, request) as paused:
        await paused.reach(FAULT_POSITION)
        links = len(paused.leader.peers.links)
        opened = await TlsTransport(testbed.identity()).dial("127.0.0.1", paused.leader.port or 0)
        await opened.stream.send_all(random.Random(1).randbytes(4096))
        while await opened.stream.receive_some(4096):
            continue
        assert len(paused.leader.peers.links) == links
        await finish_and_check(paused, request)


async def join(testbed: LiveCluster, paused: PausedSession) -> tuple[ScriptedPeer, int, Attach]:
    """Run a scripted drafter up to ATTACHED. Return it, its channel and the ATTACH message."""
    offer = load_drafter(drafter(9)).offer
    liar = await ScriptedPeer.connect(testbed.identity(), paused.leader, Role.DRAFTER, (offer,))
    attach = await liar.message(Attach)
    await liar.send(attach.channel, Attached(model="liar"))
    return liar, attach.channel, attach.message


@pytest.mark.usual("0", "2")
@pytest.mark.parametrize("seed", range(4))
@in_trio
async def test_garbage_after_the_handshake(testbed: LiveCluster, seed: int) -> None:
    request = contract(TOKENS)
    async with paused_session(testbed, request) as paused:
        liar, _, _ = await join(testbed, paused)
        await paused.reach(FAULT_POSITION)
        await liar.raw(random.Random(seed).randbytes(20_000))
        reason = await liar.end()
        assert "peer reports" in reason or "lost" in reason
        await paused.until_gone(liar.identity.node_id)
        await finish_and_check(paused, request)
        await trio.aclose_forcefully(liar.stream)


Lie = Callable[[ScriptedPeer, int, Attach, random.Random], Awaitable[None]]


async def wrong_tokens(liar: ScriptedPeer, channel: int, attach: Attach, rng: random.Random) -> None:
    chain = chain_of(attach.contract, attach.committed)
    tokens = tuple(rng.randrange(512) for _ in range(8))
    await liar.frame(channel, Propose(position=chain.position, base=chain.short, tokens=tokens))


async def unknown_prefixes(liar: ScriptedPeer, channel: int, attach: Attach, rng: random.Random) -> None:
    for _ in range(20):
        base = short_digest(rng.randbytes(32))
        await liar.frame(channel, Propose(position=rng.randrange(1 << 20), base=base, tokens=(1, 2, 3)))


async def ids_outside_the_vocabulary(liar: ScriptedPeer, channel: int, attach: Attach, rng: random.Random) -> None:
    chain = chain_of(attach.contract, attach.committed)
    await liar.frame(channel, Propose(position=chain.position, base=chain.short, tokens=(512,)))


async def equal_siblings(liar: ScriptedPeer, channel: int, attach: Attach, rng: random.Random) -> None:
    chain = chain_of(attach.contract, attach.committed)
    twins = Propose(position=chain.position, base=chain.short, tokens=(5, 5), parents=b"\0\0")
    await liar.frame(channel, twins)


async def more_than_the_credit(liar: ScriptedPeer, channel: int, attach: Attach, rng: random.Random) -> None:
    chain = chain_of(attach.contract, attach.committed)
    for first in range(0, 240, 8):
        tokens = tuple(range(first, first + 8))
        await liar.frame(channel, Propose(position=chain.position, base=chain.short, tokens=tokens, parents=bytes(8)))


async def a_leaders_message(liar: ScriptedPeer, channel: int, attach: Attach, rng: random.Random) -> None:
    await liar.frame(channel, Advance(position=1 << 20, ref=0, tokens=(1, 2)))


@pytest.mark.usual("wrong_tokens", "unknown_prefixes", "ids_outside_the_vocabulary", "more_than_the_credit")
@pytest.mark.parametrize(
    "lie",
    [
        wrong_tokens,
        unknown_prefixes,
        ids_outside_the_vocabulary,
        equal_siblings,
        more_than_the_credit,
        a_leaders_message,
    ],
)
@in_trio
async def test_well_formed_lies(testbed: LiveCluster, lie: Lie) -> None:
    request = contract(TOKENS, 0.8)
    async with paused_session(testbed, request) as paused:
        liar, channel, attach = await join(testbed, paused)
        await paused.reach(FAULT_POSITION)
        known = len(paused.gate.seen)
        committed = paused.session.tokens
        now = Attach(**{**{f: getattr(attach, f) for f in attach.__slots__}, "committed": committed})
        await lie(liar, channel, now, random.Random(3))
        await paused.gate.until(lambda: any(seen.channel == channel for seen in paused.gate.seen[known:]))
        await finish_and_check(paused, request)
        await trio.aclose_forcefully(liar.stream)
