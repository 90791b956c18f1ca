"""Finds the roles that handle the messages of a vector or transcript."""

from __future__ import annotations

from typing import Any

from conformance.static.vectors import Vector
from dsdproto.channels import OPENING
from dsdproto.registry import MessageType, Role
from dsdproto.wire.codec import decode_message
from dsdproto.wire.frames import FrameDecoder
from dsdproto.wire.messages import Hello
from dsdproto.wire.schema import MESSAGES, SPECS


def roles_of(vector: Vector) -> frozenset[Role]:
    """Return the roles that would do what the vector requests. Empty means that it depends on no role."""
    request = vector["request"]
    if request["verb"] == "replay":
        return _recorder_roles(request["transcript"]["steps"])
    if request["verb"] == "encode":
        return frozenset(SPECS[MESSAGES[MessageType[request["type"]]]].senders)
    if request.get("layer") == "message":
        kind = MESSAGES.get(int(request["bytes"][6:8], 16))
        if kind is not None:
            return _receivers(kind)
    return frozenset()


def _receivers(kind: type) -> frozenset[Role]:
    if kind in OPENING:
        return frozenset({Role(OPENING[kind].answerer)})
    spec = SPECS[kind]
    return frozenset(
        Role(receiver)
        for opening, plane in OPENING.items()
        for sender, receiver in ((plane.opener, plane.answerer), (plane.answerer, plane.opener))
        if SPECS[opening].plane == spec.plane and sender in spec.senders
    )


def _recorder_roles(steps: list[list[Any]]) -> frozenset[Role]:
    decoder = FrameDecoder()
    for connection, direction, data, *_ in steps:
        if connection == steps[0][0] and direction == "out":
            for frame in decoder.feed(bytes.fromhex(data)):
                if isinstance(message := decode_message(frame), Hello):
                    return frozenset(role for role in Role if role in message.roles)
    return frozenset()
