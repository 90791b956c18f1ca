"""What each side's stream may hold next, as one table for both sides (SPEC.md, clauses C-1 and C-2)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Any

from dsdproto.errors import PeerError
from dsdproto.registry import ALPN_STATE, ErrorCode, Feature
from dsdproto.wire import messages as m
from dsdproto.wire.schema import MESSAGES, SPECS


class State(Enum):
    """What one party's stream holds next."""

    HELLO = "hello"
    READY = "ready"
    OPEN = "open"
    DONE = "done"


_TRAFFIC = tuple(
    cls for cls in MESSAGES.values() if cls not in (m.Hello, m.Ready, m.Error, m.Goodbye) and SPECS[cls].plane != "join"
)
TRANSITIONS: dict[State, dict[type, State]] = {
    State.HELLO: {m.Hello: State.READY, m.Error: State.DONE},
    State.READY: {m.Ready: State.OPEN, m.Error: State.DONE},
    # An ERROR on a session's channel leaves the party OPEN: see Party.take.
    State.OPEN: {m.Error: State.DONE, m.Goodbye: State.DONE, **dict.fromkeys(_TRAFFIC, State.OPEN)},
    State.DONE: {},
}
"""State of a party x class of a message that it sends -> its next state. What is not here is not allowed."""

FEATURE_FIELDS: dict[type, tuple[tuple[str, Feature], ...]] = {
    m.Propose: (("parents", Feature.TREES), ("scores", Feature.SCORES)),
    m.Verify: (("parents", Feature.TREES), ("guesses", Feature.GUESSES)),
    m.Block: (("origins", Feature.ORIGINS), ("drafters", Feature.ORIGINS), ("logprobs", Feature.LOGPROBS)),
    m.Open: (
        ("contract.parameters", Feature.PARAMETERS),
        ("contract.images", Feature.IMAGES),
        ("logprobs", Feature.LOGPROBS),
        ("receipt", Feature.RECEIPTS),
        ("retention_s", Feature.RETENTION),
        ("disk", Feature.DISK),
        ("branches", Feature.CHECKPOINTS),
        ("caller", Feature.CALLERS),
    ),
    m.Attach: (
        ("contract.parameters", Feature.PARAMETERS),
        ("contract.images", Feature.IMAGES),
        ("retention_s", Feature.RETENTION),
    ),
    m.Assign: (
        ("follow", Feature.FOLLOWERS),
        ("sources", Feature.STATE),
        ("contract.parameters", Feature.PARAMETERS),
        ("contract.images", Feature.IMAGES),
        ("logprobs", Feature.LOGPROBS),
        ("receipt", Feature.RECEIPTS),
        ("audit", Feature.AUDITS),
        ("assist", Feature.ASSIST),
        ("probe", Feature.PROBES),
        ("retention_s", Feature.RETENTION),
        ("disk", Feature.DISK),
        ("branches", Feature.CHECKPOINTS),
        ("client", Feature.CLEARING),
        ("caller", Feature.CALLERS),
    ),
    m.Offers: (("roles", Feature.ROLE_CHANGES),),
    m.Fetch: (("checkpoint", Feature.CHECKPOINTS),),
    m.Seat: (("sequences", Feature.SEQUENCES),),
    m.Rows: (("restore", Feature.RESTORE), ("coordinates", Feature.IMAGES)),
    m.Followed: (("token", Feature.AUDITS), ("margin", Feature.AUDITS)),
    m.Assigned: (("certificate", Feature.RECEIPTS), ("timings", Feature.PROBES)),
    m.End: (("receipt", Feature.RECEIPTS),),
    m.Enlist: (("contract.parameters", Feature.PARAMETERS), ("contract.images", Feature.IMAGES)),
    m.Verdict: (
        ("forced", Feature.PARAMETERS),
        ("logprobs", Feature.LOGPROBS),
        ("signed_at", Feature.RECEIPTS),
        ("signature", Feature.RECEIPTS),
        *((name, Feature.GUESSES) for name in ("guesses", "guess_scores", "guess_us")),
    ),
}
"""By message: fields that need a feature, those of a record in it with a dot."""
FEATURE_MESSAGES: dict[type, Feature] = {
    m.Progress: Feature.PROGRESS,
    m.Wait: Feature.PROGRESS,
    m.Renew: Feature.RENEWAL,
    m.Renewed: Feature.RENEWAL,
    m.Follow: Feature.FOLLOWERS,
    m.Followed: Feature.FOLLOWERS,
    **dict.fromkeys((m.Fetch, m.Held, m.Part, m.Grant, m.Done), Feature.STATE),
    **dict.fromkeys((m.Offers, m.Seat, m.Seated, m.Rows, m.Passed, m.Vacate), Feature.LAYERS),
    **dict.fromkeys((m.ImageRequest, m.ImageData), Feature.IMAGES),
    **dict.fromkeys((m.Clear, m.Cleared), Feature.CLEARING),
    m.Kept: Feature.PREFILL,
    m.Step: Feature.SEQUENCES,
    m.PeerReport: Feature.PLACEMENT,
}
"""Without the feature they are what a type is that nobody knows: an odd one is ignored, an even one refused (R-1)."""

PLANES_OF = {ALPN_STATE: frozenset(("any", "connection", "state"))}
"""By ALPN name, the planes of a connection that has not all of them (clause ST-13)."""


def speaks(alpn: str, kind: type) -> bool:
    """Whether messages of a kind occur on connections of that protocol; elsewhere nobody knows their type."""
    plane = SPECS[kind].plane
    return plane in PLANES_OF[alpn] if alpn in PLANES_OF else plane not in ("state", "weights")


@dataclass(slots=True)
class Party:
    """One side's stream so far, judged by the table."""

    state: State = State.HELLO

    def take(self, message: Any, channel: int) -> None:
        """Raises PeerError(MESSAGE_UNEXPECTED) when the table has no such step."""
        kind = type(message)
        after = TRANSITIONS[self.state].get(kind)
        if after is None:
            if SPECS[kind].plane == "join":
                clause, text = "J-2", f"{kind.__name__.upper()} belongs to dsdp-join/1 connections"
            else:
                clause = "C-4"
                text = f"{kind.__name__.upper()} where {self.expected()} belongs"
            raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, clause, text, message_type=SPECS[kind].type)
        if not (kind is m.Error and channel != 0):
            self.state = after

    def expected(self) -> str:
        return {
            State.HELLO: "HELLO",
            State.READY: "READY",
            State.OPEN: "no message of the handshake",
            State.DONE: "nothing more",
        }[self.state]
