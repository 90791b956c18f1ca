"""Consensus state reconstructed from observed traffic, for conformance checks (clauses Q-34, Q-60).

It counts the votes in each view (like a Raft term), and tracks what each voter must remember.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from conformance.referee.history import Broken, ChannelView, LinkView, Observation, Party
from dsdproto.registry import NODE_ID_BYTES

Label = tuple[int, int]
"""The (view, height) of a log's last block."""


@dataclass(eq=False)
class VoterState:
    """One voter's promises and votes in a session, which must survive a restart (clause Q-60)."""

    promised: int = 0
    """Highest view that the voter has promised, in the Paxos sense."""
    promised_at: float = 0.0
    label: Label = (0, 0)
    """View and height of the last block that the voter voted for."""
    committed: dict[bytes, int] = field(default_factory=dict)
    """Committed position announced to the voter, by process instance. It need not survive a restart."""
    target: tuple[str, bytes] | None = None
    """Model and profile of the last view that the voter took part in."""
    over: dict[bytes, tuple[float, LinkView, Party]] = field(default_factory=dict)
    """Time, link and link endpoint at which the voter learned that the end is committed, by process instance."""
    leads: bool = False
    """Whether the voter's own node has led the session. It then knows more than the links show."""
    seats: list[ChannelView] = field(default_factory=list)
    """The voter's commit channels."""

    @property
    def all_heard(self) -> bool:
        """Whether all input to the voter was observed. A channel is no longer tracked after a violation."""
        return not self.leads and all(channel.fair for channel in self.seats)

    def promise(self, view: int, at: float) -> None:
        if view > self.promised:
            self.promised, self.promised_at = view, at

    def below(self, view: int, told: Observation) -> bool:
        """Return whether ``view`` is below the promised view, allowing for reordering between links."""
        # Timing proves nothing on a link that may have lost or delayed data.
        return view < self.promised and told.link.sound and told.link.referee.outlasts(self.promised_at, told.at)

    def check_view(self, view: int, asked_at: float, told: Observation, clause: str, problem: str) -> None:
        """Raise Broken if the voter answers, with a view below its promise, a request observed at ``asked_at``."""
        if not self.below(view, told):
            return
        wanted = f"none below {self.promised}, which it has promised"
        if asked_at > self.promised_at:  # The promise came first, so no delay explains this.
            raise Broken(clause, told.by, problem, wanted, view)
        raise Broken.overdue(clause, told, self.promised_at, problem, wanted, view)

    def learn(self, told: Observation, position: int, ended: bool) -> None:
        """Record that a COMMIT gave this instance of the voter a committed position, and perhaps the stream's end."""
        instance = told.to.run[1]  # The receiver's instance id, which changes with each restart.
        self.committed[instance] = max(self.committed.get(instance, 0), position)
        if ended:
            self.over.setdefault(instance, (told.at, told.link, told.to))

    def leads_to_the_end(self, told: Observation) -> None:
        """Record that the leader on the voter's own node announced the committed end."""
        self.over.setdefault(told.by.run[1], (told.at, told.link, told.by))

    def known(self, voter: Party) -> int | None:
        """Return the committed position announced to this instance of the voter, or None."""
        return self.committed.get(voter.run[1])

    def ended(self, voter: Party, now: float | None = None) -> bool:
        """Return whether the voter knows that the end is committed; if ``now`` is given, for certain by then."""
        if voter.run[1] not in self.over:
            return False
        at, link, party = self.over[voter.run[1]]
        late = now is None or link.referee.outlasts(at, now)
        return link.sound and (late or link.has_read(party, at, now or 0.0))

    def check_served(self, position: int, told: Observation) -> None:
        """Raise Broken if the voter sent a BLOCK up to ``position`` without knowing that it is committed."""
        max_committed = max(self.committed.values(), default=0)
        if told.by.whole and self.all_heard and position > max_committed:  # Requires seeing all of its links.
            problem = "a voter delivered tokens that no leader announced to it as committed"
            raise Broken("Q-51", told.by, problem, f"up to {max_committed}", position)


@dataclass(frozen=True, slots=True)
class Proposed:
    """A block from PREPARE: its end position, prefix digest and finish reason."""

    end: int
    digest: bytes
    finish: int | None


def members_of(group: bytes) -> list[bytes]:
    return [group[at : at + NODE_ID_BYTES] for at in range(0, len(group), NODE_ID_BYTES)]


def is_group(group: bytes) -> bool:
    """Return whether these are an odd number of distinct node ids (clause Q-1)."""
    members = members_of(group)
    return len(members) % 2 == 1 and len(set(members)) == len(members)


@dataclass(eq=False)
class VoteTally:
    """The votes of one view."""

    blocks: dict[int, Proposed] = field(default_factory=dict)
    """Proposed blocks by height."""
    votes: dict[bytes, int] = field(default_factory=dict)
    """Highest height voted for, by node id."""

    @property
    def last(self) -> int:
        """Position up to which blocks were proposed."""
        return max((block.end for block in self.blocks.values()), default=0)

    def committed(self, members: int) -> int:
        """Return the height that a majority voted for, assuming that the leader's unobserved voter voted for all."""
        others = sorted(self.votes.values(), reverse=True)
        needed = members // 2
        return others[needed - 1] if 0 < needed <= len(others) else 0

    def ended(self, members: int) -> bool:
        """Return whether these votes commit the end of the stream."""
        height = self.committed(members) if members > 1 else max(self.blocks, default=0)
        return any(block.finish is not None for number, block in self.blocks.items() if number <= height)

    def end(self, members: int) -> int:
        """Return the position up to which these votes commit the log."""
        height = self.committed(members)
        return max((block.end for number, block in self.blocks.items() if number <= height), default=0)
