"""Randomized scenarios: run a random sequence of events, then check that the node ends in a correct state.

An ordinary case tests one thing with fresh peers, but many bugs come from state that earlier events left behind. So a
scenario class defines actions, and each run draws a sequence of them from its seed. Each action has its own seed, so
a sequence with some actions removed is still valid. That is how a failing one is shrunk
(:mod:`conformance._extra_scenarios`).
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar

import trio

from conformance.case import Case, case
from conformance.case import Rung as SuiteLevel
from conformance.live._kit.final_checks import watch_obligations
from conformance.trial import Trial
from conformance.verdict import Failed
from dsdproto.registry import Role

RETRY_INTERVAL_S = 0.1
LOG_NOTE = "story of seed"
"""The start of the note that lists a scenario's events."""
FEATURES = ((), (1, 3, 5), (1, 3, 5, 7), (1, 3, 5, 7), (1, 7))
"""Feature sets from which each mock peer picks one to announce: TREES (1), SCORES (3), ORIGINS (5), FOLLOWERS (7)."""
type Act[L: RandomScenario] = Callable[[L], Awaitable[str | None]]
"""Performs one event and returns a short description, or None if the event cannot happen now."""


async def retry_if_overloaded[T](trial: Trial, begin: Callable[[], Awaitable[T]]) -> T:
    """Call ``begin`` to start a session, retrying on OVERLOADED: the node may not have seen other sessions end yet."""
    deadline = trial.elapsed + trial.seconds()
    while True:
        try:
            return await begin()
        except Failed as failed:
            if "OVERLOADED" not in failed.finding.got or trial.elapsed > deadline:
                raise
        await trio.sleep(RETRY_INTERVAL_S)


@dataclass(frozen=True, slots=True)
class Step:
    act: str
    seed: int


class RandomScenario:
    """A randomized scenario: the events that can happen to a node and its peers, marked with :func:`act`."""

    length: ClassVar[int] = 12
    acts: ClassVar[dict[str, int]] = {}
    """The relative weight of each action, by name."""

    def __init_subclass__(cls) -> None:
        found = [pair for kind in reversed(cls.__mro__) for pair in vars(kind).items()]
        marked = {name: getattr(value, "weight", 0) for name, value in found}
        cls.acts = {name: weight for name, weight in marked.items() if weight}

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.rng = trial.dice(0)
        """The random generator of the current action."""
        self.faults: list[str] = []
        """The faults injected so far by the current action. They are reported if it fails before describing itself."""

    async def begin(self) -> None:
        """Set up what the actions need."""

    async def end(self) -> None:
        """Stop injecting faults, and check that everything not abandoned finishes correctly."""


def act[L: RandomScenario](weight: int) -> Callable[[Act[L]], Act[L]]:
    """Mark a method of a :class:`RandomScenario` as an action with this relative weight."""

    def mark(method: Act[L]) -> Act[L]:
        method.weight = weight  # type: ignore[attr-defined]
        return method

    return mark


def draw_steps(kind: type[RandomScenario], rng: random.Random) -> tuple[Step, ...]:
    """Draw a random sequence of actions."""
    names, weights = list(kind.acts), list(kind.acts.values())
    return tuple(Step(name, rng.randrange(1 << 32)) for name in rng.choices(names, weights, k=kind.length))


async def execute_scenario(
    t: Any, *, kind: Callable[[Any], RandomScenario], life: type[RandomScenario], only: Collection[int] | None = None
) -> None:
    """Run the actions that the seed and the case id determine.

    :param kind: builds the :class:`RandomScenario` from the case's argument.
    :param only: numbers of the actions to run, or None for all.
    :param life: the scenario class whose actions are drawn.
    """
    trial: Trial = t.trial
    steps = draw_steps(life, random.Random(f"{trial.source}/story"))
    scenario = kind(t)
    log: list[str] = []
    trial.referee.lawful = True  # All mocks conform, so an ERROR that blames one is a failure.
    current = "the setup"
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch_obligations, trial)
            await scenario.begin()
            for number, step in enumerate(steps, 1):
                if only is not None and number not in only:
                    continue
                current, scenario.faults = f"{number} {step.act.replace('_', ' ')}", []
                scenario.rng = trial.dice(step.seed)
                description = await getattr(scenario, step.act)()
                if description:
                    log.append(f"{number} {description}")
                    trial.wire.event("story", log[-1])
            current, scenario.faults = "the ending", []
            await scenario.end()
            current = ""
            nursery.cancel_scope.cancel()
    finally:
        if current:
            log.append(f"{current} ({', '.join([*scenario.faults, 'not completed'])})")
        else:
            log += [f"in the ending, {fault}" for fault in scenario.faults]
        trial.note(f"{LOG_NOTE} {trial.seed}: {'; '.join(log) or 'nothing happens'}")


def register_scenario(
    life: type[RandomScenario],
    title: str,
    *clauses: str,
    role: Role,
    rung: SuiteLevel = SuiteLevel.LIVE,
    count: int = 1,
    name: str = "",
    since: str = "",
) -> None:
    """Register the default scenarios as `lives/ROLE-1` and so on. ``--stories`` adds more.

    :param name: replaces the role's name in the case id.
    :param since: as in :class:`conformance.case.Case`.
    """
    name = name or role.name.lower()
    for number in range(1, count + 1):
        check = partial(execute_scenario, kind=life, life=life)
        options = {"rung": rung, "role": role, "timeout": 180.0, "waits": 6.0, "serial": "lives"}
        case(f"lives/{name}-{number}", title, clauses=clauses, since=since, **options)(check)  # type: ignore[arg-type]


def with_number(like: Case, number: int) -> Case:
    """Return a copy of the case with another number, which draws other actions."""
    return replace(like, id=f"{like.id.rpartition('-')[0]}-{number}")
