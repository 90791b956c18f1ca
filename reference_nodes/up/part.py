"""Which part a machine takes in a cluster, from what was measured. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

from dsdproto.registry import Role
from reference_nodes.draft_models import MOST_DRAFTS as MOST_DRAFTS
from reference_nodes.draft_models import DraftCost as DraftCost
from reference_nodes.draft_models import speedup as speedup
from reference_nodes.healing._plan import FASTER as FASTER
from reference_nodes.healing._plan import SLOWEST as SLOWEST
from reference_nodes.up.found import WORTH as WORTH

CROWD = 0.2
"""Share of a verifier that a session leaves to others from which on another verifier helps more than drafts."""

AS_ASKED = "as asked"
"""Why a machine has roles that its owner chose."""
FOUNDER = (Role.LEADER, Role.DRAFTER, Role.VERIFIER, Role.VOTER)


@dataclass(frozen=True, slots=True)
class Part:
    """What a node is to do."""

    roles: tuple[Role, ...]
    model: str | None
    """the target: what it verifies with, or drafts for"""
    draft_model: str | None
    why: str
    """for people"""
    layers: str | None = None
    """those of the model that lie here, as ``--layers`` has them; None: all"""


@dataclass(frozen=True, slots=True)
class Costs:
    """What was measured. Times in seconds."""

    there: float
    """of a token of the cluster's target, alone, as a client here gets it"""
    here: float
    """of a forward of the same target on this machine; infinite: it can't compute it"""
    row: float | Sequence[float]
    """what further rows add to a forward (see :func:`reference_nodes.draft_models.speedup`)"""
    drafts: Mapping[str, DraftCost]
    added: Mapping[str, float] = field(default_factory=dict)
    """speed-up by each of ``drafts`` over the drafters that the cluster has; empty: it has none on other machines"""
    crowd: float = 0.0
    """share of the cluster's verifier that a session leaves to others"""


def gains_of(costs: Costs) -> Mapping[str, float]:
    """Speed-up by each draft model, over what the cluster has."""
    return costs.added or {name: speedup(cost, costs.there, costs.row) for name, cost in costs.drafts.items()}


def decide(model: str, costs: Costs) -> Part:
    """The part in which this machine helps most. Of two machines the slower one drafts; a third one adds drafts to
    those that there are, or verifies too where several people ask. Whatever it is, it votes. This is its first part:
    later ones follow from :mod:`reference_nodes.healing`.
    """
    there, verifier = f"{_ms(costs.there)} in the cluster", (Role.VERIFIER, Role.VOTER)
    able = costs.here <= SLOWEST * costs.there
    own = f"its target takes {_ms(costs.here)} a token here and {there}"
    if costs.here == inf:
        own = f"its target cannot run here, and takes {there}"
    if costs.here * FASTER < costs.there:
        return Part(verifier, model, None, f"{own}: this machine verifies")
    if able and costs.added and costs.crowd > CROWD:
        return Part(verifier, model, None, f"several people ask at one time, and {own}: it shares the load")
    gains = gains_of(costs)
    best = max(gains, key=lambda name: gains[name], default=None)
    if best is not None and gains[best] >= WORTH:
        cost, others = costs.drafts[best], [name for name in costs.drafts if name != best]
        why = (
            f"{best} takes {_ms(cost.seconds)} a token here and is right {100 * cost.acceptance:.0f} % of the time"
            f"{f', which is better than {_listed(others)}' if others else ''}; the cluster's target takes "
            f"{_ms(costs.there)}: about {gains[best]:.1f} times as fast with these drafts"
            f"{' as with those that it has' if costs.added else ' as without any'}"
        )
        return Part((Role.DRAFTER, Role.VOTER), model, best, why)
    tried = f"{_listed(list(costs.drafts))} would not speed it up" if costs.drafts else "no draft model runs here"
    if able:
        return Part(verifier, model, None, f"{tried}, and {own}: it shares the load")
    return Part((Role.VOTER,), None, None, f"{tried}, and {own}: it keeps votes")


def _listed(names: Sequence[str]) -> str:
    """``a``, ``a and b``, ``a, b and c``."""
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def chosen(roles: Sequence[Role], model: str | None, draft_model: str | None) -> Part:
    """What the user asked for."""
    return Part(tuple(sorted(roles)), model, draft_model if Role.DRAFTER in roles else None, AS_ASKED)


def _ms(seconds: float) -> str:
    return f"{1000 * seconds:.1f} ms" if seconds < 0.1 else f"{1000 * seconds:.0f} ms"
