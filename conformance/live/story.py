"""Lives, drawn at random: events of all kinds, strung together, and in the end everything has to be as it should.

A case asks one thing of a fresh neighbourhood. A node's faults often are in what is left over from what was before, and
nobody thinks of all that can come before. So a *life* has *acts*, and a story is a row of them, drawn from the seed of
the run. Each act draws from a seed of its own: a story with some of its acts left out is a story, too, which is how the
smallest one that fails is found (:mod:`conformance.stories`).
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar, TypeVar

import trio

from conformance.case import Case, Rung, case
from conformance.live.settling import watched
from conformance.trial import Trial
from conformance.verdict import Failed
from dsdproto.registry import Role

L = TypeVar("L", bound="Life")
T = TypeVar("T")
AGAIN = 0.1
FEATURES = ((), (1, 3, 5), (1, 3, 5, 7), (1, 3, 5, 7), (1, 7))
"""What the suite's peers of a life may say that they know: one of these."""
Act = Callable[[L], Awaitable[str | None]]
"""Something happens: gives it in a few words. None: it cannot happen now."""


async def with_room(trial: Trial, begin: Callable[[], Awaitable[T]]) -> T:
    """Begins a session. A node that is full may not have noticed yet that others have ended."""
    until = trial.elapsed + trial.seconds()
    while True:
        try:
            return await begin()
        except Failed as failed:
            if "OVERLOADED" not in failed.finding.got or trial.elapsed > until:
                raise
        await trio.sleep(AGAIN)


@dataclass(frozen=True, slots=True)
class Step:
    act: str
    seed: int


class Life:
    """What can happen to a node, and to those around it. Acts are marked with :func:`act`."""

    length: ClassVar[int] = 12
    acts: ClassVar[dict[str, int]] = {}
    """names of the acts, and how often each of them comes, compared with the others"""

    def __init_subclass__(cls) -> None:
        found = [pair for kind in reversed(cls.__mro__) for pair in vars(kind).items()]
        marked = {name: getattr(value, "weight", 0) for name, value in found}
        cls.acts = {name: weight for name, weight in marked.items() if weight}

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.rng = trial.dice(0)
        """of the act at hand"""

    async def begin(self) -> None:
        """What has to be there before anything happens."""

    async def end(self) -> None:
        """All is well again: whatever has not been given up has to come to its end, exactly."""


def act(weight: int) -> Callable[[Act[L]], Act[L]]:
    """Marks a method of a :class:`Life` as an act."""

    def mark(method: Act[L]) -> Act[L]:
        method.weight = weight  # type: ignore[attr-defined]
        return method

    return mark


def drawn(kind: type[Life], rng: random.Random) -> tuple[Step, ...]:
    """A story."""
    names, weights = list(kind.acts), list(kind.acts.values())
    return tuple(Step(name, rng.randrange(1 << 32)) for name in rng.choices(names, weights, k=kind.length))


async def tell(t: Any, *, kind: Callable[[Any], Life], life: type[Life], only: Collection[int] | None = None) -> None:
    """Plays the story that seed and case give.

    :param kind: makes the life, of what a case is given.
    :param only: numbers of the acts that happen; None: all of them.
    """
    trial: Trial = t.trial
    steps = drawn(life, random.Random(f"{trial.source}/story"))
    told = kind(t)
    happened: list[str] = []
    trial.referee.lawful = True
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watched, trial)
            await told.begin()
            for number, step in enumerate(steps, 1):
                if only is not None and number not in only:
                    continue
                told.rng = trial.dice(step.seed)
                words = await getattr(told, step.act)()
                if words:
                    happened.append(f"{number} {words}")
                    trial.wire.event("story", happened[-1])
            await told.end()
            nursery.cancel_scope.cancel()
    finally:
        trial.note(f"story of seed {trial.seed}: {'; '.join(happened) or 'nothing happens'}")


def life_cases(
    life: type[Life],
    title: str,
    *clauses: str,
    role: Role,
    rung: Rung = Rung.LIVE,
    count: int = 1,
    name: str = "",
    since: str = "",
) -> None:
    """Registers the stories that each run has, `lives/ROLE-1` and so on; ``--stories`` adds more of them.

    :param name: in place of the role's.
    :param since: as in :class:`conformance.case.Case`.
    """
    name = name or role.name.lower()
    for number in range(1, count + 1):
        check = partial(tell, kind=life, life=life)
        how = {"rung": rung, "role": role, "timeout": 180.0, "waits": 6.0, "serial": "lives"}
        case(f"lives/{name}-{number}", title, clauses=clauses, since=since, **how)(check)  # type: ignore[arg-type]


def once_more(like: Case, number: int) -> Case:
    """Another story of the same life."""
    return replace(like, id=f"{like.id.rpartition('-')[0]}-{number}")
