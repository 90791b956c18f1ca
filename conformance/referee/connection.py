"""Checks the connection-level rules on every frame from a node under test: order, channels, roles and features."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from operator import attrgetter
from typing import Any

from conformance._formatting import name_of
from conformance.referee._code_points import unassigned
from conformance.verdict import Failed, Wrong
from dsdproto.channels import OPENING, Channels
from dsdproto.errors import PeerError
from dsdproto.phases import FEATURE_FIELDS, FEATURE_MESSAGES
from dsdproto.registry import GREASE_FEATURES, GREASE_TYPES, PRIVATE_TYPES, Feature, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import decode_message, payload_item
from dsdproto.wire.frames import Frame, encode_frame
from dsdproto.wire.messages import Error, Goodbye, Hello, Offers, Ready
from dsdproto.wire.schema import MESSAGES, SPECS

HANDSHAKE_MAX = 65536
"""Maximum payload of HELLO and READY, in bytes (clause F-2)."""


def with_roles(hello: Hello, roles: tuple[int, ...] | None) -> Hello:
    """Add the roles of an OFFERS. A role that was ever declared permits its channels (clause RL-2)."""
    return replace(hello, roles=tuple(sorted({*hello.roles, *(roles or ())})))


class ConnectionChecker:
    """Tracks one connection from the receiving side, and records the first violation by the node under test.

    :param name: the name of this side, for failure messages.
    :param hello: this side's HELLO.
    :param dialer: whether this side dialed, and therefore opens odd channels.
    """

    def __init__(self, name: str, hello: Hello | None, *, dialer: bool) -> None:
        self.name = name
        self.hello = hello
        """None until this side has sent HELLO."""
        self.their: Hello | None = None
        """The HELLO of the node under test, once received."""
        self.features: tuple[int, ...] = ()
        """The negotiated features."""
        self.channels = Channels(dialer=dialer)
        self.violation: Failed | None = None
        self.left = False
        """Whether the node sent GOODBYE, or ERROR on channel 0."""
        self.wild: set[int] = set()
        """Channels on which this side may have sent something illegal. The order of messages is not checked there."""
        self._closed_by_node: set[int] = set()
        """Channels that the node closed."""
        self._ready = False

    def taken(self, frame: Frame) -> Any:
        """Check and decode a frame from the node. Return its message, or None if it must be ignored."""
        try:
            message = decode_message(frame)
            self._check_frame(frame, message)
        except PeerError as error:
            name = name_of(MESSAGES[frame.type]) if frame.type in MESSAGES else f"type {frame.type:#04x}"
            self._record_violation(error.clause, f"the node sent a {name} that must be refused: {error.text}", frame)
            raise
        return message

    def greeted(self, hello: Hello) -> None:
        """Record this side's HELLO."""
        self.hello = hello

    def agree(self) -> tuple[int, ...]:
        """Compute and return the negotiated features (clause C-8). Both HELLO messages must be known."""
        assert self.hello is not None and self.their is not None
        common = sorted(set(self.hello.features) & set(self.their.features))
        self.features = tuple(feature for feature in common if feature not in GREASE_FEATURES)
        return self.features

    def negotiated(self, acceptor: bytes, dialer: bytes) -> bytes:
        """Return the digest that READY must carry, given the payloads of both HELLO messages (clause C-6)."""
        assert self.hello is not None and self.their is not None
        version = min(self.hello.version_max, self.their.version_max)
        return hashlib.sha256(acceptor + dialer + cbor.encode({1: version, 2: list(self.agree())})).digest()

    def said(self, channel: int, message: Any, *, legal: bool = True) -> None:
        """Record a message sent by this side. Unless it is known to be legal, stop checking its channel."""
        if isinstance(message, Offers) and self.hello is not None:
            self.hello = with_roles(self.hello, message.roles)
        if legal:
            self._track_channel(channel, message, mine=True)
        else:
            self.wild.add(channel)
            self._track_closing(channel, message)

    def _record_violation(self, clause: str, problem: str, frame: Frame) -> None:
        if self.violation is None:
            got = encode_frame(*frame)[:64]
            self.violation = Wrong(clause, f"{self.name}: {problem}", "", got)

    def _check_frame(self, frame: Frame, message: Any) -> None:
        channel, kind = frame.channel, type(message)
        if self.hello is not None and len(frame.payload) > self.hello.limits.max_payload:
            self._record_violation(
                "F-2", f"a payload of {len(frame.payload)} bytes exceeds this peer's max_payload", frame
            )
        if self.left:
            self._record_violation("C-1", "a frame follows GOODBYE or the ERROR that ended the connection", frame)
            return
        if message is None:
            # As in TLS, GREASE values are reserved for checking that peers ignore unknown types.
            legal = frame.type in GREASE_TYPES or frame.type in PRIVATE_TYPES
            if not legal:
                self._record_violation(
                    "R-2", f"frame type {frame.type:#04x} is neither assigned, private nor grease", frame
                )
            elif frame.type in GREASE_TYPES and channel != 0:
                self._record_violation("R-10", "grease on a channel other than 0", frame)
            if not self._ready:
                self._record_violation("C-4", "an unknown type before READY", frame)
            payload_item(frame)
            return
        for used in unassigned(frame, message, self.their.roles if self.their else ()):
            self._record_violation("R-2", f"{used} is neither assigned, private nor grease", frame)
        handshake = kind in (Hello, Ready)
        if handshake and len(frame.payload) > HANDSHAKE_MAX:
            self._record_violation("F-2", f"a payload of {len(frame.payload)} bytes in the handshake", frame)
        if handshake == self._ready and not isinstance(message, Error):
            self._record_violation("C-4" if not handshake else "C-2", f"{name_of(kind)} is out of order", frame)
        self._ready |= kind is Ready
        if isinstance(message, Offers) and self.their is not None:
            self.their = with_roles(self.their, message.roles)
        if kind is Ready and self.hello is not None and self.their is not None:
            self.agree()
        if kind in (Goodbye, Error) and channel == 0:
            self.left = True
            return
        if kind is Error:
            self._closed_by_node.add(channel)
            self.channels.close(channel)
            return
        if (SPECS[kind].plane == "connection") != (channel == 0):
            self._record_violation("CH-3", f"{name_of(kind)} on channel {channel}", frame)
            return
        if channel in self._closed_by_node:
            self._record_violation("CH-8", f"{name_of(kind)} on a channel that its sender has closed", frame)
            return
        self._check_features(message, frame)
        if channel == 0 or channel in self.wild:
            self._track_closing(channel, message)
        elif kind in OPENING:
            self.channels.check_number(channel, sender_is_me=False)
            self._check_roles(kind, frame)
            self._track_channel(channel, message, mine=False)
        elif channel in self.channels.open:
            self.channels.check_message(channel, message, sender_is_me=False)
            closing = kind is self.channels.open[channel].plane.closing
            self._track_channel(channel, message, mine=False)
            if closing:
                self._closed_by_node.add(channel)
        elif not self.channels.is_closed(channel):
            self._record_violation("CH-4", f"{name_of(kind)} on channel {channel}, which was never opened", frame)

    def _check_features(self, message: Any, frame: Frame) -> None:
        """Check that a message and its fields were negotiated. Nothing that this side sends later excuses the node."""
        kind = type(message)
        needed = FEATURE_MESSAGES.get(kind)
        if needed is not None and int(needed) not in self.features:
            self._record_violation("C-17", f"{name_of(kind)} without the feature {needed.name}", frame)
        for field, feature in FEATURE_FIELDS.get(kind, ()):
            if attrgetter(field)(message) is not None and int(feature) not in self.features:
                self._record_violation("C-10", f"{name_of(kind)}.{field} without the feature {feature.name}", frame)

    def _check_roles(self, kind: type, frame: Frame) -> None:
        """Check that the node may open this channel: both sides have the roles, and the channel limit allows it."""
        plane = OPENING[kind]
        answerer = plane.answerer
        if answerer == Role.STAGE and Feature.ASSIST in self.features and self.hello is not None:
            answerer = Role.VERIFIER if Role.VERIFIER in self.hello.roles else answerer  # clause PF-6
        for role, hello in ((plane.opener, self.their), (answerer, self.hello)):
            if hello is not None and role not in hello.roles:
                self._record_violation(
                    "C-9", f"{name_of(kind)} on a link where one side lacks the role {Role(role).name.lower()}", frame
                )
        if self.hello is not None and self.channels.opened_by(False) >= self.hello.limits.max_channels:
            self._record_violation("CH-5", f"{name_of(kind)} exceeds this peer's max_channels", frame)

    def _track_channel(self, channel: int, message: Any, *, mine: bool) -> None:
        kind = type(message)
        if kind in OPENING:
            if channel not in self.channels.open:
                self.channels.add(channel, kind, mine)
        elif channel in self.channels.open:
            self.channels.note(channel, message)

    def _track_closing(self, channel: int, message: Any) -> None:
        """Even an unchecked channel must stop counting against `max_channels` when either side closes it (CH-8)."""
        state = self.channels.open.get(channel)
        if state is not None and type(message) in (state.plane.closing, Error):
            self.channels.close(channel)
