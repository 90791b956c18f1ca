"""What a leader knows of each of its neighbours: one record for a link, gone with it."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

from dsdproto.effects import LinkUp
from dsdproto.policy._guessing import Guessing
from dsdproto.policy.cost import CostModel
from dsdproto.policy.pace import Pace
from dsdproto.policy.worth import Worth
from dsdproto.registry import Role
from dsdproto.wire.messages import Capacity, ModelOffer


@dataclass(slots=True)
class Neighbour:
    """The node at the other end of a link."""

    up: LinkUp
    """what it said of itself"""
    cost: CostModel | None = None
    """what a forward pass of its verifier takes; None: this leader never asked it for one"""
    pace: Pace | None = None
    """whether drafts pay with its verifier (clause L-19), in the latest session without a guest"""
    load: Capacity | None = None
    """how busy its verifier says it is (clause C-15)"""
    worth: Worth | None = None
    """what its drafter adds to others (clause L-21), likewise"""
    drafts_with: str | None = None
    """the model of its drafter, where that is another than its HELLO says (clause D-20)"""
    drafts: int = 0
    """sessions of this leader that it drafts for"""
    model: str | None = None
    """the target that ``cost`` and ``pace`` are of"""
    others: dict[str, tuple[CostModel | None, Pace | None]] = field(default_factory=dict)
    """the same of its other targets"""
    teams: dict[Hashable, object] = field(default_factory=dict)
    sharing: object = None
    """both unused, and kept for programs written against 0.4.0: see ``Leader.planners``"""
    heads: dict[str, Guessing] = field(default_factory=dict)
    """by target, what its own draft head is worth"""
    foreign_sessions: int = 0
    """sessions of other leaders at its verifier, as of its last CAPACITY"""
    draft_failed: bool = False
    """its latest draft channel ended with ERROR, from either side"""

    def cost_of(self, model: str) -> CostModel:
        """Turn ``cost`` and ``pace`` to one of its targets."""
        if self.model is not None and self.model != model:
            self.others[self.model] = self.cost, self.pace
            self.cost, self.pace = self.others.pop(model, (None, None))
            offered = {offer.name for offer in self.up.peer.models}
            self.others = {name: known for name, known in self.others.items() if name in offered}
            self.heads = {name: known for name, known in self.heads.items() if name in offered}
        self.model, self.cost = model, self.cost or CostModel()
        return self.cost

    @property
    def default_target(self) -> str:
        """The target that a session without a model name probably gets."""
        return self.model or next((offer.name for offer in self.offers(Role.VERIFIER)), "")

    @property
    def node_id(self) -> bytes:
        return self.up.peer.node_id

    @property
    def leaves(self) -> bool:
        """Its verifier says that it is about to leave."""
        return self.load is not None and self.load.leaving_ms is not None

    def does(self, role: Role) -> bool:
        return role in self.up.peer.roles

    def has(self, feature: int) -> bool:
        """Whether both ends of the link know a feature."""
        return feature in self.up.features

    def offers(self, role: Role) -> list[ModelOffer]:
        """Its models for a role."""
        return [offer for offer in self.up.peer.models if offer.role == role]
