"""Choose a machine's initial role assignment (its *part*) from benchmark results. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

from dsdproto.registry import Role
from reference_nodes.control._draft_results import WORTH as WORTH
from reference_nodes.control.placement._plan import FASTER as FASTER
from reference_nodes.control.placement._plan import SLOWEST as SLOWEST
from reference_nodes.draft_models import MOST_DRAFTS as MOST_DRAFTS
from reference_nodes.draft_models import DraftCost as DraftCost
from reference_nodes.draft_models import speedup as speedup

CROWD = 0.2
"""Fraction of the verifier used by other sessions above which another verifier helps more than a drafter."""

AS_ASKED = "as asked"
"""The reason recorded for roles that the user chose. Versions up to 0.4.0 compare this text, so it must not change."""
FOUNDER = (Role.LEADER, Role.DRAFTER, Role.VERIFIER, Role.VOTER)
"""The roles of the machine that creates a cluster."""


@dataclass(frozen=True, slots=True)
class Part:
    """A node's role assignment: its roles, models and layers."""

    roles: tuple[Role, ...]
    model: str | None
    """the target model, which it runs or drafts for"""
    draft_model: str | None
    why: str
    """the reason for the assignment, for display"""
    layers: str | None = None
    """the layers that it holds, as a ``--layers`` value; None means all"""

    @property
    def span(self) -> tuple[int, int] | None:
        """``layers`` as a half-open range."""
        if self.layers is None:
            return None
        first, _, end = self.layers.partition(":")
        return int(first), int(end)


@dataclass(frozen=True, slots=True)
class Costs:
    """Benchmark results for choosing a role. Times are in seconds."""

    there: float
    """seconds per token of the cluster's target without drafts, as seen by a client on this machine"""
    here: float
    """seconds per forward pass of the same target on this machine; infinite if it cannot run here"""
    row: float | Sequence[float]
    """the cost of extra rows in a forward pass (see :func:`reference_nodes.draft_models.speedup`)"""
    drafts: Mapping[str, DraftCost]
    added: Mapping[str, float] = field(default_factory=dict)
    """speedup of each of ``drafts`` over the cluster's current drafters; empty if it has no remote drafters"""
    crowd: float = 0.0
    """fraction of the cluster's verifier that other sessions use"""


def gains_of(costs: Costs) -> Mapping[str, float]:
    """Return each draft model's speedup over the cluster's current speed."""
    return costs.added or {name: speedup(cost, costs.there, costs.row) for name, cost in costs.drafts.items()}


def decide(model: str, costs: Costs) -> Part:
    """Return the role assignment in which this machine helps most.

    Of two machines, the slower one drafts. A third adds its drafts to the existing ones, or becomes another verifier
    if there are concurrent users. Every machine votes. Later assignments come from :mod:`.placement`.

    A machine verifies if it beats the cluster's speed by the factor `FASTER`, and never if it is over `SLOWEST` times
    slower. It drafts only for a speedup of at least `WORTH`.
    """
    there, verifier = f"{_ms(costs.there)} in the cluster", (Role.VERIFIER, Role.VOTER)
    able = costs.here <= SLOWEST * costs.there
    own = f"the target takes {_ms(costs.here)} per token here and {there}"
    if costs.here == inf:
        own = f"the target cannot run here, and takes {there}"
    if costs.here * FASTER < costs.there:
        return Part(verifier, model, None, f"{own}: this machine verifies")
    if able and costs.added and costs.crowd > CROWD:
        return Part(verifier, model, None, f"there are concurrent users, and {own}: this machine shares the load")
    gains = gains_of(costs)
    best = max(gains, key=lambda name: gains[name], default=None)
    if best is not None and gains[best] >= WORTH:
        cost, others = costs.drafts[best], [name for name in costs.drafts if name != best]
        why = (
            f"{best} takes {_ms(cost.seconds)} per token here with {100 * cost.acceptance:.0f}% acceptance"
            f"{f', which is better than {_listed(others)}' if others else ''}; the cluster's target takes "
            f"{_ms(costs.there)}: about {gains[best]:.1f} times as fast with these drafts"
            f"{' as with the current drafters' if costs.added else ' as without any'}"
        )
        return Part((Role.DRAFTER, Role.VOTER), model, best, why)
    tried = f"{_listed(list(costs.drafts))} would give no speedup" if costs.drafts else "no draft model runs here"
    if able:
        return Part(verifier, model, None, f"{tried}, and {own}: this machine shares the load")
    return Part((Role.VOTER,), None, None, f"{tried}, and {own}: this machine only votes")


def _listed(names: Sequence[str]) -> str:
    """Join names as ``a``, ``a and b`` or ``a, b and c``."""
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def chosen(roles: Sequence[Role], model: str | None, draft_model: str | None) -> Part:
    """Return the assignment for roles that the user chose."""
    return Part(tuple(sorted(roles)), model, draft_model if Role.DRAFTER in roles else None, AS_ASKED)


def _ms(seconds: float) -> str:
    return f"{1000 * seconds:.1f} ms" if seconds < 0.1 else f"{1000 * seconds:.0f} ms"
