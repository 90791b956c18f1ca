"""Votes of a view, and what a voter has to remember of them (clauses Q-34, Q-60)."""

from __future__ import annotations

from dataclasses import dataclass, field

from conformance.referee.history import SLACK, Broken, LinkView, Party, SeatView, Told
from dsdproto.registry import NODE_ID_BYTES

Label = tuple[int, int]
"""(view, height) of a log's last block"""


@dataclass(eq=False)
class Ballot:
    """What a voter has said of a session: it has to remember that, also after a restart (clause Q-60)."""

    promised: int = 0
    promised_at: float = 0.0
    label: Label = (0, 0)
    """of the last block that it voted for"""
    committed: dict[bytes, int] = field(default_factory=dict)
    """by instance: how far it was told that the log is committed; that need not outlive a restart"""
    target: tuple[str, bytes] | None = None
    """model and profile of the last view that it took part in"""
    over: dict[bytes, tuple[float, LinkView, Party]] = field(default_factory=dict)
    """by instance: when, on which link and as which end of it, it heard that the end is committed"""
    leads: bool = False
    """its own node has led the session, which tells it more than the links show"""
    seats: list[SeatView] = field(default_factory=list)
    """its commit channels"""

    @property
    def all_heard(self) -> bool:
        """Whether the referee knows all that the voter was told: it stops listening where a rule was broken."""
        return not self.leads and all(seat.fair for seat in self.seats)

    def promise(self, view: int, at: float) -> None:
        if view > self.promised:
            self.promised, self.promised_at = view, at

    def below(self, view: int, told: Told) -> bool:
        """Whether ``view`` is below the promised one; what is said on two links may be seen the other way round."""
        slack = SLACK * told.link.referee.slowness()
        return view < self.promised and told.link.sound and told.at > self.promised_at + slack

    def learn(self, told: Told, position: int, ended: bool) -> None:
        run = told.to.run[1]
        self.committed[run] = max(self.committed.get(run, 0), position)
        if ended:
            self.over.setdefault(run, (told.at, told.link, told.to))

    def leads_to_the_end(self, told: Told) -> None:
        """The leader of its own node says that the end is committed."""
        self.over.setdefault(told.by.run[1], (told.at, told.link, told.by))

    def known(self, voter: Party) -> int | None:
        """Up to where this run of the voter knows the log to be committed; None: it was told nothing."""
        return self.committed.get(voter.run[1])

    def ended(self, voter: Party, now: float | None = None) -> bool:
        """:param now: only what it has heard by then for certain."""
        if voter.run[1] not in self.over:
            return False
        at, link, party = self.over[voter.run[1]]
        late = now is None or now > at + SLACK * link.referee.slowness()
        return link.sound and (late or link.has_read(party, at, now or 0.0))

    def check_served(self, position: int, told: Told) -> None:
        """A BLOCK of this voter reaches to ``position``."""
        most = max(self.committed.values(), default=0)
        if told.by.whole and self.all_heard and position > most:
            said = "a voter delivers what no leader has told it to be committed"
            raise Broken("Q-51", told.by, said, f"up to {most}", position)


@dataclass(frozen=True, slots=True)
class Proposed:
    end: int
    digest: bytes
    finish: int | None


def members_of(group: bytes) -> list[bytes]:
    return [group[at : at + NODE_ID_BYTES] for at in range(0, len(group), NODE_ID_BYTES)]


@dataclass(eq=False)
class Count:
    """The votes of one view."""

    blocks: dict[int, Proposed] = field(default_factory=dict)
    """by height"""
    votes: dict[bytes, int] = field(default_factory=dict)
    """by node id: the highest height"""

    @property
    def last(self) -> int:
        """Position up to which blocks were proposed."""
        return max((block.end for block in self.blocks.values()), default=0)

    def committed(self, members: int) -> int:
        """Height that a majority has reached, if the leader's own voter, which nobody hears, has voted for all."""
        others = sorted(self.votes.values(), reverse=True)
        needed = members // 2
        return others[needed - 1] if 0 < needed <= len(others) else 0

    def ended(self, members: int) -> bool:
        """Whether the end of the stream is committed by these votes."""
        height = self.committed(members) if members > 1 else max(self.blocks, default=0)
        return any(block.finish is not None for number, block in self.blocks.items() if number <= height)

    def end(self, members: int) -> int:
        """Position up to which the log is committed by these votes."""
        height = self.committed(members)
        return max((block.end for number, block in self.blocks.items() if number <= height), default=0)
