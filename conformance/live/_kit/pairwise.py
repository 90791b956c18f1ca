"""Pairwise scenarios: every two conditions that can hold together do so in at least one case of a run.

A scenario names *factors* (protocol state, event, role combination, announced limit, link behaviour) and their values.
The run's seed draws a covering array, and each of its rows is one case, `pairs/NAME-N`. The scenario only sets the
conditions up and plays peers that check what they receive; the referee checks the recorded traffic.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from functools import partial
from itertools import combinations, product
from typing import Any, ClassVar

import trio

from conformance.case import Rung as SuiteLevel
from conformance.case import case
from conformance.live._kit.final_checks import wait_for_obligations
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import Peer
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Error

Condition = tuple[str, str]
"""A (factor, value) pair."""
Pair = frozenset[Condition]
LINK_FACTORS = {"frames": ("whole", "fragmented"), "link ends by": ("reset", "GOODBYE", "ERROR")}
FRAGMENT_BYTES = 13
POLL_S = 0.005
FAILURE = Error(code=int(ErrorCode.COMPUTE_FAILED), clause="E-1", text="a failure staged by the suite")


def pairs_in(conditions: Iterable[Condition]) -> set[Pair]:
    """Return all pairs of conditions that belong to different factors."""
    return {frozenset((one, other)) for one, other in combinations(conditions, 2) if one[0] != other[0]}


def excluded(one: str, values: Iterable[str], other: str, others: Iterable[str]) -> set[Pair]:
    """Return the pairs of any of ``values`` of factor ``one`` with any of ``others`` of factor ``other``."""
    return {frozenset(((one, a), (other, b))) for a, b in product(values, others)}


class Scenario:
    """Base class. A subclass names its factors, and :meth:`play` acts out ``row``, which has one value of each."""

    name: ClassVar[str]
    factors: ClassVar[dict[str, tuple[str, ...]]]
    impossible: ClassVar[set[Pair]] = set()
    rows: ClassVar[int]
    """Cases per run: enough to cover all pairs with each seed that was tried. The report shows any gap."""

    def __init__(self, t: LiveHarness, row: dict[str, str]) -> None:
        self.t, self.trial, self.nursery, self.row = t, t.trial, t.nursery, row
        self.missed: set[str] = set()
        """Factors whose value was not reached, for example because the node lacks a feature."""
        self._lost_a_link = False

    @classmethod
    def pairs(cls) -> set[Pair]:
        """Return the pairs that a run should reach."""
        return pairs_in((name, value) for name, values in cls.factors.items() for value in values) - cls.impossible

    async def play(self) -> None:
        raise NotImplementedError

    async def connect(self, *roles: Role, **hello: Any) -> Peer:
        """Like :meth:`LiveHarness.connect`, with the link behaviour of the row."""
        peer = await self.t.connect(*roles, **hello)
        peer.fragment = FRAGMENT_BYTES if self.row["frames"] == "fragmented" else 0
        return peer

    async def disconnect(self, peer: Peer) -> None:
        """End a link in the way that the row says."""
        self._lost_a_link = True
        if self.row["link ends by"] == "GOODBYE":
            await peer.leave()
        elif self.row["link ends by"] == "ERROR":
            await peer.send(Error(code=int(ErrorCode.INTERNAL), clause="E-1", text=FAILURE.text))
        await peer.hang_up()

    async def reach(self, factor: str, predicate: Callable[[], object], within: float = 1.0) -> None:
        """Wait for a state. A node may legally avoid it, so a timeout only costs coverage."""
        with trio.move_on_after(self.trial.seconds(within)):
            while not predicate():
                await trio.sleep(POLL_S)
            return
        self.missed.add(factor)

    async def settle(self) -> None:
        """Hold the state until the node has read everything, and sent every message that is due."""
        if not self._lost_a_link:  # The loss of an idle link must change nothing (clause L-7).
            await self.disconnect(await self.connect(Role.DRAFTER, name="bystander"))
        for peer in self.t.peers:
            if not peer.history.ended:
                await peer.alive("H-2")
        await wait_for_obligations(self.trial)


_row_cache: dict[tuple[str, int], list[dict[str, str]]] = {}


def covering_array(scenario: type[Scenario], seed: int) -> list[dict[str, str]]:
    """Draw the scenario's rows greedily, once. When all pairs are covered, the remaining rows start over."""
    if (scenario.name, seed) in _row_cache:
        return _row_cache[scenario.name, seed]
    rng, factors = random.Random(f"{seed}/{scenario.name}"), scenario.factors
    ordered = sorted(map(sorted, scenario.pairs()))
    rng.shuffle(ordered)
    # The two largest factors determine the number of rows, so their pairs go first.
    ordered.sort(key=lambda pair: -len(factors[pair[0][0]]) * len(factors[pair[1][0]]))
    rows: list[dict[str, str]] = []
    uncovered: set[Pair] = set()
    while len(rows) < scenario.rows:
        uncovered = uncovered or scenario.pairs()
        row = dict(next(pair for pair in ordered if frozenset(pair) in uncovered))
        for name in rng.sample(sorted(factors.keys() - row.keys()), len(factors) - 2):
            added = {value: {frozenset(((name, value), each)) for each in row.items()} for value in factors[name]}
            allowed = [value for value in factors[name] if not added[value] & scenario.impossible]
            row[name] = max(allowed, key=lambda value: (len(added[value] & uncovered), rng.random()))
        uncovered -= pairs_in(row.items())
        rows.append({name: row[name] for name in factors})
    return _row_cache.setdefault((scenario.name, seed), rows)


async def play_row(t: LiveHarness, *, scenario: type[Scenario], index: int) -> None:
    """Run row ``index`` of the scenario. This is the body of every pairwise case."""
    row = covering_array(scenario, t.trial.seed)[index]
    t.trial.note("; ".join(f"{name}: {value}" for name, value in row.items()))
    t.trial.referee.lawful = True  # All mocks conform, so an ERROR that blames one is a failure.
    played = scenario(t, row)
    await played.play()
    t.trial.reached = tuple((name, value) for name, value in row.items() if name not in played.missed)


def register(scenario: type[Scenario], role: Role, title: str, *clauses: str, **options: Any) -> None:
    """Register one case for each row. ``options`` are those of :func:`conformance.case.case`."""
    for index in range(scenario.rows):
        case_id, check = f"pairs/{scenario.name}-{index + 1}", partial(play_row, scenario=scenario, index=index)
        case(case_id, title, clauses=clauses, rung=SuiteLevel.LIVE, role=role, since="draft-4", **options)(check)
