"""What guests are offered: the one model that answers them, and a draft model for it that fits a browser."""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass

import trio

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.browser import MOST_BYTES, Image, image_of
from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import vocabulary_of
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader
from reference_nodes.draft_models import candidates
from reference_nodes.running import Node
from reference_nodes.text.catalogue import Catalogue, Target
from reference_nodes.text.errors import RequestError

log = logging.getLogger("dsdp.http")

AGAIN_SECONDS = 60.0
"""After which a draft model is looked for again where there was none: somebody may have pulled one."""


@dataclass(frozen=True, slots=True)
class Offer:
    image: Image | None = None
    why: str = ""
    """there is none, for people; empty: it is being looked for"""


class Offering:
    """Nothing is loaded before a guest asks, and nothing is ever fetched for one."""

    def __init__(self, node: Node, catalogue: Catalogue) -> None:
        self._node, self._catalogue = node, catalogue
        self.offer = Offer()
        """the latest"""
        self._for: str | None = None
        self._until = math.inf
        self._looking = False

    async def target(self) -> Target:
        """The cluster's model; of several under ``dsdp serve`` this node's own. Raises :class:`RequestError`."""
        offers = self._catalogue.offers()
        named = self._catalogue.chosen() or min(offers) if len(offers) > 1 and self._node.upkeep is None else None
        try:
            return await self._catalogue.find(named, load=False)
        except RequestError as error:  # Its text names all models that there are.
            raise RequestError("The model does not answer now.", code="model_unavailable", retry=error.retry) from error

    def offer_for(self, target: Target) -> Offer:
        """As far as it is known now; the search goes on meanwhile."""
        if Role.LEADER not in self._node.host.machine.roles:
            return Offer(why="This machine does not lead the answers now, so drafts would not reach them.")
        if self._for != target.name:
            self.offer = Offer()
        if not self._looking and (self._for != target.name or trio.current_time() > self._until):
            self._for, self._looking = target.name, True
            self._node.nursery.start_soon(self._look, target)
        return self.offer

    async def _look(self, target: Target) -> None:
        try:
            self.offer = await trio.to_thread.run_sync(_best, target, self._node.config.draft, abandon_on_cancel=True)
        except Exception:  # A guest's visit must not end the node.
            log.exception("a bug ended the search for a draft model for guests")
            self.offer = Offer(why="The machine has a bug; its log says more.")
        self._looking, self._until = False, math.inf if self.offer.image else trio.current_time() + AGAIN_SECONDS

    def token_ms(self, target: Target) -> float | None:
        """Of the target alone at its fastest verifier, to two digits; None: none has answered yet."""
        leader = self._node.host.machine.roles.get(Role.LEADER)
        links = leader.links.values() if isinstance(leader, Leader) else ()
        costs = [each.cost for each in links if each.model == target.name and each.cost is not None and each.cost.n]
        return min((float(f"{1000 * cost.curve(1)[1]:.2g}") for cost in costs), default=None)


def _best(target: Target, own: str | None) -> Offer:
    """What this machine drafts with, if that fits a browser, else the most promising of those on its disk."""
    words = target.vocabulary
    source = str(words.files.path or target.name)
    known = [each for each in candidates(source, target.name) if each.same_words]
    for name in dict.fromkeys(filter(None, (own, *(each.name for each in known if each.size and each.fetched)))):
        try:
            if vocabulary_of(locate(name), words.files) == (words.size, words.digest):
                return Offer(image_of(name, source))
        except (ModelError, BackendError, OSError) as error:
            log.info("guests cannot draft with %s: %s", name, error)
    # A tab holds the KV cache beside the weights.
    small = [each.name for each in known if not each.fetched and each.size and each.size.read < MOST_BYTES / 2]
    if small:
        return Offer(why=f"The machine has no draft model for a browser. Its owner can run: dsdp pull {small[0]}")
    return Offer(why="No draft model for this model is small enough for a browser.")
