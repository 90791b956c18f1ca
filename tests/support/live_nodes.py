"""Helpers for tests with real nodes on loopback.

`LiveCluster` creates a cluster's identities and configurations, `ScriptedPeer` is a scripted peer, `VerdictGate` pauses
a verifier, and `target_only` computes the expected output. Nodes run TM-1, the deterministic test model.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import trio

from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import vocabulary_of
from dsdproto._testing import hello
from dsdproto.connection import Connection, Side
from dsdproto.effects import Effect, Event, LinkDown, LinkUp, Received
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader
from dsdproto.roles.work import VerifyDone, VerifyWork
from dsdproto.sampling import CoupledSampler, SamplingParameters
from dsdproto.testmodel import TestModel, advance, context_of
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Contract, Hello, Limits, ModelOffer
from reference_nodes.client import make_contract
from reference_nodes.network.peers import Redial
from reference_nodes.network.transport import Opened, TlsTransport
from reference_nodes.node import Node, NodeConfig, open_node
from reference_nodes.runtime.executors import VerifyExecutor
from reference_nodes.trust import Cluster, NodeIdentity, create_identity, init_cluster

TARGET = "tm-1:v=512,s=7"  # Vocabulary size 512, seed 7.
PROMPT = (3, 1, 4, 1, 5)
HANG_TIMEOUT_S = 60.0
"""Timeout in seconds for detecting hangs. It is not a performance bound."""
DRAFT_WAIT_S = 0.5
"""Seconds that a verdict waits for drafts."""


def drafter(number: int, agreement: float = 0.8) -> str:
    """Return the name of a draft model that matches :data:`TARGET` at the rate ``agreement``."""
    return f"{TARGET},a={round(agreement * 65536)},d={number}"


@functools.cache
def vocabulary(name: str = TARGET) -> tuple[int, bytes]:
    return vocabulary_of(locate(name))


def contract(
    max_tokens: int = 40, temperature: float = 0.0, seed: int = 11, prompt: tuple[int, ...] = PROMPT
) -> Contract:
    sampling = SamplingParameters.from_floats(temperature)
    return make_contract(vocabulary(), prompt, max_tokens=max_tokens, sampling=sampling, seed=seed)


def target_only(contract: Contract, name: str = TARGET) -> tuple[int, ...]:
    """Decode with the target only, one token at a time. Every stream must equal this output."""
    sampling = contract.sampling
    sampler = CoupledSampler(SamplingParameters(sampling.temperature, sampling.top_k, sampling.top_p), sampling.seed)
    model = TestModel.parse(name).target
    context, tokens = context_of(contract.prompt), []
    for position in range(len(contract.prompt), len(contract.prompt) + contract.max_tokens):
        tokens.append(sampler.choose(model.row(context), position).token)
        if tokens[-1] in contract.stop_tokens:
            break
        context = advance(context, tokens[-1])
    return tuple(tokens)


def reset(node: Node) -> None:
    """Close the node's links as a proxy restart or a killed peer would."""
    for link in list(node.peers.links.values()):
        link._abandon(link._connection.eof())


def in_trio(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an async test in Trio, with a timeout."""

    @functools.wraps(test)
    def run(**values: Any) -> None:
        async def main() -> None:
            with trio.fail_after(HANG_TIMEOUT_S):
                await test(**values)

        trio.run(main)

    return run


@dataclass
class LiveCluster:
    """An isolated cluster in a temporary directory."""

    home: Path
    cluster: Cluster
    num_identities: int = 0

    @classmethod
    def create(cls, home: Path) -> LiveCluster:
        return cls(home, init_cluster(home / "cluster", "test"))

    def identity(self) -> NodeIdentity:
        self.num_identities += 1
        return create_identity(self.cluster, self.home, f"node{self.num_identities}")

    def config(self, *roles: Role, **more: Any) -> NodeConfig:
        values: dict[str, Any] = {
            "roles": roles,
            "identity": self.identity(),
            "redial": Redial(0.02, 0.1),
            "seed": 1,
            **more,
        }
        if Role.VERIFIER in roles:
            values.setdefault("target", TARGET)
        return NodeConfig(**values)


class BackgroundNode:
    """A node that runs in its own task, so that a test can stop it at any time."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._leave = trio.Event()
        self._left = trio.Event()

    @classmethod
    async def start(cls, nursery: trio.Nursery, config: NodeConfig) -> BackgroundNode:
        return await nursery.start(cls._run, config)

    @classmethod
    async def _run(cls, config: NodeConfig, task_status: trio.TaskStatus[BackgroundNode]) -> None:
        async with open_node(config) as node:
            background = cls(node)
            task_status.started(background)
            await background._leave.wait()
        background._left.set()

    async def leave(self) -> None:
        """Shut down the node gracefully."""
        self._leave.set()
        await self._left.wait()


class ScriptedPeer:
    """A scripted peer that completes TLS and HELLO, and then sends whatever the test wants.

    A connection validates outgoing messages, so send invalid ones with :meth:`frame` or :meth:`raw`.
    """

    def __init__(self, identity: NodeIdentity, opened: Opened, hello: Hello) -> None:
        self.identity = identity
        self.stream = opened.stream
        self.connection = Connection(Side.DIALER, hello, opened.node_id, bytes(32), trio.current_time())
        self._events: deque[Event] = deque()

    @classmethod
    async def connect(
        cls, identity: NodeIdentity, node: Node, role: Role, models: tuple[ModelOffer, ...] = ()
    ) -> ScriptedPeer:
        """Dial ``node`` and get as far as LinkUp."""
        greeting = hello(
            "",
            [role],
            models,
            node_id=identity.node_id,
            cluster=identity.cluster_id,
            features=(1, 3, 5),
            limits=Limits(max_payload=1 << 20, max_channels=64, heartbeat_ms=60_000),
        )
        peer = cls(identity, await TlsTransport(identity).dial("127.0.0.1", node.port or 0), greeting)
        assert isinstance(await peer.event(), LinkUp)
        return peer

    async def event(self) -> Event:
        """The next event of the connection."""
        while not self._events:
            data = await self.stream.receive_some(1 << 16)
            self._events.extend(self.connection.receive(data, trio.current_time()) if data else self.connection.eof())
            await self.flush()
        return self._events.popleft()

    async def message(self, kind: type) -> Received:
        """The next message of a kind; others are skipped."""
        while not (isinstance(event := await self.event(), Received) and isinstance(event.message, kind)):
            assert not isinstance(event, LinkDown), event.reason
        return event

    async def end(self) -> str:
        """Wait for the link to close, and return the reason."""
        while not isinstance(event := await self.event(), LinkDown):
            continue
        return event.reason

    async def send(self, channel: int, message: Any) -> None:
        self.connection.send(channel, message)
        await self.flush()

    async def frame(self, channel: int, message: Any) -> None:
        """Send a well-formed message, even if the protocol forbids it here."""
        await self.raw(encode_message(channel, message))

    async def raw(self, data: bytes) -> None:
        await self.stream.send_all(data)

    async def flush(self) -> None:
        if data := self.connection.data_to_send():
            await self.stream.send_all(data)


class VerdictGate:
    """Wraps a verifier's executor, and holds each verdict until the test's conditions are met.

    With ``wait_for_drafts``, an attached drafter gets to propose for each prefix. TM-1 takes microseconds per pass, so
    remote drafts would otherwise always be late. :meth:`stop` holds all verdicts from a position on, so that a test can
    act mid-stream.
    """

    inline = False

    def __init__(self, verifier: Node, leader: Node | None = None, *, wait_for_drafts: bool = True) -> None:
        executor = verifier.host.executors[Role.VERIFIER]
        assert isinstance(executor, VerifyExecutor)
        self._executor = executor
        self._wait_for_drafts = wait_for_drafts
        verifier.host.executors[Role.VERIFIER] = self
        host = (leader or verifier).host
        leading = host.machine.roles[Role.LEADER]
        assert isinstance(leading, Leader)
        self.leader = leading
        if wait_for_drafts:  # The cost model would time this gate, and pause the drafters that it waits for.
            leading.config = replace(leading.config, never_slower=False)
        self._handle = host._handle
        host._handle = self._watch  # type: ignore[method-assign]
        self.seen: list[Received] = []
        """what the leader's node received over its links"""
        self._token = trio.lowlevel.current_trio_token()
        self._changed = trio.Event()
        self._stop: int | None = None
        self._stopped = trio.Event()
        self._resume = trio.Event()

    def run(self, work: VerifyWork) -> VerifyDone:
        done = self._executor.run(work)
        if work.score:
            trio.from_thread.run(self._hold, max(len(item.prefix) for item in work.score), trio_token=self._token)
        return done

    def stop(self, position: int) -> None:
        """Hold the verdicts of prefixes at least this long."""
        self._stop, self._stopped, self._resume = position, trio.Event(), trio.Event()

    async def stopped(self) -> None:
        """Wait until a verdict is held at the position given to :meth:`stop`."""
        await self._stopped.wait()

    def resume(self, stop: int | None = None) -> None:
        """Release held verdicts, and pause again at position ``stop``."""
        resume = self._resume
        if stop is None:
            self._stop = None
        else:
            self.stop(stop)
        resume.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition`` holds. It is checked after each event on the leader's node."""
        while not condition():
            await self._changed.wait()

    async def _hold(self, position: int) -> None:
        if self._stop is not None and position >= self._stop:
            self._stopped.set()
            await self._resume.wait()
        if self._wait_for_drafts:
            # A proposal may never come, for example if the drafts crossed a verdict and were dropped.
            with trio.move_on_after(DRAFT_WAIT_S):
                await self.until(self._drafts_arrived)

    def _drafts_arrived(self) -> bool:
        return all(
            not session.drafters or any(state.known for state in session.drafters.values())
            for session in self.leader.sessions.values()
            if session.in_flight is not None
        )

    def _watch(self, event: Event, now: float) -> list[Effect]:
        effects = self._handle(event, now)
        if isinstance(event, Received):
            self.seen.append(event)
        self._changed.set()
        self._changed = trio.Event()
        return effects
