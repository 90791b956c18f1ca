"""One link over in-memory streams and a virtual clock: shutdown, limits and counters."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

import pytest
import trio
from trio.testing import MockClock, memory_stream_pair

from dsdproto import _testing
from dsdproto._send_queue import STALL_TIMEOUT_S
from dsdproto.connection import Connection, Side
from dsdproto.effects import Event, LinkDown, LinkUp, Received
from dsdproto.errors import PeerError
from dsdproto.registry import GREASE_TYPES, ErrorCode, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.frames import MAX_LENGTH, FrameCount, FrameDecoder, encode_frame
from dsdproto.wire.messages import (
    Assigned,
    Attach,
    Attached,
    Goodbye,
    Hello,
    Limits,
    Ping,
    Propose,
    Status,
    StatusRequest,
)
from reference_nodes.network.link import Link, LinkOptions
from reference_nodes.network.transport import Opened, WireCount
from reference_nodes.status import MAX_DOCUMENT
from tests.support.live_nodes import contract

HEARTBEAT_S = 1.0


def hello(name: str, *roles: Role) -> Hello:
    limits = Limits(max_payload=1 << 20, max_channels=64, heartbeat_ms=int(1000 * HEARTBEAT_S))
    return _testing.hello(name, roles, features=(1, 3, 5), limits=limits)


def attach(number: int) -> Attach:
    return Attach(session=number.to_bytes(16), contract=contract(), committed=(), credit=8, window=4, width=2)


@dataclass
class FakeHost:
    """Records the events that a link posts. If ``full`` is an event, posting blocks until it is set."""

    events: list[Event] = field(default_factory=list)
    full: trio.Event | None = None
    changed: trio.Event = field(default_factory=trio.Event)

    def take(self, events: deque[Event]) -> bool:
        return False

    def gather(self, port: Link) -> bool:
        return False

    async def post(self, event: Event) -> None:
        if self.full is not None:
            await self.full.wait()
        await trio.lowlevel.checkpoint()
        self.events.append(event)
        self.changed.set()
        self.changed = trio.Event()

    async def link_up(self, port: Link, event: LinkUp) -> None:
        await self.post(event)

    async def until(self, kind: type) -> Any:
        while not any(isinstance(event, kind) for event in self.events):
            await self.changed.wait()
        return next(event for event in self.events if isinstance(event, kind))


@dataclass
class FakeOwner:
    """A peer manager that records links going up and down. A non-empty ``refusal`` rejects them with that reason."""

    refusal: str = ""
    up: list[Link] = field(default_factory=list)
    down: list[Link] = field(default_factory=list)

    def admit(self, link: Link) -> str:
        return self.refusal

    async def came_up(self, link: Link) -> None:
        self.up.append(link)

    async def went_down(self, link: Link) -> None:
        self.down.append(link)


class LinkHarness:
    """An accepting link under test, whose remote end the test controls."""

    def __init__(self, *, refusal: str = "", **options: Any) -> None:
        near, self.far = memory_stream_pair()
        self.near = near
        self.host = FakeHost()
        self.owner = FakeOwner(refusal)
        self.link = Link(
            1,
            Opened(near, WireCount(), None, None),
            False,
            "memory",
            self.host,  # type: ignore[arg-type]
            LinkOptions(hello("near", Role.LEADER), **options),
            self.document,
        )
        self.documents = 0
        self.status = '{"fine":1}'
        self.peer = Connection(Side.DIALER, hello("far", Role.DRAFTER), None, bytes(32), trio.current_time())

    def document(self) -> str:
        self.documents += 1
        return self.status

    async def pump(self) -> list[Event]:
        """Feed received bytes to the remote connection, and send its replies."""
        data = await self.far.receive_some(1 << 20)
        events = self.peer.receive(data, trio.current_time()) if data else self.peer.eof()
        if answer := self.peer.data_to_send():
            await self.far.send_all(answer)
        return list(events)

    async def up(self) -> None:
        while not self.peer.open:
            await self.pump()
        await self.host.until(LinkUp)

    async def attach(self, channel: int = 2) -> None:
        """Open a draft channel from the near side, and answer."""
        self.link.send(channel, attach(channel))
        while not any(isinstance(event, Received) for event in await self.pump()):
            continue


def with_link_harness(**options: Any) -> Callable[..., Callable[[], None]]:
    """Run the test beside the link's :meth:`Link.run` on a virtual clock that jumps when all are idle."""

    def decorate(test: Callable[[LinkHarness], Awaitable[None]]) -> Callable[[], None]:
        def run() -> None:
            async def main() -> None:
                harness = LinkHarness(**options)
                with trio.fail_after(10_000):
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(harness.link.run, harness.owner)
                        await test(harness)
                        nursery.cancel_scope.cancel()

            trio.run(main, clock=MockClock(autojump_threshold=0))

        run.__name__ = test.__name__
        run.__doc__ = test.__doc__
        return run

    return decorate


@with_link_harness()
async def test_a_link_comes_up_and_carries_messages(bench: LinkHarness) -> None:
    await bench.up()
    assert bench.owner.up == [bench.link] and bench.link.peer_id == b"far".ljust(32, b"\0")
    await bench.attach()
    bench.peer.send(2, Attached(model="m"))
    await bench.far.send_all(bench.peer.data_to_send())
    received = await bench.host.until(Received)
    assert (received.link, received.channel, received.message) == (1, 2, Attached(model="m"))


@with_link_harness()
async def test_queued_frames_share_a_write(bench: LinkHarness) -> None:
    await bench.up()
    writes: list[int] = []
    send_all = bench.near.send_all

    async def counted(data: bytes) -> None:
        writes.append(len(data))
        await send_all(data)

    bench.near.send_all = counted  # type: ignore[method-assign]
    for channel in (2, 4, 6, 8):
        bench.link.send(channel, attach(channel))
    await trio.testing.wait_all_tasks_blocked()
    assert len(writes) == 1 and writes[0] > 300
    assert bench.link.queued == 0


async def read_slowly(bench: LinkHarness, seconds_per_write: float) -> None:
    """Make each large write take this long, while the peer keeps showing that it is alive."""
    send_all = bench.near.send_all

    async def slow(data: bytes) -> None:
        await trio.sleep(seconds_per_write if len(data) > 1000 else 0)
        await send_all(data)

    bench.near.send_all = slow  # type: ignore[method-assign]
    for number in range(2, 42, 2):
        bench.link.send(number, replace(attach(number), committed=(500,) * 8000))
    while bench.link.queued and not bench.link.reason:
        await bench.far.send_all(encode_frame(GREASE_TYPES[0], 0, b"\xa0"))
        await trio.sleep(HEARTBEAT_S / 2)


@with_link_harness(max_outbound=2000)
async def test_a_peer_that_stops_reading_is_cut_off(bench: LinkHarness) -> None:
    await bench.up()
    start = trio.current_time()
    await read_slowly(bench, inf)
    down = await bench.host.until(LinkDown)
    assert "has stopped reading" in down.reason
    assert STALL_TIMEOUT_S <= trio.current_time() - start <= STALL_TIMEOUT_S + 2 * HEARTBEAT_S
    assert bench.owner.down == [bench.link]
    # Later sends are dropped without an error, because the state machines have not been notified yet.
    bench.link.send(42, attach(42))


@with_link_harness(max_outbound=2000)
async def test_a_peer_that_reads_slowly_gets_everything(bench: LinkHarness) -> None:
    await bench.up()
    await read_slowly(bench, 0.9 * STALL_TIMEOUT_S)
    assert trio.current_time() > 4 * STALL_TIMEOUT_S and bench.link.reason == ""
    assert [event.channel for event in await bench.pump()] == [*range(2, 42, 2)]


@pytest.mark.parametrize("seed", range(8))
def test_garbage_ends_the_link_with_a_reason(seed: int) -> None:
    @with_link_harness()
    async def run(harness: LinkHarness) -> None:
        await harness.up()
        await harness.far.send_all(b"\0\0\5\6\0\0\0\0" + random.Random(seed).randbytes(500))
        down = await harness.host.until(LinkDown)
        assert down.reason.startswith("this side refused the peer: ")
        last = await harness.pump()
        assert isinstance(last[-1], LinkDown) and "the peer reports" in last[-1].reason

    run()


@with_link_harness()
async def test_a_lost_stream_is_a_link_down(bench: LinkHarness) -> None:
    await bench.up()
    await bench.far.aclose()
    assert (await bench.host.until(LinkDown)).reason == "connection lost"


@with_link_harness()
async def test_goodbye_follows_queued_frames(bench: LinkHarness) -> None:
    await bench.up()
    bench.link.send(2, attach(2))
    bench.link.close("enough")
    events: list[Event] = []
    while not any(isinstance(event, LinkDown) for event in events):
        events += await bench.pump()
    assert [type(event) for event in events] == [Received, LinkDown]
    assert "left" in events[-1].reason
    assert (await bench.host.until(LinkDown)).reason == "enough"


@with_link_harness()
async def test_silence_is_noticed_and_pings_measure(bench: LinkHarness) -> None:
    await bench.up()
    start = trio.current_time()
    await bench.pump()  # a PING, answered
    assert trio.current_time() - start == pytest.approx(HEARTBEAT_S)
    await trio.testing.wait_all_tasks_blocked()
    assert bench.link.rtt == pytest.approx(0.0)
    answered = trio.current_time()
    down = await bench.host.until(LinkDown)
    assert "HEARTBEAT_TIMEOUT" in down.reason
    assert trio.current_time() - answered == pytest.approx(4 * HEARTBEAT_S)


@with_link_harness()
async def test_reply_during_a_stall_counts(bench: LinkHarness) -> None:
    """Repeat thirty times, because Trio schedules the two tasks in random order."""
    await bench.up()
    for _ in range(30):
        bench.peer.receive(await bench.far.receive_some(1 << 20), trio.current_time())
        bench.near.receive_stream.put_data(bench.peer.data_to_send())  # PONG
        trio.lowlevel.current_clock().jump(10 * HEARTBEAT_S)
        await trio.testing.wait_all_tasks_blocked()
        assert bench.link.reason == ""


@with_link_harness(handshake_seconds=3.0)
async def test_silent_peer_is_disconnected(bench: LinkHarness) -> None:
    while await bench.far.receive_some(1 << 16):
        continue
    assert trio.current_time() >= 3.0 and "HANDSHAKE_TIMEOUT" in bench.link.reason
    assert bench.host.events == []


@with_link_harness(refusal="not wanted here")
async def test_a_refused_link_never_reaches_the_machines(bench: LinkHarness) -> None:
    while not bench.peer.closed:
        await bench.pump()
    assert bench.link.reason == "not wanted here" and bench.host.events == []


@with_link_harness()
async def test_a_refusal_of_one_channel_leaves_the_link(bench: LinkHarness) -> None:
    await bench.up()
    await bench.attach()
    bench.link.refuse(2, PeerError(ErrorCode.PROPOSAL_INVALID, "D-4", "no"))
    (event,) = await bench.pump()
    assert isinstance(event, Received) and event.message.code == ErrorCode.PROPOSAL_INVALID
    assert bench.peer.open and bench.link.up


@with_link_harness()
async def test_requests_that_come_together_cost_one_document(bench: LinkHarness) -> None:
    """A voter with many sessions takes milliseconds to build it, and a peer may send 128 requests at once."""
    await bench.up()
    for _ in range(100):
        bench.peer.send(0, StatusRequest())
    await bench.far.send_all(bench.peer.data_to_send())
    answers: list[Event] = []
    while len(answers) < 100:
        answers += await bench.pump()
    assert {event.message for event in answers if isinstance(event, Received)} == {Status(document='{"fine":1}')}
    assert len(answers) == 100 and bench.documents == 1


@with_link_harness()
async def test_burst_of_large_status_responses_keeps_the_link(bench: LinkHarness) -> None:
    """Clause C-11 allows 64 requests at once. Their responses can be four times as large as the send queue."""
    bench.status = "x" * MAX_DOCUMENT
    await bench.up()
    for _ in range(64):
        bench.peer.send(0, StatusRequest())
    await bench.far.send_all(bench.peer.data_to_send())
    answers: list[Event] = []
    while len(answers) < 64 and bench.peer.open:
        answers += await bench.pump()
    assert bench.peer.open
    assert [event.message == Status(document=bench.status) for event in answers] == [True] * 64


@with_link_harness()
async def test_status_is_asked_and_answered(bench: LinkHarness) -> None:
    await bench.up()
    bench.peer.send(0, StatusRequest())
    await bench.far.send_all(bench.peer.data_to_send())
    (event,) = await bench.pump()
    assert isinstance(event, Received) and event.message == Status(document='{"fine":1}')
    answers: list[str] = []

    async def ask() -> None:
        answers.append(await bench.link.ask_status())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        (event,) = await bench.pump()
        bench.peer.send(0, Status(document="{}"))
        await bench.far.send_all(bench.peer.data_to_send())
    assert answers == ["{}"]


@with_link_harness()
async def test_a_full_mailbox_stops_the_reader(bench: LinkHarness) -> None:
    """Back pressure: nothing more is read while the node cannot take it; the peer's bytes wait in the network."""
    await bench.up()
    await bench.attach()
    bench.host.full = trio.Event()
    bench.peer.send(2, Attached(model="m"))
    for position in range(5, 9):
        bench.peer.send(2, Propose(position=position, base=bytes(16), tokens=(1,)))
        await bench.far.send_all(bench.peer.data_to_send())
        await trio.testing.wait_all_tasks_blocked()
    assert bench.link.traffic.received.messages[0x34] == 1
    assert not any(isinstance(event, Received) for event in bench.host.events)
    bench.host.full.set()
    while len(got := [event.message for event in bench.host.events if isinstance(event, Received)]) < 5:
        await bench.host.changed.wait()
    assert [message.position for message in got[1:]] == [5, 6, 7, 8]


def test_the_meter_follows_frames_split_anywhere() -> None:
    assigned = Assigned(model="t", profile=bytes(32), profile_text="", max_nodes=9, max_context=99)
    frames = [(0, Ping(sequence=7)), (2, Attached(model="m" * 40)), (0, Goodbye(reason=0)), (4, assigned)]
    data = b"".join(encode_message(channel, message) for channel, message in frames)
    for size in (1, 2, 3, 7, 8, 9, 50, len(data)):
        meter = FrameMeter()
        types = [code for at in range(0, len(data), size) for code in meter.feed(data[at : at + size])]
        assert types == [0x06, 0x32, 0x0A, 0x42] and meter.bytes == len(data)
        assert meter.messages == {0x06: 1, 0x32: 1, 0x0A: 1, 0x42: 1}


class FrameMeter(FrameCount):
    """Counts the frames of a byte stream that no connection reads."""

    def __init__(self) -> None:
        super().__init__()
        self._decoder = FrameDecoder(MAX_LENGTH)

    def feed(self, data: bytes) -> list[int]:
        """Take bytes in pieces of any size; returns the types of the frames that ended in this piece."""
        types = [frame.type for frame in self._decoder.feed(data)]
        self.bytes += len(data)
        self.messages.update(types)
        return types
