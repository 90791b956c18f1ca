"""What one run of the swarm is made of. A seed draws it; after that nothing is left to chance but jitter and loss.

Swarm testing: each seed switches a random part of the faults off altogether, so that rare combinations get their turn
instead of every run being the same grey mixture.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace
from enum import Enum
from itertools import pairwise

from dsdplab.simulator.network import Conditions
from dsdproto.registry import CommitProfile
from dsdproto.testmodel import LAYERS

MEMBERS = ("a", "b", "c", "d", "e", "f", "g", "h", "i")
DRAFTERS = ("p", "q")
STAGES = ("r", "s", "t", "u", "v", "w")
GUESTS = ("x", "y")
CLIENT = "client"
LEADER = "leader"
"""In a fault: whoever leads the highest view when it strikes; the first member if nobody does."""


class Numerics(Enum):
    """How alike the targets of the members compute."""

    EQUAL = "equal"
    """one numeric profile: the stream must be the target's own"""
    PROFILES = "profiles"
    """each member its own numeric profile, and other tokens"""
    UNSTABLE = "unstable"
    """one profile, but other tokens at each member and in each of its lives: what no profile should do"""


class FaultKind(Enum):
    KILL = "kill"
    """a process ends and starts again ``length`` seconds later"""
    POWER = "power"
    """the same, but its peers hear nothing"""
    PAUSE = "pause"
    CUT = "cut"
    """the connection of a pair is reset"""
    ONE_WAY = "one-way"
    """nothing gets from ``who`` to ``other``"""
    PAIR = "pair"
    """nothing gets through between the two"""
    ISOLATE = "isolate"
    """nothing gets to ``who`` or from it"""
    SPLIT = "split"
    """the members fall into two parts: bit i of ``mask`` says which one member i is in"""
    CLOG = "clog"
    """everything from ``who`` to ``other`` is held back, for less time than a heartbeat"""


@dataclass(frozen=True, slots=True)
class Fault:
    at: float
    """seconds since the start"""
    kind: FaultKind
    who: str
    other: str = ""
    length: float = 0.5
    mask: int = 0
    kept: int = 0
    """records in flight that a crash leaves on the disk"""


@dataclass(frozen=True, slots=True)
class Scenario:
    seed: int
    """of jitter, loss and what else is drawn while it runs"""
    commit: CommitProfile = CommitProfile.QUORUM
    members: int = 3
    drafters: int = 0
    tokens: int = 12
    prompt: tuple[int, ...] = (3, 1, 4, 1, 5)
    opens_at: int = 0
    """number of the member that the client tries first"""
    closes_after: int = 0
    """tokens after which the client asks for no more; 0: never"""
    temperature: float = 0.0
    sampling_seed: int = 1
    numerics: Numerics = Numerics.EQUAL
    pinned: bool = False
    """the contract names the numeric profile"""
    chaos: float = 2.0
    """seconds of phase 1"""
    bound: float = 60.0
    """seconds that phase 2 may take"""
    left_out: tuple[str, ...] = ()
    """members, a minority, that stay dead in phase 2"""
    delay: float = 0.001
    jitter: float = 0.0
    forward: float = 0.01
    """seconds of a verification"""
    gather: float = 0.1
    """seconds that verified tokens may wait for more to be voted on with them"""
    expand: float = 0.003
    sync: float = 0.002
    """seconds of a disk's sync, on average"""
    slow_disk: str = ""
    """the member whose disk takes ten times as long"""
    drift: float = 0.0
    """rates of clocks differ from 1 by up to this much"""
    conditions: Conditions = field(default_factory=Conditions)
    faults: tuple[Fault, ...] = ()
    followers: int = 0
    """verifiers that read along"""
    elsewhere: bool = False
    """leaders have the targets of other members verify, as long as there are any"""
    state: bool = False
    """verifiers pass on what they have computed"""
    state_rate: float = 0.0
    """bytes a second of each connection that state passes on; 0: any number"""
    state_life: float = 0.0
    """seconds after which such a connection breaks, on average; 0: never by itself"""
    errs: str = ""
    """the member whose target gives out wrong state"""
    private: bool = False
    """the client wants nothing kept of its text"""
    restless: bool = False
    """leaders move running sessions whenever they may, and not only where rounds are shorter"""
    constrained: bool = False
    """the contract has a grammar and penalties"""
    leaves: tuple[tuple[float, str, float], ...] = ()
    """(when, who, for how long): a member says that it will leave, and is gone for a moment after that time"""
    heads: tuple[str, ...] = ()
    """members that have the first layers of their target alone"""
    own: int = 4
    """how many these are"""
    stages: tuple[tuple[int, int], ...] = ()
    """layers, the last exclusive, of each machine that has no other role"""
    slots: int = 1 << 16
    """positions that heads and stages have memory for"""
    streams: int = 1
    """that the client asks for at the same time"""
    guests: tuple[float, ...] = ()
    """when each guest dials the members for the first time"""

    def guest_of(self, stream: int) -> str | None:
        """The guest that a stream's OPEN names: every other stream has one, as long as there are any."""
        return None if stream % 2 or stream // 2 >= len(self.guests) else GUESTS[stream // 2]

    @property
    def names(self) -> tuple[str, ...]:
        """The members, in the order of the group."""
        return MEMBERS[: self.members]

    @property
    def stage_names(self) -> tuple[str, ...]:
        return STAGES[: len(self.stages)]


PROMPTS = ((3, 1, 4, 1, 5), (2, 7, 1, 8, 2, 8), (1,), (9, 9, 9))
SEEDS = 4
"""Sampling seeds in use: few, so that choices of the test model are computed once a process."""
SYNCS = (0.0, 0.001, 0.01, 0.1)
LENGTHS = (0.1, 1.0, 3.0)
LONGEST = 8.0
"""Seconds that one fault lasts."""


def draw(seed: int, commit: CommitProfile = CommitProfile.QUORUM) -> Scenario:
    """The scenario of a seed."""
    rng = random.Random(f"dsdp swarm {seed}")
    members = rng.choices((1, 3, 5), (1, 6, 2))[0]
    names = MEMBERS[:members]
    numerics = rng.choices(tuple(Numerics), (3, 4, 3))[0]
    heartbeat = rng.choice((0.3, 1.0, 4.0))
    storm = rng.random() < 0.4
    conditions = Conditions(
        heartbeat=heartbeat,
        redial=rng.choice((0.05, 0.25)),
        redial_longest=rng.choice((0.5, 2.0)),
        loss=rng.choice((0.0, 0.02, 0.2)) if storm else 0.0,
        duplicate=rng.choice((0.0, 0.1, 0.5)) if storm else 0.0,
        reorder=rng.choice((0.0, 0.1, 0.5)) if storm else 0.0,
        late=rng.choice((0.01, 0.1, 1.0)),
    )
    tokens = min(60, 4 + int(rng.expovariate(1 / 5)))
    delay, forward, sync = rng.choice((0.0, 0.0002, 0.005, 0.05)), rng.choice((0.001, 0.01, 0.05)), rng.choice(SYNCS)
    undisturbed = 0.01 + 4 * delay + 2 * sync + tokens * max(forward, sync / 4)
    faults, chaos = _faults(rng, names, undisturbed, heartbeat)
    return Scenario(
        seed=seed,
        commit=commit,
        members=members,
        drafters=rng.choices((0, 1, 2), (6, 2, 1))[0],
        tokens=tokens,
        prompt=rng.choice(PROMPTS),
        opens_at=rng.randrange(members),
        closes_after=rng.randrange(1, tokens) if rng.random() < 0.1 else 0,
        temperature=rng.choice((0.0, 0.8)),
        sampling_seed=rng.randrange(SEEDS),
        numerics=numerics,
        pinned=numerics is Numerics.EQUAL and rng.random() < 0.3,
        chaos=chaos,
        left_out=tuple(sorted(rng.sample(names, rng.randint(0, members // 2)))),
        delay=delay,
        jitter=rng.choice((0.0, 0.0, 0.001, 0.05)),
        forward=forward,
        expand=rng.choice((0.001, 0.01)),
        sync=sync,
        slow_disk=rng.choice(names) if rng.random() < 0.3 else "",
        drift=rng.choice((0.0, 0.0, 0.001, 0.2)),
        conditions=conditions,
        faults=faults,
        # Mostly not at all: where each token is voted on by itself, more can go wrong in as many events.
        gather=rng.choices((0.0, 0.03, 0.1), (6, 1, 1))[0],
    )


def followed(scenario: Scenario) -> Scenario:
    """The same with a longer stream in which verifiers read along, some of them leave in good order, and sessions move.
    In every other one the prompt is long, and what one has computed of it others may fetch. Some streams are `solo`.
    """
    rng = random.Random(f"dsdp followers {scenario.seed}")
    tokens = min(60, 2 * scenario.tokens + 10)
    lasts = min(scenario.chaos, tokens * max(scenario.forward, scenario.sync / 4))
    leaves = [
        (round(rng.uniform(0.0, lasts), 4), rng.choice(scenario.names), round(rng.expovariate(2.0), 4))
        for _ in range(rng.choice((0, 1, 1, 2)))
    ]
    text = random.Random(f"dsdp state {scenario.seed}")
    state = text.random() < 0.5
    length = text.choice((70, 130, 200, 300, 700))
    moves = random.Random(f"dsdp moves {scenario.seed}")
    return replace(
        scenario,
        prompt=tuple([text.randrange(4, 64) for _ in range(length)]) if state else scenario.prompt,
        state=state,
        # Where reading takes no time there is nothing to fetch.
        forward=max(scenario.forward, 0.01) if state else scenario.forward,
        tokens=tokens,
        followers=rng.choice((1, 1, 2)),
        elsewhere=rng.random() < 0.7,
        leaves=tuple(sorted(leaves)),
        commit=CommitProfile.SOLO if moves.random() < 0.2 else scenario.commit,
        restless=moves.random() < 0.4,
        private=moves.random() < 0.4,
        errs=moves.choice(scenario.names) if state and moves.random() < 0.25 else "",
        state_rate=moves.choice((0.0, 3e4, 1e6)),
        state_life=moves.choice((0.0, 0.0, 0.1)),
    )


def split(scenario: Scenario) -> Scenario:
    """The same with a longer stream, and targets whose layers lie on several machines. These fail like the members, and
    some layers are on more than one of them.
    """
    rng = random.Random(f"dsdp split {scenario.seed}")
    cuts = [*sorted(rng.sample(range(1, LAYERS), rng.choice((1, 1, 2, 3)))), LAYERS]
    stages = list(pairwise(cuts))
    for _ in range(rng.choice((0, 0, 1, 1, 2))):
        first, last = sorted(rng.sample(range(LAYERS + 1), 2))
        stages.append(rng.choice([(first, last), (cuts[0], LAYERS), stages[0]]))
    tokens = min(60, 2 * scenario.tokens + 10)
    names = STAGES[: len(stages)]
    faults = list(scenario.faults)
    kinds = (FaultKind.KILL, FaultKind.KILL, FaultKind.POWER, FaultKind.PAUSE, FaultKind.CUT, FaultKind.ISOLATE)
    for _ in range(rng.choice((0, 1, 2, 4))):
        faults.append(
            Fault(
                at=round(rng.uniform(0.0, 0.1 + tokens * scenario.forward), 4),
                kind=rng.choice(kinds),
                who=rng.choice(names),
                other=rng.choice(scenario.names),
                length=round(min(LONGEST, 0.001 + rng.expovariate(1 / rng.choice(LENGTHS))), 4),
            )
        )
    heads = tuple(sorted(rng.sample(scenario.names, rng.randint(1, len(scenario.names)))))
    streams = random.Random(f"dsdp streams {scenario.seed}").choice((1, 1, 2, 3))
    return replace(
        scenario,
        tokens=tokens,
        heads=heads,
        # A stage has one head: of several, those that have none must not be the only ones who may go on.
        numerics=scenario.numerics if len(heads) == 1 else Numerics.EQUAL,
        own=cuts[0],
        stages=tuple(stages),
        slots=streams * rng.choice((200, 1 << 16)),
        streams=streams,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        chaos=max(scenario.chaos, round(0.2 + rng.random() * tokens * scenario.forward, 4)),
        commit=CommitProfile.SOLO if rng.random() < 0.2 else scenario.commit,
        followers=rng.choice((0, 0, 1)),
        elsewhere=rng.random() < 0.5,
    )


def visited(scenario: Scenario) -> Scenario:
    """The same with longer streams, of which some name a guest. Guests come late, their links flap, and they are linked
    to every member: also to the one that takes over.
    """
    rng = random.Random(f"dsdp guests {scenario.seed}")
    tokens, forward = min(60, 2 * scenario.tokens + 10), max(scenario.forward, 0.01)
    lasts = 0.1 + tokens * forward
    guests = tuple([rng.choice((0.0, round(rng.uniform(0.0, lasts), 4))) for _ in range(rng.choice((1, 2)))])
    faults = list(scenario.faults)
    for name, comes in zip(GUESTS, guests):
        for _ in range(rng.choice((0, 1, 4))):
            kind = rng.choice((FaultKind.CUT, FaultKind.CUT, FaultKind.PAUSE, FaultKind.PAIR))
            at, length = round(comes + rng.uniform(0.0, lasts), 4), round(0.001 + rng.expovariate(2.0), 4)
            faults.append(Fault(at, kind, name, LEADER, length))
    if rng.random() < 0.5:
        faults.append(Fault(round(rng.uniform(0.0, lasts), 4), FaultKind.KILL, LEADER, length=2.0))
    return replace(
        scenario,
        tokens=tokens,
        forward=forward,
        guests=guests,
        streams=rng.choice((1, 2, 3)),
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        chaos=max(scenario.chaos, round(lasts, 4)),
        commit=CommitProfile.SOLO if rng.random() < 0.2 else scenario.commit,
    )


def hunted(scenario: Scenario) -> Scenario:
    """The same with a longer stream, whose leader is struck again and again: it goes through many views."""
    rng = random.Random(f"dsdp takeovers {scenario.seed}")
    kinds = (FaultKind.KILL, FaultKind.KILL, FaultKind.POWER, FaultKind.ISOLATE)
    at, faults = 0.0, list(scenario.faults)
    for _ in range(8):
        at = round(at + rng.uniform(0.1, 1.0), 4)
        length = round(rng.uniform(0.05, 1.0), 4)
        faults.append(Fault(at, rng.choice(kinds), LEADER, length=length, kept=rng.choice((0, 1, 99))))
    return replace(
        scenario,
        tokens=30,
        forward=0.1,
        conditions=replace(scenario.conditions, heartbeat=0.3),
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        chaos=max(scenario.chaos, at + 0.1),
    )


def _faults(
    rng: random.Random, names: tuple[str, ...], undisturbed: float, heartbeat: float
) -> tuple[tuple[Fault, ...], float]:
    """Faults of a random choice of kinds, the first one while the stream is under way, and when phase 1 is over."""
    kinds = [kind for kind in FaultKind if rng.random() < 0.4]
    count = rng.choice((1, 2, 4, 8)) if kinds else 0
    pace = rng.choice((0.02, 0.2, 0.6))
    at, end, faults = rng.uniform(0.0, undisturbed), 0.1, []
    for _ in range(count):
        kind = rng.choice(kinds)
        who, other = _pair(rng, names, kind)
        length = rng.uniform(0.0, heartbeat) if kind is FaultKind.CLOG else rng.expovariate(1 / rng.choice(LENGTHS))
        length = min(length + 0.001, LONGEST)
        faults.append(
            Fault(
                at=round(at, 4),
                kind=kind,
                who=who,
                other=other,
                length=round(length, 4),
                mask=rng.randrange(1, max(2, 2 ** len(names) - 1)),
                kept=rng.choice((0, 0, 1, 99)),
            )
        )
        end = max(end, at + length * rng.random())
        at += rng.expovariate(1 / pace)
    return tuple(faults), round(end + rng.choice((0.0, 0.1, 1.0)), 4)


def _pair(rng: random.Random, names: tuple[str, ...], kind: FaultKind) -> tuple[str, str]:
    aimed = rng.random() < 0.5
    if kind in (FaultKind.KILL, FaultKind.POWER, FaultKind.PAUSE, FaultKind.ISOLATE):
        return LEADER if aimed else rng.choice(names), ""
    who, other = rng.sample((*names, CLIENT), 2)
    if not aimed:
        return who, other
    return (LEADER, other) if rng.random() < 0.5 else (other, LEADER)
