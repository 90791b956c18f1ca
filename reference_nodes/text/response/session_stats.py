"""The client's record of a session: its tokens, which drafter proposed each, and timings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from dsdpmodels.base import promises_bits
from dsdproto.identity import short_node_id
from dsdproto.registry import Finish
from dsdproto.roles.client import Committed, Completed, Interrupted, Resumed, Started
from dsdproto.roles.leader.session import WASTE_CAUSES
from dsdproto.wire.messages import DrafterEntry, Stats
from reference_nodes.receipts import Receipt
from reference_nodes.sessions import Item, Restarted


@dataclass(slots=True)
class Stall:
    """An interruption of a stream. Times in seconds."""

    position: int
    """Number of tokens received before the interruption, excluding the prompt."""
    reason: str
    begin: float
    """Time from the OPEN message to the last token before the interruption."""
    resumed: float | None = None
    """Time from ``begin`` until a voter took over; the latest takeover if there were several."""
    view: int = 0
    """The view (leadership term) in which the stream resumed."""
    seconds: float | None = None
    """Time from ``begin`` to the next token."""

    def document(self) -> dict[str, Any]:
        """Return the fields for ``--json``."""
        return {
            "at_token": self.position,
            "reason": self.reason,
            "view": self.view,
            "resumed_after_s": None if self.resumed is None else round(self.resumed, 4),
            "stall_s": None if self.seconds is None else round(self.seconds, 4),
        }


@dataclass(slots=True)
class Generation:
    """The result of a session. Times are in seconds since its OPEN message."""

    model: str = ""
    profile: str = ""
    tokens: list[int] = field(default_factory=list)
    origins: bytearray = field(default_factory=bytearray)
    drafters: Mapping[int, DrafterEntry] = field(default_factory=dict)
    finish: Finish | int = Finish.CLOSED
    stats: Stats | None = None
    first: float = 0.0
    """Time of the first committed token."""
    seconds: float = 0.0
    """Time of the end of the stream."""
    last: float = 0.0
    """Time of the latest token."""
    stalls: list[Stall] = field(default_factory=list)
    text: str = ""
    """The decoded text; empty if decoding was not requested."""
    stopped: bool = False
    """Whether a stop string ended the text. ``tokens`` then runs to the end of that string."""
    receipt: Receipt | None = None
    """The receipt, with all signed tokens, including any after a stop string."""
    claimed: bool = True
    """Whether all tokens came from verifiers that claimed the same numeric profile (clause S-17)."""
    thought: str = ""
    """The model's reasoning, which is not part of :attr:`text`."""

    def note(self, item: Item, now: float) -> None:
        """Record a session event that arrived ``now`` seconds after OPEN."""
        match item:
            case Started(model, digest, profile):
                self.model, self.profile, self.claimed = model, profile, any(digest)
            case Committed(_, tokens, origins):
                self.last = now
                self.first = self.first or now
                if self.stalls and self.stalls[-1].seconds is None:
                    self.stalls[-1].seconds = now - self.stalls[-1].begin
                self.tokens += tokens
                self.origins += origins or bytes(len(tokens))
            case Interrupted(reason):
                if not self.stalls or self.stalls[-1].seconds is not None:
                    self.stalls.append(Stall(len(self.tokens), reason, self.last))
            case Resumed(_, digest, profile, view):
                if isinstance(item, Restarted):
                    self.profile, self.claimed = profile, True
                    self.tokens, self.origins = [], bytearray()
                self.claimed &= any(digest) and profile == self.profile
                self.stalls[-1].resumed, self.stalls[-1].view = now - self.stalls[-1].begin, view
            case Completed(finish, stats):
                self.seconds, self.finish, self.stats = now, finish, stats

    @property
    def bit_identical(self) -> bool:
        """Whether the stream is guaranteed to be bit-identical to the target's output without drafts."""
        return self.claimed and promises_bits(self.profile)

    @property
    def rate(self) -> float:
        """Tokens per second over the whole request, prompt included."""
        return len(self.tokens) / self.seconds if self.seconds else 0.0

    @property
    def rounds(self) -> int:
        return self.stats.rounds if self.stats else 0

    @property
    def drafted(self) -> int:
        return self.stats.drafted if self.stats else 0

    @property
    def accepted(self) -> int:
        return self.stats.accepted if self.stats else 0

    @property
    def waste(self) -> dict[str, int]:
        """Number of unused draft tokens, by cause."""
        counts = self.stats.waste if self.stats else ()
        return {cause.value: count for cause, count in zip(WASTE_CAUSES, counts) if count}

    @property
    def by_drafter(self) -> dict[int, int]:
        """Number of committed tokens by drafter number; 0 is the target."""
        return dict(sorted(Counter(self.origins).items()))


def finish_name(finish: Finish | int) -> str:
    return finish.name.lower() if isinstance(finish, Finish) else str(finish)


def summary(generations: list[Generation]) -> dict[str, Any]:
    """Return totals over ``generations``, under the names that papers on speculative decoding use."""
    tokens = sum(len(item.tokens) for item in generations)
    rounds = sum(item.rounds for item in generations)
    drafted = sum(item.drafted for item in generations)
    accepted = sum(item.accepted for item in generations)
    waste: Counter[str] = Counter()
    for item in generations:
        waste.update(item.waste)
    return {
        "tokens": tokens,
        "rounds": rounds,
        "drafted": drafted,
        "verified": sum(item.stats.verified for item in generations if item.stats),
        "accepted": accepted,
        "acceptance_rate": ratio(accepted, drafted),
        "mean_acceptance_length": round(1 + accepted / rounds, 4) if rounds else None,
        "target_forwards_per_token": ratio(rounds, tokens),
        "waste": dict(sorted(waste.items())),
    }


def drafter_list(generations: list[Generation]) -> list[dict[str, Any]]:
    """Return each drafter with its number of committed tokens."""
    found: dict[tuple[bytes, str], dict[str, Any]] = {}
    for item in generations:
        for number, entry in sorted(item.drafters.items()):
            new = {"node": short_node_id(entry.node_id), "model": entry.model, "committed": 0}
            row = found.setdefault((entry.node_id, entry.model), new)  # One node may have a drafter and a draft head.
            row["committed"] += item.by_drafter.get(number, 0)
    return sorted(found.values(), key=lambda row: (row["model"], row["node"]))


def ratio(part: float, whole: float) -> float | None:
    """Return ``part / whole`` rounded to four places, or None if ``whole`` is 0."""
    return round(part / whole, 4) if whole else None
