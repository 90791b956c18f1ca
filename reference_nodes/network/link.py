"""One link: one stream, the sans-IO connection on it, and three tasks that own both.

::

    stream --> reader --> Connection --> events, in order --> host's mailbox
    stream <-- writer <-- Connection <-- host's core task (send, refuse, close: they only queue)
                          Connection <-- clock (heartbeats, handshake timeout)

What a link's reader and the core task have queued by the time they are through goes out in one write, that is in one
TLS record where it fits: at once if the kernel takes it, else by the writer.
Frames stay in the connection's queue until the stream has room for them, so that they can overtake bulk data. A peer is
cut off only if it stops reading while more than ``max_outbound`` bytes wait (spec/flow.md). A fault of the stream or of
the peer ends this link and nothing else.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Protocol

import trio

from dsdproto._send_queue import STALL_TIMEOUT_S, WRITE_BYTES
from dsdproto.connection import MAX_BACKLOG, Connection, Side
from dsdproto.effects import DownCause, Event, LinkDown, LinkUp, Received, TimerFired
from dsdproto.errors import PeerError
from dsdproto.wire.messages import Capacity, Hello, Status, StatusRequest
from reference_nodes.network.interfaces import is_loopback
from reference_nodes.network.meter import Traffic
from reference_nodes.network.routes import Route
from reference_nodes.network.transport import Opened
from reference_nodes.runtime.host import Host
from reference_nodes.trust.limits import certified_roles

log = logging.getLogger("dsdp.link")

CHUNK = 1 << 16
FAREWELL = 1.0
"""Seconds for the last words to leave and for the peer to hang up."""
STATUS_TIMEOUT_S = 30.0
TURNS_TO_READ = 4
"""Turns of Trio's loop in which the reader takes in what waits in its socket; it needs two."""

StreamFault = (trio.BrokenResourceError, trio.ClosedResourceError, OSError)


@dataclass(frozen=True, slots=True)
class LinkOptions:
    hello: Hello
    """what this node says of itself; each link gets a nonce of its own"""
    max_outbound: int = MAX_BACKLOG
    handshake_seconds: float = 10.0
    aside: Callable[[bytes, Any], Any] = lambda peer_id, message: None
    """takes what else a peer says on channel 0, with its node id; gives the answer, or None"""


class Owner(Protocol):
    """Decides which links stay (:class:`reference_nodes.network.peers.Peers`)."""

    def admit(self, link: Link) -> str:
        """Empty: the link stays. Else why it must close."""
        ...

    async def came_up(self, link: Link) -> None: ...

    async def went_down(self, link: Link) -> None: ...


class Link:
    """The owner of one stream. :meth:`run` is its life; ``send``, ``refuse`` and ``close`` are for the core task.

    :param document: makes the document that answers a STATUS_REQUEST.
    """

    def __init__(
        self,
        number: int,
        opened: Opened,
        dialer: bool,
        address: str,
        host: Host,
        options: LinkOptions,
        document: Callable[[], str],
    ) -> None:
        self.number = number
        self.dialer = dialer
        self.address = address
        self.name = opened.name
        """in the peer's certificate"""
        self.certificate = opened.certificate
        self.certified_id = opened.node_id
        """the node id that TLS proved, known before HELLO; None without TLS"""
        self.certified = None if opened.certificate is None else certified_roles(opened.certificate)
        """the roles to which that limits the peer; None: it may have all"""
        self.since = trio.current_time()
        self._greeted = math.inf
        self.peer: Hello | None = None
        self.expected: bytes | None = None
        """node id that the peer must have; None: any of the cluster"""
        self.listens: tuple[str, ...] = ()
        """HOST:PORT at which the peer takes links, where somebody has found that out"""
        self.route = Route()
        """set by :mod:`reference_nodes.lifecycle.route_selection`"""
        self.up = False
        """the machines know of it"""
        self.lived = False
        """the machines have known of it"""
        self.reason = ""
        """why it ended"""
        self.cause: DownCause | None = None
        """the same for code; the owner may refine it in ``went_down``"""
        self._stream = opened.stream
        self._send_nowait: Callable[[bytes], bool] | None = getattr(opened.stream, "send_nowait", None)
        self._host = host
        self._hello = options.hello
        self._max_outbound = options.max_outbound
        self._document = document
        self._aside = options.aside
        self._connection = Connection(
            Side.DIALER if dialer else Side.ACCEPTOR,
            replace(options.hello, nonce=os.urandom(16)),
            opened.node_id,
            os.urandom(64),
            self.since,
            link=number,
            handshake_seconds=options.handshake_seconds,
            alpn=opened.alpn,
            certified=self.certified,
            max_backlog=options.max_outbound,
        )
        self.traffic = Traffic(opened.count, opened.handshake, self._connection.received, self._connection.sent)
        self._queue = self._connection.queue
        self._in_flight = 0
        self._write_began = self.since
        self._writer = trio.lowlevel.ParkingLot()
        self._idle = trio.lowlevel.ParkingLot()
        self._events: deque[Event] = deque()
        self._turn = trio.Lock()
        self._kick = trio.Event()
        self._alarm = math.inf
        self._over = trio.Event()
        self._hung_up = trio.Event()
        self._abandoned = False
        self._last_word = False
        self._num_deferred = 0
        """STATUS_REQUEST messages that are answered once the queue has room"""
        # No more answers come than were asked for: the connection sees to it.
        self._statuses, self._answers = trio.open_memory_channel[str](math.inf)

    # ------------------------------------------------------------ for the core task and status

    @property
    def alpn(self) -> str:
        """Which protocol it carries."""
        return self._connection.alpn

    @property
    def features(self) -> tuple[int, ...]:
        """Agreed on; none before the handshake."""
        return () if self._connection.negotiated is None else self._connection.negotiated.features

    @property
    def peer_id(self) -> bytes:
        """Node id of the peer, 32 bytes; only after the handshake."""
        assert self.peer is not None
        return self.peer.node_id

    @property
    def rtt(self) -> float | None:
        """Seconds of the last PING."""
        return self._connection.rtt

    @property
    def distance(self) -> float:
        """Seconds there and back, known once it is up: by the handshake, or by the last PING if that was quicker."""
        return min(self._greeted, math.inf if self.rtt is None else self.rtt)

    @property
    def queued(self) -> int:
        """Bytes that wait to be sent."""
        return self._queue.size + self._in_flight

    def send(self, channel: int, message: Any) -> None:
        """Queue a message. Raises LocalError for one that is not legal now: a bug of ours."""
        events = self._connection.send(channel, message)
        # In a burst the bytes stay with the connection until it ends: they are taken, counted and written once.
        if events or not self._host.gather(self):
            self._after(events)

    def refuse(self, channel: int, error: PeerError) -> None:
        """Tell the peer what it did wrong; ends what the error's scope says."""
        self._after(self._connection.refuse(channel, error))

    def close(self, reason: str, cause: DownCause = DownCause.CLOSED) -> None:
        """End the link behind what is queued."""
        self._after(self._connection.close(reason, cause))

    def after_sent(self, key: Any, channel: int) -> None:
        """See :class:`~dsdproto.effects.AfterSent`."""
        self._queue.mark(channel, key)
        self._report_room()

    async def ask_status(self) -> str:
        """The peer's status document, JSON. Raises :class:`trio.EndOfChannel` if the link ends or none comes."""
        while self._answers.statistics().current_buffer_used:  # They were for askers who gave up.
            self._answers.receive_nowait()
        self.send(0, StatusRequest())
        with trio.move_on_after(STATUS_TIMEOUT_S):
            return await self._answers.receive()
        raise trio.EndOfChannel

    def flush(self) -> None:
        """Send what is queued without waiting, as far as that goes; the writer does the rest."""
        self._check_stalled()
        try:
            while self._send_nowait is not None and not self._in_flight and (data := self._next_write()):
                if self._send_nowait(data):
                    self._in_flight = 0
        except StreamFault as fault:
            log.debug("link %d: %r", self.number, fault)
            self._abandon(self._connection.eof())
        if self.queued:
            self._writer.unpark()
        elif self._idle:
            self._idle.unpark_all()

    def _after(self, events: list[Event]) -> None:
        """Outside the link's own tasks: their clock delivers what came back."""
        self._flush()
        if events:
            self._events.extend(events)
            self._kick.set()

    # ------------------------------------------------------------ life

    async def run(self, owner: Owner) -> None:
        """Handshake, traffic, end. Returns when the stream is closed; never raises for anything but cancellation."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read, owner)
                nursery.start_soon(self._write)
                nursery.start_soon(self._tick, owner)
                self._flush()
                await self._over.wait()
                await self._part()
                nursery.cancel_scope.cancel()
            if not self._abandoned:
                with trio.move_on_after(FAREWELL), contextlib.suppress(*StreamFault):
                    await self._stream.aclose()
        finally:
            self._statuses.close()
            await trio.aclose_forcefully(self._stream)
            log.info("link %d with %s ended: %s", self.number, self.address, self.reason)

    async def _part(self) -> None:
        """Who has the last word reads on until the other side hung up: closing with bytes unread would reset the
        connection, and the word be lost.
        """
        if self._abandoned:
            return
        with trio.move_on_after(FAREWELL):
            while self.queued and not self._hung_up.is_set():
                await self._idle.park()
            if self._last_word:
                await self._hung_up.wait()

    async def _read(self, owner: Owner) -> None:
        try:
            while True:
                data = await self._stream.receive_some(CHUNK)
                if not data:
                    break
                self._events.extend(self._connection.receive(data, trio.current_time()))
                self._flush()
                if not self._take():
                    await self._deliver(owner)
                deadline = self._connection.next_deadline()
                if deadline is not None and deadline < self._alarm:
                    self._kick.set()
        except StreamFault as fault:
            log.debug("link %d: %r", self.number, fault)
        except Exception as error:
            self._bug(error)
        self._hung_up.set()
        self._idle.unpark_all()
        self._events.extend(self._connection.eof())
        await self._deliver(owner)

    async def _write(self) -> None:
        try:
            while True:
                if self._in_flight:
                    await self._stream.flush()  # type: ignore[attr-defined]
                    self._in_flight = 0
                if data := self._next_write():
                    await self._stream.send_all(data)
                    self._in_flight = 0
                else:
                    self._idle.unpark_all()
                    await self._writer.park()
        except StreamFault as fault:
            # The reader notices as well, but may be waiting for the mailbox.
            log.debug("link %d: %r", self.number, fault)
            self._abandon(self._connection.eof())

    async def _tick(self, owner: Owner) -> None:
        try:
            while (deadline := self._connection.next_deadline()) is not None or self._events:
                # What arrives mostly puts the deadline off: then this wakes up early and sleeps again.
                self._alarm = deadline if deadline is not None else -math.inf
                with trio.move_on_at(self._alarm):
                    await self._kick.wait()
                self._kick = trio.Event()
                await self._let_the_reader_go_first()
                self._events.extend(self._connection.tick(trio.current_time()))
                self._flush()
                await self._deliver(owner)
        except Exception as error:
            self._bug(error)

    async def _let_the_reader_go_first(self) -> None:
        """After this process stood still, the peer's answer and the deadline for it are there together (clause H-3)."""
        deadline = self._connection.next_deadline()
        if deadline is not None and deadline <= trio.current_time():
            for _ in range(TURNS_TO_READ):
                await trio.lowlevel.checkpoint()

    # ------------------------------------------------------------ queue and events

    def _flush(self) -> None:
        if self._queue.size:
            self._last_word = self._connection.closed  # GOODBYE, or an ERROR that ends the connection
        if self.queued:
            self._check_stalled()
            if not self._host.gather(self):
                self._writer.unpark()

    def _next_write(self) -> bytes:
        """Take the bytes for the next write from the connection, and count them as in flight."""
        data = b"" if self._abandoned else self._connection.data_to_send(WRITE_BYTES)
        if data:
            self._in_flight, self._write_began = len(data), trio.current_time()
            self._report_room()
        return data

    def _check_stalled(self) -> None:
        """Cut off a peer that has stopped reading while much waits for it (clause FC-3)."""
        if self.queued <= self._max_outbound or not self._in_flight or self._abandoned:
            return
        if trio.current_time() >= self._write_began + STALL_TIMEOUT_S:
            reason = f"the peer has stopped reading: {self.queued} bytes have waited for {STALL_TIMEOUT_S:g} s"
            self._abandon(self._connection.close(reason))

    def _report_room(self) -> None:
        """Notify the senders that wait for room in the queue."""
        events: list[Event] = [TimerFired(key) for key in self._queue.reached]
        self._queue.reached.clear()
        if self._num_deferred and not self._queue.backlog:
            self._num_deferred -= 1
            events.append(Received(self.number, 0, StatusRequest()))
        if events:
            self._events.extend(events)
            self._kick.set()

    def _take(self) -> bool:
        """Have the machines take what is waiting, right here; returns whether that was all and nobody is at it."""
        if not self.up or self._turn.locked():
            return False
        if self._events:
            self._host.take(self._events)
        return not self._events

    def _abandon(self, events: list[Event]) -> None:
        """End without last words: they could not be sent."""
        self._abandoned = True
        self._events.extend(events)
        self._kick.set()

    def _bug(self, error: Exception) -> None:
        log.error("link %d with %s: closing after an internal error", self.number, self.address, exc_info=error)
        self._abandon(self._connection.close(f"internal error: {type(error).__name__}"))

    async def _deliver(self, owner: Owner) -> None:
        """Hand over what is waiting, in order, whoever put it there: one task at a time, mostly without waiting."""
        try:
            self._turn.acquire_nowait()
        except trio.WouldBlock:
            # Whoever has the turn goes on until nothing is left; the reader must not get ahead of it.
            await self._turn.acquire()
        try:
            while self._events:
                try:
                    if self.up and self._host.take(self._events):
                        if self._events:
                            await trio.lowlevel.checkpoint()
                    else:
                        await self._hand_over(self._events.popleft(), owner)
                except trio.BrokenResourceError:
                    self.reason = self.reason or "this node has shut down"
                    self._over.set()
                except Exception as error:
                    self._bug(error)
                    self._over.set()
        finally:
            self._turn.release()

    def _tell_status(self) -> None:
        """One document for all requests that came together: nobody else is served while it is made.

        The responses to a legal burst (clause C-11) can exceed the backlog's limit, so they take at most half of it.
        """
        self._num_deferred += 1
        while self._events and getattr(self._events[0], "message", None) == StatusRequest():
            self._events.popleft()
            self._num_deferred += 1
        answer = None
        while self._num_deferred and self._queue.backlog <= self._max_outbound // 2:
            if answer is None:
                answer = Status(document=self._document())
            self._num_deferred -= 1
            self.send(0, answer)

    def _place(self) -> str:
        """The machine at the other end; empty for this one."""
        host = self.address.rpartition(":")[0].strip("[]")
        return "" if is_loopback(host) else host

    async def _hand_over(self, event: Event, owner: Owner) -> None:
        match event:
            case LinkUp() if self.lived:  # its models or roles have changed
                self.peer = event.peer
                if self.up:
                    await self._host.post(replace(event, place=self._place(), limited=self.certified is not None))
                    await owner.came_up(self)
            case LinkUp():
                self.peer = event.peer
                self._greeted = (trio.current_time() - self.since) / (2 if self.dialer else 1)
                event = replace(event, place=self._place(), own=self._hello, limited=self.certified is not None)
                refusal = owner.admit(self)
                if refusal:
                    self.close(refusal)
                    return
                await self._host.link_up(self, event)
                self.up = self.lived = True
                await owner.came_up(self)
            case LinkDown():
                self.reason = event.reason
                self.cause = event.cause
                await owner.went_down(self)
                if self.up:
                    self.up = False
                    await self._host.post(replace(event, cause=self.cause))
                self._over.set()
            case Received(channel=0, message=StatusRequest()):
                self._tell_status()
            case Received(channel=0, message=Status(document=document)):
                self._statuses.send_nowait(document)
            case Received(channel=0, message=Capacity()) if self.up:
                await self._host.post(event)
            case Received(channel=0, message=message):
                if (answer := self._aside(self.peer_id, message)) is not None:
                    self.send(0, answer)
            case _ if self.up:
                await self._host.post(event)
