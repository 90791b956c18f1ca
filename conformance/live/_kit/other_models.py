"""Support for models other than the deterministic test model, TM-1. No clause requires a node to offer that one.

To test a drafter, the suite needs only the size and digest of its vocabulary (clause D-2), not what the tokens mean. A
:class:`PeriodicModel` stands in for the target. Cases that need the next token of the node's own model are
:class:`~conformance.verdict.Unsupported`, because the suite can only compute TM-1 exactly.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass

from conformance.live._kit.sessions import NO_PROFILE, Model, NotTestModel, context_of
from conformance.verdict import Unsupported
from dsdproto.registry import Role
from dsdproto.wire.messages import ModelOffer

PERIOD, PROMPT_REPEATS = 7, 3
ZERO_LOGIT = 0
"""The logit of the only possible next token, as float32 bits."""


@dataclass(frozen=True)
class PeriodicModel(Model):
    """A mock target that repeats every :data:`PERIOD` tokens, so that n-gram lookup predicts it.

    :param vocabulary: the vocabulary's digest (clause S-11). The inherited field ``v`` is the vocabulary size.
    :param title: the name of the target that it stands for, or empty for any.
    """

    vocabulary: bytes = b""
    title: str = ""
    claimed: bytes = NO_PROFILE
    """The digest of weights and kernels (the numeric profile) that it advertises."""

    @property
    def name(self) -> str:
        return self.title

    @property
    def digest(self) -> bytes:
        return self.vocabulary

    @property
    def profile(self) -> bytes:
        return self.claimed

    @property
    def profile_text(self) -> str:
        return ""

    @property
    def target(self) -> Model:
        return self

    def prompt(self, rng: random.Random) -> tuple[int, ...]:
        """Return one period of distinct random tokens, repeated :data:`PROMPT_REPEATS` times."""
        token_ids = range(4, self.v) if self.v >= 4 + PERIOD else range(self.v)
        return tuple(rng.sample(token_ids, min(PERIOD, len(token_ids)))) * PROMPT_REPEATS

    def row(self, prefix: tuple[int, ...]) -> dict[int, int]:
        """Return the next-token logits by token id. A prefix shorter than one period is hashed to pick the token."""
        if len(prefix) >= PERIOD:
            return {prefix[-PERIOD]: ZERO_LOGIT}
        return {context_of(prefix) % self.v: ZERO_LOGIT}


@dataclass(frozen=True)
class UnknownModel(Model):
    """A model that the node under test offers and the suite does not have."""

    offered: ModelOffer | None = None

    @classmethod
    def of(cls, offer: ModelOffer) -> UnknownModel:
        return cls(offer.vocabulary_size, offered=offer)

    @property
    def known(self) -> bool:
        """Whether the suite can compute this model's logits."""
        return False

    @property
    def offer_made(self) -> ModelOffer:
        assert self.offered is not None
        return self.offered

    @property
    def name(self) -> str:
        return self.offer_made.name

    @property
    def digest(self) -> bytes:
        return self.offer_made.vocabulary_digest

    @property
    def profile(self) -> bytes:
        return self.offer_made.profile or NO_PROFILE

    @property
    def profile_text(self) -> str:
        return self.offer_made.profile_text or ""

    @property
    def target(self) -> Model:
        """The model itself, or for a drafter the mock target that the suite uses with it."""
        return PeriodicModel(self.v, vocabulary=self.digest) if self.offer_made.role == Role.DRAFTER else self

    def row(self, prefix: tuple[int, ...]) -> dict[int, int]:
        role = Role(self.offer_made.role).name.lower()
        raise Unsupported(f"the suite can only predict TM-1 test models, and this {role} offers none (S-TM1-5)")


def choose_model(offers: Iterable[ModelOffer], role: Role) -> Model | None:
    """Return the model to test a role with: a TM-1 model if offered, else the first offer, else None."""
    role_offers = [offer for offer in offers if offer.role == role]
    for offer in role_offers:
        try:
            return Model.parse(offer.name)
        except NotTestModel:
            continue
    return UnknownModel.of(role_offers[0]) if role_offers else None
