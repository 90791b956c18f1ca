"""Links for round-level simulation, where a message is only a size in bytes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from dsdplab.simulator.plan._transit import OneWayLink, transit
from dsdplab.simulator.plan.luck import stream
from dsdplab.simulator.plan.scenario import Link
from dsdplab.simulator.plan.world import PlanWorld


class Interferes(Exception):
    """The run needs message-level simulation. The message says why."""


@dataclass(slots=True, eq=False)
class Links:
    """One-way links between nodes whose groups are linked, created on demand."""

    seed: int
    between: dict[frozenset[str], Link]
    """Link settings by pair of group names."""
    _lanes: dict[tuple[str, str], tuple[OneWayLink | None, OneWayLink | None]] = field(default_factory=dict)
    _rngs: dict[str, Callable[[], float]] = field(default_factory=dict)
    """Random number generators by sender."""

    def of(self, near: str, far: str) -> tuple[OneWayLink | None, OneWayLink | None]:
        """Return the outbound and return links, which are None within a node."""
        lanes = self._lanes.get((near, far))
        if lanes is None:
            lanes = self._lanes[near, far] = (
                (None, None) if near == far else (self._lane(near, far), self._lane(far, near))
            )
        return lanes

    def _lane(self, sender: str, receiver: str) -> OneWayLink:
        if sender not in self._rngs:
            self._rngs[sender] = stream("parcels", self.seed, sender)
        return OneWayLink(self.between[frozenset(group_of(name) for name in (sender, receiver))], self._rngs[sender])


def group_of(name: str) -> str:
    """Return the name of a node's group."""
    return name.rpartition("-")[0]


def send(world: PlanWorld, lane: OneWayLink | None, size: int, now: float) -> float:
    """Send ``size`` bytes at time ``now``, and return the arrival time. ``lane`` is None within a node."""
    if lane is None:
        return now
    traffic = world.traffic
    traffic.messages += 1
    traffic.bytes += size
    if lane.plain:  # unlimited bandwidth and no loss
        at = now + lane.delay
        if lane.jitter:
            at += lane.jitter * lane.luck()  # uniform in [0, 1)
    else:
        at = transit(lane, now, size)
    if at < lane.last:  # Messages arrive in order.
        return lane.last
    lane.last = at
    return at
