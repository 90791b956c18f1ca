"""What a session gave, from a client's side: the tokens, who proposed them, and how long it took."""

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
from reference_nodes.sessions import Item


@dataclass(slots=True)
class Stall:
    """An interruption of a stream. Times in seconds."""

    position: int
    """tokens that had come, without the prompt"""
    reason: str
    begin: float
    """since OPEN, when the last token before it had come"""
    resumed: float | None = None
    """from the last token before it until a voter took over; the last time, if several did"""
    view: int = 0
    """that the stream went on in"""
    seconds: float | None = None
    """from the last token before it to the next one"""

    def document(self) -> dict[str, Any]:
        """For ``--json``."""
        return {
            "at_token": self.position,
            "reason": self.reason,
            "view": self.view,
            "resumed_after_s": None if self.resumed is None else round(self.resumed, 4),
            "stall_s": None if self.seconds is None else round(self.seconds, 4),
        }


@dataclass(slots=True)
class Generation:
    """What a session gave. Times in seconds from OPEN."""

    model: str = ""
    profile: str = ""
    tokens: list[int] = field(default_factory=list)
    origins: bytearray = field(default_factory=bytearray)
    drafters: Mapping[int, DrafterEntry] = field(default_factory=dict)
    finish: Finish | int = Finish.CLOSED
    stats: Stats | None = None
    first: float = 0.0
    """until the first committed token"""
    seconds: float = 0.0
    """until the end of the stream"""
    last: float = 0.0
    """until the last token so far"""
    stalls: list[Stall] = field(default_factory=list)
    text: str = ""
    """what the tokens say; empty where nobody wanted it"""
    stopped: bool = False
    """by a stop string, to whose end the tokens go"""
    receipt: Receipt | None = None
    """with all tokens that were signed, also those behind a stop string"""
    claimed: bool = True
    """all of it came under one numeric profile that its verifiers claimed (clause S-17)"""
    thought: str = ""
    """what the model thought apart from :attr:`text`"""

    def note(self, item: Item, now: float) -> None:
        """Something came, ``now`` seconds after OPEN."""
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
                self.claimed &= any(digest) and profile == self.profile
                self.stalls[-1].resumed, self.stalls[-1].view = now - self.stalls[-1].begin, view
            case Completed(finish, stats):
                self.seconds, self.finish, self.stats = now, finish, stats

    @property
    def bit_identical(self) -> bool:
        """Whether it is promised to be the target's own stream, bit for bit.

        Verifiers of version 0.3.0 claim a profile in any case, and take the promise back in its text.
        """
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
        """Drafted tokens that were of no use, by cause."""
        counts = self.stats.waste if self.stats else ()
        return {cause.value: count for cause, count in zip(WASTE_CAUSES, counts) if count}

    @property
    def by_drafter(self) -> dict[int, int]:
        """Committed tokens by who proposed them; 0 is the target."""
        return dict(sorted(Counter(self.origins).items()))


def finish_name(finish: Finish | int) -> str:
    return finish.name.lower() if isinstance(finish, Finish) else str(finish)


def summary(generations: list[Generation]) -> dict[str, Any]:
    """Counts over all of ``generations``, by the names that papers on speculative decoding use."""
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
    """Each drafter that a token came from, with its share."""
    found: dict[tuple[bytes, str], dict[str, Any]] = {}
    for item in generations:
        for number, entry in sorted(item.drafters.items()):
            new = {"node": short_node_id(entry.node_id), "model": entry.model, "committed": 0}
            row = found.setdefault((entry.node_id, entry.model), new)  # One node may have a drafter and a draft head.
            row["committed"] += item.by_drafter.get(number, 0)
    return sorted(found.values(), key=lambda row: (row["model"], row["node"]))


def ratio(part: float, whole: float) -> float | None:
    """``part / whole`` to four places; None where there is nothing to divide by."""
    return round(part / whole, 4) if whole else None
