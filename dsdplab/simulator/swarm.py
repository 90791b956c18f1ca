"""Many seeds over several processes: what a swarm is for is volume."""

from __future__ import annotations

import gc
import time
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from dsdplab.simulator import _placement
from dsdplab.simulator.mutants import MUTANTS, planted
from dsdplab.simulator.pool import process_pool as side_by_side
from dsdplab.simulator.runner import Outcome, run
from dsdplab.simulator.scenario import Scenario, draw, followed, split, visited

CHUNK = 40
"""Seeds that a worker takes at once."""
Job = tuple[Sequence[int], str | None, bool, bool, bool]
"""Seeds, planted bug, whether each runs twice, whether verifiers read along, whether targets lie in parts."""


@dataclass(frozen=True, slots=True)
class Found:
    """A seed that broke a rule."""

    seed: int
    check: str
    text: str


@dataclass(slots=True)
class Swarm:
    """What came of a range of seeds."""

    seeds: int = 0
    events: int = 0
    virtual_seconds: float = 0.0
    seconds: float = 0.0
    found: list[Found] = field(default_factory=list)
    runs_with: Counter[str] = field(default_factory=Counter)
    """how many runs saw what they were made for"""
    totals: Counter[str] = field(default_factory=Counter)
    """where machines come and go: events by kind, changes, answers"""
    longest: dict[str, float] = field(default_factory=dict)
    """and the most seconds until the model answered again"""

    def add(self, other: Swarm) -> None:
        """Take in the results of further seeds."""
        self.seeds += other.seeds
        self.events += other.events
        self.virtual_seconds += other.virtual_seconds
        self.found = sorted([*self.found, *other.found], key=lambda found: found.seed)
        self.runs_with.update(other.runs_with)
        self.totals.update(other.totals)
        self.longest |= {name: max(seconds, self.longest.get(name, 0.0)) for name, seconds in other.longest.items()}

    def as_json(self) -> dict[str, Any]:
        return {
            "seeds": self.seeds,
            "violations": len(self.found),
            "found": [{"seed": each.seed, "check": each.check, "text": each.text} for each in self.found],
            "events": self.events,
            "virtual_seconds": round(self.virtual_seconds, 1),
            "seconds": round(self.seconds, 1),
            "seeds_per_second": round(self.seeds / self.seconds, 1) if self.seconds else None,
            "runs_with": dict(sorted(self.runs_with.items())),
            "totals": dict(sorted(self.totals.items())),
            "longest": {name: round(seconds, 1) for name, seconds in sorted(self.longest.items())},
        }


def scenario_of(
    seed: int, followers: bool = False, mutant: str | None = None, parts: bool = False, guests: bool = False
) -> Scenario:
    """What a seed is run with; a planted bug may show only with followers, targets in parts, or guests."""
    if guests or (mutant is not None and MUTANTS[mutant].guests):
        return visited(draw(seed))
    if parts or (mutant is not None and MUTANTS[mutant].parts):
        return split(draw(seed))
    reads = followers or (mutant is not None and MUTANTS[mutant].followers)
    return followed(draw(seed)) if reads else draw(seed)


def about_machines(machines: bool, mutant: str | None) -> bool:
    """Whether machines come and go in a run: a planted bug may show only there."""
    return machines or (mutant is not None and MUTANTS[mutant].machines)


def sweep(
    seeds: Sequence[int],
    *,
    jobs: int = 1,
    mutant: str | None = None,
    check_determinism: bool = False,
    followers: bool = False,
    stop_after: int | None = None,
    progress: Callable[[Swarm, int], None] | None = None,
    parts: bool = False,
    machines: bool = False,
    guests: bool = False,
) -> Swarm:
    """Run the scenarios of ``seeds``.

    :param mutant: plant this bug first (:data:`dsdplab.simulator.mutants.MUTANTS`).
    :param check_determinism: run each seed twice and compare the digests of all that happened.
    :param followers: verifiers read along (:func:`~dsdplab.simulator.scenario.followed`); always so where only
        then the planted bug can show.
    :param parts: targets lie on several machines (:func:`~dsdplab.simulator.scenario.split`), likewise.
    :param machines: the machines of ``dsdp up`` join, die, come back and change their speed, likewise.
    :param guests: some sessions name a guest (:func:`~dsdplab.simulator.scenario.visited`), likewise.
    :param stop_after: end once that many violations were found; seeds that others are busy with do not count.
    :param progress: called with what there is so far and the number of all seeds, often.
    """
    begin = time.monotonic()
    total = Swarm()
    how = (mutant, check_determinism, followers, parts)
    chunks = [(seeds[at : at + CHUNK], *how) for at in range(0, len(seeds), CHUNK)]
    work = partial(_chunk, machines=about_machines(machines, mutant), guests=guests)
    with closing(_results(work, chunks, jobs)) as results:  # else Ctrl-C is lost that comes while a pool ends
        for part in results:
            total.add(part)
            total.seconds = time.monotonic() - begin
            if progress is not None:
                progress(total, len(seeds))
            if stop_after is not None and len(total.found) >= stop_after:
                break
    total.seconds = time.monotonic() - begin
    return total


def _results(work: Callable[[Job], Swarm], chunks: list[Job], jobs: int) -> Generator[Swarm, None, None]:
    if jobs == 1:
        yield from map(work, chunks)
        return
    # Results in order: which seeds a swarm has looked at when it stops does not depend on the machine's mood.
    with side_by_side(jobs) as pool:
        yield from pool.imap(work, chunks)


def _chunk(job: Job, machines: bool, guests: bool) -> Swarm:
    seeds, mutant, twice, followers, parts = job
    result = Swarm()
    # A world is one big cycle; looking for cycles in the middle of a run is time lost.
    gc.disable()
    try:
        with planted(mutant) if mutant else nullcontext():
            for seed in seeds:
                if machines:
                    result.add(_played(seed, twice))
                    continue
                scenario = scenario_of(seed, followers, mutant, parts, guests)
                _add(result, scenario, run(scenario), twice)
    finally:
        gc.enable()
        gc.collect()
    return result


def _played(seed: int, twice: bool) -> Swarm:
    healed = _placement.play(seed)
    result = Swarm(1, healed.events, healed.seconds, totals=+healed.counts, longest=healed.longest)
    result.runs_with.update(result.totals.keys())
    if healed.violation is not None:
        result.found.append(Found(seed, healed.violation.check, healed.violation.text))
    elif twice and _placement.play(seed).digest() != healed.digest():
        result.found.append(Found(seed, "determinism", "two runs of one seed differ"))
    return result


def _add(result: Swarm, scenario: Scenario, outcome: Outcome, twice: bool) -> None:
    seed = scenario.seed
    result.seeds += 1
    result.events += outcome.events
    result.virtual_seconds += outcome.seconds
    runs = result.runs_with
    runs["interruptions"] += outcome.interruptions > 0
    runs["takeovers"] += outcome.views > 0
    runs["overwritten blocks"] += outcome.overwritten > 0
    runs["foundings without all"] += outcome.incomplete > 0
    runs["crashes"] += any(entry[1] == "crash" for entry in outcome.trace)
    runs["changeovers"] += outcome.changeovers > 0
    runs["fetched state"] += outcome.adopted > 0
    runs["followers"] += outcome.follows > 0
    runs["moves"] += outcome.moves > 0
    runs["broken transfers"] += outcome.broken > 0
    runs["an end in phase 2"] += outcome.healed > 0
    runs["targets in parts"] += outcome.parted > 0
    runs["lost stages"] += outcome.stages_lost > 0
    runs["several forwards at once"] += outcome.beside > 0
    if scenario.guests:
        runs["guests"] += outcome.guests > 0
        runs["guests that came back"] += outcome.guests_back > 0
    if outcome.violation is not None:
        result.found.append(Found(seed, outcome.violation.check, outcome.violation.text))
    elif twice and (again := run(scenario)).digest() != outcome.digest():
        text = f"two runs of one seed differ: {outcome.events} and {again.events} events"
        result.found.append(Found(seed, "determinism", text))
