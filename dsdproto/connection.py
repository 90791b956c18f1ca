"""One link between two nodes, from the first byte to the last, with no socket in sight (SPEC.md, "Connection").

The driver owns a byte stream and a clock. It calls :meth:`Connection.receive` with what arrived,
:meth:`Connection.tick` when :meth:`Connection.next_deadline` is due, performs the role machines' effects
through :meth:`Connection.perform`, and after each call writes :meth:`Connection.data_to_send`. Events come
back: one LinkUp, and another when the peer has other models, Received for every legal message, one LinkDown at the end.
Nothing that a peer sends raises; what this side does wrong raises LocalError.

**The handshake.** Each side's stream begins with HELLO, then READY; then anything goes. One table says so for both
sides, :data:`~dsdproto.phases.TRANSITIONS`; a :class:`~dsdproto.phases.Party` walks it for what we send and another
for what we receive, and neither knows who dialed. What does depend on that is only whose turn it is. The acceptor
speaks first (C-3): in TLS 1.3 a refused dialer learns nothing from the handshake, but an acceptor's ERROR reaches it::

    dialer                      acceptor
      |  <------------- HELLO      |
      |  HELLO, READY ---------->  |     negotiated: version, features, heartbeat
      |  <------------- READY      |     READY carries the digest of both HELLOs and the outcome
      |  <--- everything else ---> |     also grease, from both

**What may be said.** On channel 0 the connection plane; on other channels what :mod:`dsdproto.channels` allows to that
end of that plane in that phase. Role machines are only shown messages that passed.

**What is wrong.** A PeerError of session scope is answered with ERROR on its channel, which is then closed;
the connection goes on. One of connection scope is answered with ERROR on channel 0, and the connection is
over. MESSAGE_INVALID and MESSAGE_UNEXPECTED on a session's channel are narrowed to that session: framing is
intact, so nobody else need suffer. Messages on a channel that is closed here crossed our closing on the
wire and are dropped.

**What costs.** Frames that make us work for nothing (PING, unknown types, status requests, faults that we
answer) draw on an allowance that refills with time; a peer that exhausts it is FLOODED out (C-11).

**Flow control.** Frames wait in a :class:`~dsdproto._send_queue.SendQueue`, in which bulk data comes last. A driver
that sends bulk data takes only as many bytes as its socket has room for (spec/flow.md).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from enum import Enum
from operator import attrgetter
from typing import Any

from dsdproto._placement import authorized
from dsdproto._send_queue import SendQueue
from dsdproto.channels import OPENING, PLANES, Channels
from dsdproto.effects import CloseLink, DownCause, Effect, Event, LinkDown, LinkUp, Received, Refuse, Send
from dsdproto.errors import LocalError, PeerError
from dsdproto.grease import grease_frame, greased_hello
from dsdproto.phases import FEATURE_FIELDS, FEATURE_MESSAGES, Party, State, speaks
from dsdproto.registry import (
    ALPN,
    ALPN_STATE,
    GREASE_TYPES,
    MAX_TEXT,
    ErrorCode,
    Feature,
    Role,
    Scope,
    default_scope,
)
from dsdproto.versions import KNOWN_ROLES, Negotiated, negotiate
from dsdproto.wire import cbor
from dsdproto.wire import messages as m
from dsdproto.wire.codec import decode_message, encode_payload, payload_item, type_of
from dsdproto.wire.frames import Frame, FrameCount, FrameDecoder, encode_frame
from dsdproto.wire.messages import MAX_PROMPT
from dsdproto.wire.schema import MESSAGES, SPECS

HANDSHAKE_SECONDS = 10.0
HANDSHAKE_MAX_PAYLOAD = 1 << 16
SILENT_HEARTBEATS = 4
KEEPALIVE_HEARTBEATS = 2
ALLOWANCE = 128
"""frames that make work for nothing, at once"""
REFILL_PER_SECOND = 16
MAX_BACKLOG = 4 << 20
"""Bytes of unsent messages, without bulk data, beyond which the peer can open no further channel (clause FC-4)."""
MIN_KEEPALIVE_INTERVAL_S = 0.25
"""Keeps the frames of clause FC-2 well within the rate that every peer accepts (clause C-11)."""
CARRIED = {m.Attach: "committed", m.Assign: "committed", m.Enlisted: "tokens", m.Prepare: "tokens"}
"""Fields that hold the whole of a stream."""


class Side(Enum):
    """Which end of a link this is: the one that dialed, or the one that accepted."""

    DIALER = "dialer"
    ACCEPTOR = "acceptor"


def _with_more_roles(hello: m.Hello, roles: Iterable[int]) -> m.Hello:
    known = [role for role in roles if role in KNOWN_ROLES]
    return replace(hello, roles=tuple(sorted({*hello.roles, *known})))


class Connection:
    """The machine of one link.

    :param side: who dialed.
    :param hello: what this node says of itself; grease is added here.
    :param peer_id: node id of the certificate that TLS authenticated; None on plain transport, which only tests on
        loopback use: then the id in HELLO is taken as it is.
    :param entropy: at least 16 random bytes, new for every connection; decides the grease.
    :param now: seconds on any monotonic clock, as in every later call.
    :param link: the number that events carry.
    :param handshake_seconds: how long the peer may take to get to READY.
    :param alpn: the protocol that TLS chose, which says what planes there are.
    :param certified: the roles to which the peer's certificate limits it; None: it names none.
    :param max_backlog: see :data:`MAX_BACKLOG`.
    """

    def __init__(
        self,
        side: Side,
        hello: m.Hello,
        peer_id: bytes | None,
        entropy: bytes,
        now: float,
        *,
        link: int = 0,
        handshake_seconds: float = HANDSHAKE_SECONDS,
        alpn: str = ALPN,
        certified: frozenset[int] | None = None,
        max_backlog: int = MAX_BACKLOG,
    ) -> None:
        if len(entropy) < 16:
            raise LocalError(f"{len(entropy)} bytes of entropy; a connection needs 16 or more")
        self.side = side
        self.link = link
        self.alpn = alpn
        self.peer: m.Hello | None = None
        self.negotiated: Negotiated | None = None
        self.channels = Channels(dialer=side is Side.DIALER)
        self.closed = False
        self.received, self.sent = FrameCount(), FrameCount()
        self.queue = SendQueue()
        self.rtt: float | None = None
        """seconds from the last PING to its PONG"""
        self._entropy = entropy
        self._peer_id = peer_id
        self._certified = certified
        self._hello = hello
        self._current_roles: tuple[int, ...] | None = None
        """of the peer, if OFFERS has changed them. Both HELLOs collect every role that was ever declared (RL-2)"""
        self._me = Party()
        self._them = Party()
        self._max_backlog = max_backlog
        self._last_sent = 0, now
        """the count of sent bytes, and when it was first seen"""
        self._decoder = FrameDecoder(HANDSHAKE_MAX_PAYLOAD)
        self._deadline = now + handshake_seconds
        self._heard = now
        self._ping: int | None = None
        self._pings = 0
        self._pinged = now
        self._barred: dict[type, tuple[tuple[str, Feature, Callable[[Any], Any]], ...]] = {}
        """fields that need a feature which was not agreed on, and what reads them"""
        self._status_asked = 0
        self._allowance = float(ALLOWANCE)
        self._refilled = now
        self._hello_payload = greased_hello(hello, entropy)
        self._peer_payload = b""
        if side is Side.ACCEPTOR:
            self._send_hello()

    # ------------------------------------------------------------ the driver's side

    @property
    def open(self) -> bool:
        """Between LinkUp and LinkDown."""
        return self._me.state is State.OPEN and self._them.state is State.OPEN

    def data_to_send(self, max_bytes: int | None = None) -> bytes:
        """Take the bytes that are ready to be written: all of them, or the next ``max_bytes`` at most."""
        if not self.queue.size:
            return b""
        data = self.queue.take(max_bytes)
        self.sent.bytes += len(data)
        return data

    def receive(self, data: bytes, now: float) -> list[Event]:
        """Bytes from the peer, in pieces of any size."""
        events: list[Event] = []
        self.received.bytes += len(data)
        if self.closed:
            return events
        if data:
            self._heard = now
        try:
            whole = self._decoder.whole(data)
            for frame in self._decoder.feed(data) if whole is None else (whole,):
                self._frame(frame, now, events)
                if self.closed:
                    break
        except PeerError as error:
            self._fail(error, events)
        self._keep_alive(now)
        return events

    def _keep_alive(self, now: float) -> None:
        """Send a frame to a peer whose PING must be stuck behind its own data, before it times out (clause FC-2)."""
        if self._last_sent[0] != self.sent.bytes or self.queue.size or not self.open:
            self._last_sent = self.sent.bytes, now
        elif now - self._last_sent[1] >= max(KEEPALIVE_HEARTBEATS * self._heartbeat(), MIN_KEEPALIVE_INTERVAL_S):
            self._put(GREASE_TYPES[0], 0, cbor.encode({}))

    def eof(self) -> list[Event]:
        """The peer's byte stream ended. That is a lost link, never the end of a session's stream (clause E-4)."""
        if self.closed:
            return []
        if self._decoder.buffered:
            reason = f"connection lost, {self._decoder.buffered} bytes into a frame"
        else:
            reason = "connection lost" if self.open else "connection closed during the handshake"
        return self._down(reason, DownCause.RESET)

    def next_deadline(self) -> float | None:
        """When :meth:`tick` is due; None when the connection is closed."""
        if self.closed:
            return None
        if not self.open:
            return self._deadline
        step = self._heartbeat()
        return self._heard + step if self._ping is None else self._given_up(step)

    def tick(self, now: float) -> list[Event]:
        """Time passed. Early and repeated calls are harmless."""
        events: list[Event] = []
        if self.closed:
            return events
        if not self.open:
            if now >= self._deadline:
                text = f"no {self._them.expected()} within the time for the handshake"
                self._fail(PeerError(ErrorCode.HANDSHAKE_TIMEOUT, "C-5", text), events)
            return events
        silence, step = now - self._heard, self._heartbeat()
        if self._ping is None:
            if silence >= step:
                self._pings += 1
                self._ping, self._pinged = self._pings & 0xFFFFFFFF, now
                self._emit(0, m.Ping(sequence=self._ping))
        elif now >= self._given_up(step):
            text = f"nothing received for {silence:.1f} s"
            self._fail(PeerError(ErrorCode.HEARTBEAT_TIMEOUT, "H-3", text), events)
        return events

    def _given_up(self, step: float) -> float:
        """When silence ends the connection. A node that was stopped itself asks when it goes on, and waits a while."""
        return max(self._heard + SILENT_HEARTBEATS * step, self._pinged + step)

    def perform(self, effect: Effect) -> list[Event]:
        """Carry out a Send, Refuse or CloseLink effect. Raises LocalError for the others."""
        match effect:
            case Send(_, channel, message):
                return self.send(channel, message)
            case Refuse(_, channel, error):
                return self.refuse(channel, error)
            case CloseLink(_, reason):
                return self.close(reason)
        raise LocalError(f"a connection performs Send, Refuse and CloseLink, not {type(effect).__name__}")

    def send(self, channel: int, message: Any) -> list[Event]:
        """Queue a message. On a channel or connection that is closed by now nothing happens.

        Where the peer's limits forbid it, the channel ends and the returned Received(ERROR) says so, as if the peer had
        refused. Raises LocalError when the message is illegal here and now.
        """
        if self.closed:
            return []
        kind = type(message)
        routine = self.channels.is_routine(channel, kind, sender_is_me=True)
        try:
            if routine:
                self._judge_features(message)
            elif self.channels.is_closed(channel):
                return []
            else:
                self._check_kind(channel, kind)
                self._judge(channel, message, sender_is_me=True)
        except PeerError as error:
            raise LocalError(
                f"this message is not legal on channel {channel} now: {error.text} (clause {error.clause})"
            ) from None
        assert self.peer is not None
        carried = CARRIED.get(kind)
        if carried is not None and len(getattr(message, carried)) > MAX_PROMPT:
            text = f"a stream of more than {MAX_PROMPT} tokens does not fit {kind.__name__.upper()}"
            return self._too_long(channel, kind, "L-11", text)
        payload = encode_payload(message)
        if kind in OPENING and self.channels.opened_by(True) >= self.peer.limits.max_channels:
            limit = self.peer.limits.max_channels
            self.channels.use_number(channel, True)
            return self._unsendable(channel, ErrorCode.OVERLOADED, "CH-5", f"the peer allows at most {limit} channels")
        if len(payload) > self.peer.limits.max_payload:
            limit = self.peer.limits.max_payload
            text = f"{kind.__name__.upper()} has {len(payload)} bytes, but the peer accepts at most {limit}"
            return self._too_long(channel, kind, "F-2", text)
        self._put(type_of(message), channel, payload)
        if not routine:
            if kind is m.Offers and message.roles is not None:
                self._hello = _with_more_roles(self._hello, message.roles)
            self._follow(channel, message, sender_is_me=True)
        return []

    def refuse(self, channel: int, error: PeerError) -> list[Event]:
        """Tell the peer what it did wrong and end what the error's scope says."""
        events: list[Event] = []
        if self.closed:
            return events
        if error.scope is Scope.SESSION and channel != 0:
            if channel in self.channels.open:
                self._emit(channel, error.reply)
                self.channels.close(channel)
        else:
            self._fail(error, events)
        return events

    def close(self, reason: str = "closed by this side", cause: DownCause = DownCause.CLOSED) -> list[Event]:
        """Leave in good order: GOODBYE goes out behind what is queued."""
        if self.closed:
            return []
        if self.open:
            self._emit(0, m.Goodbye(reason=0))
        return self._down(reason, cause)

    # ------------------------------------------------------------ the inbound door

    def _frame(self, frame: Frame, now: float, events: list[Event]) -> None:
        """Everything that a peer sends passes here. Raises the PeerErrors that end the connection."""
        self.received.messages[frame.type] += 1
        try:
            kind = MESSAGES.get(frame.type)
            if self.channels.is_routine(frame.channel, kind, sender_is_me=False):
                message = decode_message(frame)
                self._judge_features(message)
                events.append(Received(self.link, frame.channel, message))
                return
            if not self.open and frame.type not in _HANDSHAKE_TYPES:
                text = f"got frame type {frame.type:#04x} during the handshake, expected {self._them.expected()}"
                raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "C-4", text)
            if self.channels.is_closed(frame.channel):
                payload_item(frame)  # garbage stays garbage
                if MESSAGES.get(frame.type) in OPENING:
                    self.channels.check_number(frame.channel, sender_is_me=False)
                return  # crossed our closing: dropped
            foreign = kind is not None and not self._negotiated(kind)
            message = payload_item(frame) if foreign else decode_message(frame)
            if foreign or message is None:
                if frame.type % 2 == 0:
                    assert kind is not None  # others are refused by the decoder
                    text = f"message type {frame.type:#04x} {self._unspoken(kind)}"
                    raise PeerError(ErrorCode.MESSAGE_UNKNOWN, "C-17", text)
                self._charge(now)
                return
            self._judge(frame.channel, message, sender_is_me=False)
            self._message(frame, message, now, events)
        except PeerError as error:
            if error.message_type is None:
                error.message_type = frame.type
            if not self._ends_session(frame, error):
                raise
            self._charge(now)
            self._end_session(frame.channel, error, events)

    def _check_kind(self, channel: int, kind: type) -> None:
        """Raises LocalError unless others than this connection may say such things, and the peer knows them."""
        if not self.open:
            raise LocalError(f"cannot send {kind.__name__} before the handshake is over")
        if kind in (m.Hello, m.Ready, m.Ping, m.Pong, m.Goodbye) or (kind is m.Error and channel == 0):
            raise LocalError(f"{kind.__name__} is sent by the connection itself; callers must not send it")
        if not self._negotiated(kind):
            raise LocalError(f"{kind.__name__} {self._unspoken(kind)}")

    def _negotiated(self, kind: type) -> bool:
        """Whether both sides know a message of this kind here; most belong to no feature."""
        feature = FEATURE_MESSAGES.get(kind)
        agreed = feature is None or (self.negotiated is not None and feature in self.negotiated.features)
        return agreed and speaks(self.alpn, kind)

    def _unspoken(self, kind: type) -> str:
        """Why a kind of message is unknown here."""
        if not speaks(self.alpn, kind):
            return f"does not belong on connections of the protocol {self.alpn}"
        return f"needs the feature {FEATURE_MESSAGES[kind].name}, which was not negotiated"

    def _ends_session(self, frame: Frame, error: PeerError) -> bool:
        """Whether an error ends no more than the session on the frame's channel.

        Raises PeerError(CHANNEL_MISUSED) when a faulty opening message also has a number that it may not have.
        """
        narrowed = error.scope is Scope.SESSION or error.code is ErrorCode.MESSAGE_INVALID
        if frame.channel in self.channels.open:
            return narrowed
        if MESSAGES.get(frame.type) not in OPENING or not narrowed:
            return False
        self.channels.check_number(frame.channel, sender_is_me=False)
        return True

    def _end_session(self, channel: int, error: PeerError, events: list[Event]) -> None:
        self._emit(channel, error.reply)
        if channel in self.channels.open:
            self.channels.close(channel)
            events.append(Received(self.link, channel, error.reply))
        else:
            self.channels.use_number(channel, sender_is_me=False)

    def _judge(self, channel: int, message: Any, *, sender_is_me: bool) -> None:
        """Whether a message is legal here and now: one rule for both directions. Raises PeerError."""
        (self._me if sender_is_me else self._them).take(message, channel)
        kind = type(message)
        spec = SPECS[kind]
        if (spec.plane == "connection") != (channel == 0) and kind is not m.Error:
            text = f"{kind.__name__.upper()} ({spec.plane} plane) is not allowed on channel {channel}"
            raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "CH-3", text, message_type=spec.type)
        if channel == 0:
            self._judge_features(message)
            return
        if kind in OPENING:
            self.channels.check_number(channel, sender_is_me)
            self._judge_opening(kind, sender_is_me)
        elif channel not in self.channels.open:
            text = f"{kind.__name__.upper()} on channel {channel}, which was never opened"
            raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "CH-4", text, message_type=spec.type)
        else:
            self.channels.check_message(channel, message, sender_is_me)
            self.channels.remember(channel, kind, sender_is_me)
        self._judge_features(message)

    def _judge_features(self, message: Any) -> None:
        kind = type(message)
        for name, feature, read in self._barred.get(kind, ()):
            if read(message) is not None:
                text = f"{kind.__name__}.{name} needs the feature {feature.name}, which was not negotiated"
                raise PeerError(ErrorCode.MESSAGE_INVALID, "C-10", text, message_type=SPECS[kind].type)

    def _judge_opening(self, kind: type, sender_is_me: bool) -> None:
        """Roles of both ends (C-9) and, from the peer, our limit of channels (CH-5)."""
        assert self.peer is not None
        plane = OPENING[kind]
        sender, receiver = (self._hello, self.peer) if sender_is_me else (self.peer, self._hello)
        answerer = plane.answerer
        if answerer not in receiver.roles and kind is m.Seat and Feature.ASSIST in self._agreed().features:
            answerer = Role.VERIFIER  # clause PF-6
        for role, hello, end in ((plane.opener, sender, "sender"), (answerer, receiver, "receiver")):
            if role not in hello.roles:
                text = f"{kind.__name__.upper()} is not allowed: its {end} did not declare the role {role.name.lower()}"
                raise PeerError(ErrorCode.ROLE_UNSUPPORTED, "C-9", text)
        limit = self._hello.limits.max_channels
        if not sender_is_me and self.channels.opened_by(False) >= limit:
            raise PeerError(ErrorCode.OVERLOADED, "CH-5", f"{limit} channels are open, which is the limit")
        if not sender_is_me and self.queue.backlog > self._max_backlog:
            text = f"{self.queue.backlog} bytes of earlier messages have not been read yet"
            raise PeerError(ErrorCode.OVERLOADED, "FC-4", text)

    def _message(self, frame: Frame, message: Any, now: float, events: list[Event]) -> None:
        if frame.channel != 0:
            self._follow(frame.channel, message, sender_is_me=False)
            events.append(Received(self.link, frame.channel, message))
            return
        match message:
            case m.Hello():
                self._peer_payload = frame.payload
                self._meet(message)
            case m.Ready():
                self._agree(message, now, events)
            case m.Ping():
                self._charge(now)
                self._emit(0, m.Pong(sequence=message.sequence))
            case m.Pong():
                if message.sequence != self._ping:
                    text = f"PONG {message.sequence} does not match any PING that was sent"
                    raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "H-2", text)
                self._ping, self.rtt = None, now - self._pinged
            case m.Goodbye():
                events += self._down(f"the peer left (reason {message.reason})")
            case m.Error():
                events += self._down(f"the peer reports {_describe(message)}", _cause_of(message.code))
            case m.Status():
                if not self._status_asked:
                    raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "C-12", "received STATUS without STATUS_REQUEST")
                self._status_asked -= 1
                events.append(Received(self.link, 0, message))
            case m.Offers():
                self._charge(now)
                assert self.peer is not None
                self._judge_certified(offer.role for offer in message.models)
                self.peer = replace(self.peer, models=message.models)
                if message.roles is not None:
                    self._judge_certified(message.roles)
                    self._current_roles = message.roles
                    self.peer = _with_more_roles(self.peer, message.roles)
                events.append(self._link_up())
            case m.PeerReport():
                self._charge(now)
                events.append(Received(self.link, 0, authorized(message, self._certified)))
            case m.StatusRequest() | m.Capacity() | m.Renew() | m.Renewed() | m.Revoked() | m.Clear() | m.Cleared():
                self._charge(now)
                events.append(Received(self.link, 0, message))

    # ------------------------------------------------------------ the handshake

    def _meet(self, peer: m.Hello) -> None:
        """HELLO came: is it who TLS says, of our cluster, and can we talk? (C-5 to C-8)"""
        if self._peer_id is not None and peer.node_id != self._peer_id:
            text = "the node id in HELLO does not match the certificate's key"
            raise PeerError(ErrorCode.IDENTITY_MISMATCH, "C-5", text)
        if peer.node_id == self._hello.node_id:
            raise PeerError(ErrorCode.IDENTITY_MISMATCH, "C-5", "the peer has this node's own id; it dialed itself")
        if peer.cluster != self._hello.cluster:
            text = f"the peer is of cluster {peer.cluster.hex()}, this node of {self._hello.cluster.hex()}"
            raise PeerError(ErrorCode.CLUSTER_MISMATCH, "C-5", text)
        self._judge_certified((*peer.roles, *(offer.role for offer in peer.models)))
        self.negotiated = negotiate(self._hello, peer)
        agreed = frozenset(self.negotiated.features)
        for kind, fields in FEATURE_FIELDS.items():
            barred = [(name, feature, attrgetter(name)) for name, feature in fields if feature not in agreed]
            if barred:
                self._barred[kind] = tuple(barred)
        self.peer = peer
        if self.side is Side.DIALER:
            self._send_hello()
            self._send_ready()

    def _judge_certified(self, roles: Iterable[int]) -> None:
        """Channels follow the roles of HELLO (C-9), so a peer that cannot claim a role gets nothing by it (RC-2)."""
        for role in () if self._certified is None else roles:
            if role in KNOWN_ROLES and role not in (self._certified or ()):
                text = f"the role {Role(role).name.lower()} is not among those of the sender's certificate"
                raise PeerError(ErrorCode.ROLE_UNSUPPORTED, "RC-2", text, scope=Scope.CONNECTION)

    def _agree(self, ready: m.Ready, now: float, events: list[Event]) -> None:
        """READY came: both HELLOs arrived as they were sent, or somebody changed them (C-6)."""
        if ready.negotiated != self._digest():
            text = "the handshake digests differ: a HELLO was altered in transit, or one side has a bug"
            raise PeerError(ErrorCode.NEGOTIATION_MISMATCH, "C-6", text)
        if self.side is Side.ACCEPTOR:
            self._send_ready()
        self._decoder.max_payload = self._hello.limits.max_payload
        self._heard = now
        self._put(*grease_frame(self._entropy))
        events.append(self._link_up())

    def _link_up(self) -> LinkUp:
        assert self.peer is not None
        features = frozenset(self._agreed().features)
        peer = self.peer if self._current_roles is None else replace(self.peer, roles=self._current_roles)
        return LinkUp(self.link, peer, features, self.side is Side.DIALER, state=self.alpn == ALPN_STATE)

    def _send_hello(self) -> None:
        self._me.take(self._hello, 0)
        self._put(type_of(self._hello), 0, self._hello_payload)

    def _send_ready(self) -> None:
        ready = m.Ready(negotiated=self._digest())
        self._me.take(ready, 0)
        self._emit(0, ready)

    def _digest(self) -> bytes:
        hellos = (self._hello_payload, self._peer_payload)
        acceptor, dialer = hellos if self.side is Side.ACCEPTOR else hellos[::-1]
        return self._agreed().digest(acceptor, dialer)

    def _agreed(self) -> Negotiated:
        assert self.negotiated is not None
        return self.negotiated

    # ------------------------------------------------------------ small things

    def _heartbeat(self) -> float:
        return self._agreed().heartbeat_ms / 1000

    def _emit(self, channel: int, message: Any) -> None:
        self._put(type_of(message), channel, encode_payload(message))

    def _put(self, type_code: int, channel: int, payload: bytes) -> None:
        frame = encode_frame(type_code, channel, payload)
        if type_code in _CLOSING_TYPES:
            self.queue.discard(channel)
        if type_code in _HEARTBEAT_TYPES:
            self.queue.put_heartbeat(frame)
        else:
            self.queue.put(channel, frame, type_code in _BULK_TYPES)
        self.sent.messages[type_code] += 1

    def _follow(self, channel: int, message: Any, *, sender_is_me: bool) -> None:
        """A legal message passed: keep track of what it opens, answers and closes."""
        if type(message) in OPENING:
            self.channels.add(channel, type(message), sender_is_me)
        elif channel != 0:
            self.channels.note(channel, message)
            if channel not in self.channels.open:
                self.queue.discard(channel)
        elif type(message) is m.StatusRequest:
            self._status_asked += 1

    def _charge(self, now: float) -> None:
        """One frame of work for nothing. Raises PeerError(FLOODED) when there were too many (C-11)."""
        gained = max(0.0, now - self._refilled) * REFILL_PER_SECOND
        self._allowance = min(float(ALLOWANCE), self._allowance + gained)
        self._refilled = now
        if self._allowance < 1:
            text = f"too many PING, unknown, status or invalid frames (limit {REFILL_PER_SECOND}/s, burst {ALLOWANCE})"
            raise PeerError(ErrorCode.FLOODED, "C-11", text)
        self._allowance -= 1

    def _too_long(self, channel: int, kind: type, clause: str, text: str) -> list[Event]:
        """What a session needs cannot be said to this peer: its channel ends."""
        if kind in OPENING:
            self.channels.use_number(channel, True)
        elif channel in self.channels.open:
            self._emit(channel, PeerError(ErrorCode.CONTEXT_TOO_LONG, clause, text).reply)
            self.channels.close(channel)
        return self._unsendable(channel, ErrorCode.CONTEXT_TOO_LONG, clause, text)

    def _unsendable(self, channel: int, code: ErrorCode, clause: str, text: str) -> list[Event]:
        return [Received(self.link, channel, m.Error(code=code, clause=clause, text=text[:MAX_TEXT]))]

    def _fail(self, error: PeerError, events: list[Event]) -> None:
        """The peer broke a rule that ends the connection: tell it and hang up."""
        if self._me.state is not State.DONE:
            self._emit(0, error.reply)
        events += self._down(f"this side refused the peer: {error}", _cause_of(error.code))

    def _down(self, reason: str, cause: DownCause = DownCause.CLOSED) -> list[Event]:
        self.closed = True
        self.queue.discard()
        self._me.state = self._them.state = State.DONE
        return [LinkDown(self.link, reason, cause)]


_HANDSHAKE_TYPES = frozenset(type_code for type_code, cls in MESSAGES.items() if cls in (m.Hello, m.Ready, m.Error))
_HEARTBEAT_TYPES = frozenset(SPECS[cls].type for cls in (m.Ping, m.Pong))
_CLOSING_TYPES = frozenset(SPECS[cls].type for cls in (m.Error, *[plane.closing for plane in PLANES]))
_BULK_TYPES = frozenset(SPECS[cls].type for cls in (m.Rows, m.Step, m.Passed, m.Kept, m.Part, m.ImageData))


def _cause_of(code: int) -> DownCause:
    return DownCause.TIMED_OUT if code == ErrorCode.HEARTBEAT_TIMEOUT else DownCause.PROTOCOL_ERROR


def _describe(error: m.Error) -> str:
    try:
        name = ErrorCode(error.code).name
    except ValueError:
        name = f"error {error.code:#06x} ({default_scope(error.code).name.lower()} scope)"
    return f"{name} ({error.clause}): {error.text}"
