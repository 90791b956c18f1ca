"""What a verifier knows, and what it is about to say: the ground on which all its parts stand."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from dsdproto.effects import Key, Speaker
from dsdproto.policy.admission import Admission
from dsdproto.policy.batching import Batching
from dsdproto.policy.gathering import Gathering
from dsdproto.policy.pieces import Pieces
from dsdproto.roles.verifier._assistant import Assistant
from dsdproto.roles.verifier._pipeline import Pipeline
from dsdproto.roles.verifier.capacity import CapacityAnnouncer
from dsdproto.roles.verifier.config import VerifierConfig, VerifierCounters
from dsdproto.roles.verifier.exchange import Exchange
from dsdproto.roles.verifier.followers import Followers
from dsdproto.roles.verifier.memory import Memory
from dsdproto.roles.verifier.room import AdmissionQueue
from dsdproto.roles.verifier.session import Job, Session

FORGET = "forget"
"""Timer: a prefix was kept for long enough."""
BEGIN = "begin"
"""Timer: whoever is waited for after the last verdicts is late."""


@dataclass(slots=True)
class VerifierState(Speaker):
    """The parts of a verifier are functions over this. Nothing is returned: what should happen goes into :attr:`out`,
    in order.
    """

    config: VerifierConfig
    counters: VerifierCounters = field(default_factory=VerifierCounters)
    sessions: dict[Key, Session] = field(default_factory=dict)
    batching: Batching = field(init=False)
    queue: AdmissionQueue[Session] = field(init=False)
    memory: Memory = field(default_factory=Memory)
    followers: Followers[Session] = field(default_factory=Followers)
    announcer: CapacityAnnouncer = field(default_factory=CapacityAnnouncer)
    exchange: Exchange = field(init=False)
    requests: list[Session] = field(default_factory=list)
    """sessions with a VERIFY that no job has taken up, the oldest first"""
    running: dict[int, Job] = field(default_factory=dict)
    """what the model is at work on, by number; more than one only for a target in parts"""
    jobs: int = 0
    """that there were so far"""
    last_prefill: Key | None = None
    """whose prefix was read last"""
    gathering: Gathering = field(default_factory=Gathering)
    forward: float = 0.0
    """seconds that the last one took"""
    together: int | None = None
    """sessions that share the next forward at most, where others are to go beside it; None: any number"""
    ended: float = 0.0
    """when the model's last result came"""
    pieces: Pieces = field(default_factory=Pieces)
    pipeline: Pipeline = field(default_factory=Pipeline)
    node_ids: dict[int, bytes] = field(default_factory=dict)
    """by link"""
    assistant: Assistant = field(default_factory=Assistant)

    def __post_init__(self) -> None:
        config = self.config
        self.batching = config.batching(config.max_rows)
        self.exchange = Exchange(config.state, config.transferring)
        admission: Admission[Session] = Admission(config.max_sessions, config.positions)
        self.queue = AdmissionQueue(admission, config.max_waiting, config.max_wait)

    @property
    def job(self) -> Job | None:
        """What the model began first of all that it is at work on."""
        return next(iter(self.running.values()), None)

    @property
    def computing(self) -> set[Key]:
        """Sessions that the model is at work on."""
        found = {session.key for job in self.running.values() for session in job.sessions}
        found |= {job.prefill.key for job in self.running.values() if job.prefill is not None}
        return found | {job.follower.session.key for job in self.running.values() if job.follower is not None}

    @property
    def served(self) -> int:
        """Sessions that it verifies: all but those that it merely follows."""
        return len(self.sessions) - len(self.followers.all)

    @property
    def busy(self) -> bool:
        """Whether it has no time for another verifier's prefill."""
        return self.served > 0 or self.announcer.leaves is not None

    # What a head has more to say about (dsdproto.roles.head).

    def stopped(self) -> bool:
        """All that is under way waits for other machines, so that the model could begin something else."""
        return False

    def abreast(self, rows: Sequence[int]) -> int:
        """How many forwards should be under way for sessions that want so many rows each."""
        return 1

    @property
    def piece(self) -> int:
        """Positions of a prefix that are read at once."""
        return self.pieces.most(others=len(self.queue.admission.inside) > 1)
