"""A case of each vector: static vectors, rung 1."""

from __future__ import annotations

from collections.abc import Callable

import cbor2

from conformance.case import Level, Rung, case
from conformance.reach.exec import ExecClient as ExecTestee
from conformance.static import vectors
from conformance.static._roles import roles_of
from conformance.static.compare import difference
from conformance.static.vectors import Vector
from conformance.verdict import Failed, Unsupported
from dsdproto.registry import MessageType
from dsdproto.wire.frames import encode_frame

_JOINING = (MessageType.JOIN, MessageType.JOINED)
_VOTING = (MessageType.RESUME, *range(MessageType.ENLIST, MessageType.DISMISS + 1, 2))
_OF_A_GROUP = frozenset({5, 7})
"""The keys of `group` and `view` in OPENED."""
_WIDE_ROW_TIMEOUT_S = 30.0
"""A literal implementation in an interpreted language needs several seconds for a seeded row."""


def needs(each: Vector) -> str:
    """What the testee has to support to be asked."""
    if each["id"].startswith("guest/"):
        return "guest_id"  # Whoever has no guests is right to ignore their field.
    request = each["request"]
    return request.get("function", request["verb"])


def extension(each: Vector) -> str:
    """The document of a vector's message, if a node of the core alone would not know it or one of its fields."""
    request = each["request"]
    if request["verb"] == "encode":
        kind, grouped = MessageType[request["type"]].value, "group" in request["fields"]
    elif request.get("layer") == "message":
        frame = bytes.fromhex(request["bytes"])
        kind = frame[3]
        grouped = kind == MessageType.OPENED and not _OF_A_GROUP.isdisjoint(cbor2.loads(frame[8:]))
    else:
        return ""
    return "cluster" if kind in _JOINING else "quorum" if grouped or kind in _VOTING else ""


def _knows_extension(t: ExecTestee, name: str) -> bool:
    """Return whether the decoder knows any message type of an extension. It need not (section 2.5)."""
    for kind in _JOINING if name == "cluster" else _VOTING:
        try:
            refusal = t.ask("decode", layer="message", bytes=encode_frame(kind, 1, b"\xa0").hex()).refusal
        except Unsupported:
            continue
        if refusal is None or refusal.code != "MESSAGE_UNKNOWN":
            return True
    return False


def check_of(each: Vector) -> Callable[[ExecTestee], None]:
    def check(t: ExecTestee) -> None:
        full = vectors.with_row(each)
        if full is not each:
            t.allow(_WIDE_ROW_TIMEOUT_S)
        request = dict(full["request"])
        answer = t.ask(request.pop("verb"), **request)
        found = difference(each, answer)
        if found is not None:
            if (name := extension(each)) and not _knows_extension(t, name):
                raise Unsupported(f"it does not know the messages of the {name} extension")
            said, wanted, got = found
            for name, value in each.get("intermediates", {}).items():
                t.trial.note(f"intermediate value: {name} = {value}")
            raise Failed(each["clauses"][0], said, wanted, got)

    return check


for name in vectors.files():
    for each in vectors.stored(name):
        case(
            each["id"],
            each["title"],
            clauses=tuple(each["clauses"]),
            rung=Rung.STATIC,
            level=Level[each["level"]] if "level" in each else None,
            revision=each["revision"],
            since=each.get("since", ""),
            needs=(needs(each),),
            extension=extension(each),
            vector_roles=roles_of(each),
        )(check_of(each))
