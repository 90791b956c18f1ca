"""A leader's state for each connected peer. There is one record per link, and it is removed with the link."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from dsdproto._private_models import is_engine
from dsdproto._scheduler.draft_head import DraftHeadStats
from dsdproto._scheduler.estimates import Ratio
from dsdproto.effects import LOCAL_NEAR, LinkUp
from dsdproto.policy._draft_speedup import Pace
from dsdproto.policy.cost import CostModel
from dsdproto.registry import Role
from dsdproto.roles.leader.session import Session
from dsdproto.wire.messages import Capacity, ModelOffer


@dataclass(slots=True)
class Peer:
    """The node at the other end of a link."""

    up: LinkUp
    """the event that announced the link, with the peer's HELLO"""
    cost: CostModel | None = None
    """forward pass times of its verifier; None until this leader has requested a pass"""
    pace: Pace | None = None
    """whether drafts speed up its verifier (clause L-19), from the latest session with only the cluster's drafters"""
    load: Capacity | None = None
    """the load that its verifier last reported (clause C-15)"""
    is_paused: bool | None = None
    """whether its drafter is paused (clause L-21), from the latest session with only the cluster's drafters"""
    drafts_with: str | None = None
    """its drafter's model, if that differs from the one in its HELLO (clause D-20)"""
    drafts: int = 0
    """sessions of this leader that it drafts for"""
    model: str | None = None
    """the target that ``cost`` and ``pace`` refer to"""
    others: dict[str, tuple[CostModel | None, Pace | None]] = field(default_factory=dict)
    """``cost`` and ``pace`` of its other targets, by name"""
    heads: dict[str, DraftHeadStats] = field(default_factory=dict)
    """statistics of its draft head, by target"""
    foreign_sessions: int = 0
    """sessions of other leaders at its verifier, as of its last CAPACITY"""
    draft_failed: bool = False
    """its latest draft channel ended with ERROR, from either side"""
    probed_s: float = inf
    """seconds of a forward pass in the latest speed test of its verifier"""
    probe_after: float = -inf
    """earliest time of the next speed test of its verifier"""
    migration: Ratio = field(default_factory=Ratio)
    """ratio of session migration time to prefill time at its verifier; less than 1 if KV cache transfers help"""
    served: dict[bytes, Session] = field(default_factory=dict, repr=False)
    """sessions of this leader that it verifies, by id"""

    def cost_of(self, model: str, scheduled: CostModel | None = None) -> CostModel:
        """Switch to the statistics of ``model`` and return its cost model, which ``scheduled`` overrides."""
        if self.model is not None and self.model != model:
            self.others[self.model] = self.cost, self.pace
            self.cost, self.pace = self.others.pop(model, (None, None))
            offered = {offer.name for offer in self.up.peer.models}
            self.others = {name: known for name, known in self.others.items() if name in offered}
            self.heads = {name: known for name, known in self.heads.items() if name in offered}
        self.model, self.cost = model, scheduled or self.cost or CostModel()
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
        """Whether its verifier has announced that it is draining."""
        return self.load is not None and self.load.leaving_ms is not None

    def does(self, role: Role) -> bool:
        """Return whether the peer has a role."""
        return role in self.up.peer.roles

    def has(self, feature: int) -> bool:
        """Return whether both ends of the link support a feature."""
        return feature in self.up.features

    def offers(self, role: Role) -> list[ModelOffer]:
        """Return the models that the peer offers for a role. An engine's target is only for its own leader."""
        if self.up.link != LOCAL_NEAR and is_engine(self.up.peer):
            return []
        return [offer for offer in self.up.peer.models if offer.role == role]
