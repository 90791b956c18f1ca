"""A host with a scripted role, and work items for executors."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import trio

from dsdproto._testing import hello
from dsdproto.effects import Effect, Event, LinkUp, Received
from dsdproto.errors import PeerError
from dsdproto.node import NodeMachine
from dsdproto.registry import Method, Role
from dsdproto.roles.work import ScoreItem
from dsdproto.wire.messages import Propose, Sampling
from reference_nodes.runtime.host import Host, HostFailed

HELLO = hello("", [Role.DRAFTER])
ROLE = Role.DRAFTER
PROPOSAL = Received(1, 2, Propose(position=1, base=bytes(16), tokens=(1,)))


@dataclass
class ScriptedRole:
    """A role machine that answers each kind of event with the effects that the test gave."""

    answers: dict[type, Callable[[Any], list[Effect]]] = field(default_factory=dict)
    events: list[Event] = field(default_factory=list)

    def handle(self, event: Event, now: float) -> list[Effect]:
        self.events.append(event)
        answer = self.answers.get(type(event))
        return answer(event) if answer else []


@dataclass
class RecordingLink:
    done: list[Any] = field(default_factory=list)

    def send(self, channel: int, message: Any) -> None:
        self.done.append(("send", channel, message))

    def refuse(self, channel: int, error: PeerError) -> None:
        self.done.append(("refuse", channel, error.code))

    def close(self, reason: str) -> None:
        self.done.append(("close", reason))


class HostHarness:
    """A host with one scripted role on one link."""

    def __init__(self, **options: Any) -> None:
        self.script = ScriptedRole()
        self.port = RecordingLink()
        self.items: list[Any] = []
        self.delivered = trio.Event()
        machine = NodeMachine(HELLO, {ROLE: self.script})
        machine.owners[(1, 2)] = ROLE
        self.host = Host(machine, deliver=self._deliver, **options)

    def _deliver(self, item: Any) -> None:
        self.items.append(item)
        self.delivered.set()
        self.delivered = trio.Event()

    async def up(self) -> None:
        await self.host.link_up(self.port, LinkUp(1, HELLO, frozenset(), False))

    async def until(self, count: int) -> list[Any]:
        """Wait until ``count`` items have been delivered, and return them."""
        while len(self.items) < count:
            await self.delivered.wait()
        return self.items


def run_with_host(test: Callable[[HostHarness], Any], **options: Any) -> None:
    async def main() -> None:
        harness = HostHarness(**options)
        with trio.fail_after(1000):
            async with trio.open_nursery() as nursery:
                await nursery.start(harness.host.run)
                await harness.up()
                await test(harness)
                nursery.cancel_scope.cancel()

    trio.run(main)


def run_until_failure(test: Callable[[HostHarness], Any], **options: Any) -> HostFailed:
    """Run a test that makes the host fail, and return the single exception that its caller sees."""
    caught: list[HostFailed] = []

    async def main() -> None:
        harness = HostHarness(**options)

        async def host() -> None:
            try:
                await harness.host.run()
            except HostFailed as error:
                caught.append(error)

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(host)
                await harness.up()
                await test(harness)

    trio.run(main)
    (error,) = caught
    return error


@dataclass
class Work:
    """A scripted executor that records which thread runs it."""

    function: Callable[[Any], Any]
    inline: bool = False
    threads: list[int] = field(default_factory=list)

    def run(self, work: Any) -> Any:
        self.threads.append(threading.get_ident())
        return self.function(work)


def sampling(temperature: float = 0.0, seed: int = 7) -> Sampling:
    return Sampling(method=int(Method.COUPLED), temperature=round(temperature * 65536), top_k=0, top_p=65536, seed=seed)


def item(
    session: str, prompt: tuple[int, ...], tokens: Sequence[int], parents: Sequence[int], **more: Any
) -> ScoreItem:
    values = {"sampling": sampling(), "stop_tokens": (), "limit": 100, **more}
    return ScoreItem(session=session, prefix=prompt, tokens=tuple(tokens), parents=tuple(parents), **values)
