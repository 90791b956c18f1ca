"""Select the target model for guest users of the web chat, and a matching draft model that fits in a browser.

Each guest's browser downloads the draft model from this node, and runs it to speed up that guest's own requests.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass

import trio

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.browser import MAX_BYTES, Image, image_of
from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import vocabulary_of
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader
from reference_nodes.config import NodeConfig
from reference_nodes.control.sharing import DRAFT, has_consent, is_private
from reference_nodes.draft_models import candidates
from reference_nodes.request_error import RequestError
from reference_nodes.running import Node
from reference_nodes.text.models.catalogue import Catalogue, Target

log = logging.getLogger("dsdp.http")

SEARCH_RETRY_S = 60.0
"""Seconds before searching again after no draft model was found, in case one has been downloaded since."""


@dataclass(frozen=True, slots=True)
class Offer:
    """The draft model offered to guests. ``image`` is that model packaged for a browser; None if there is none."""

    image: Image | None = None
    why: str = ""
    """User-facing reason why there is no draft model; empty while the search is running."""


class GuestModels:
    """Selects the models for guests. Nothing is loaded until a guest asks, and nothing is ever downloaded for one."""

    def __init__(self, node: Node, catalogue: Catalogue) -> None:
        self._node, self._catalogue = node, catalogue
        self.offer = Offer()
        """The result of the latest search."""
        self._target_name: str | None = None
        self._retry_at = math.inf
        self._searching = False

    async def target(self) -> Target:
        """Return the cluster's default model. Raises :class:`RequestError`.

        If ``dsdp serve`` sees several models, return this node's own, or else the first by name.
        """
        offers = self._catalogue.offers()
        named = self._catalogue.chosen() or min(offers) if len(offers) > 1 and self._node.upkeep is None else None
        try:
            return await self._catalogue.find(named, load=False)
        except RequestError as error:  # Its message lists all models, which guests must not see.
            raise RequestError("The model is unavailable.", code="model_unavailable", retry=error.retry) from error

    def offer_for(self, target: Target) -> Offer:
        """Return the current draft model offer, starting a background search if needed."""
        if Role.LEADER not in self._node.host.machine.roles:
            return Offer(why="This machine is not a leader right now, so it cannot use your drafts.")
        if self._target_name != target.name:
            self.offer = Offer()
        if not self._searching and (self._target_name != target.name or trio.current_time() > self._retry_at):
            self._target_name, self._searching = target.name, True
            self._node.nursery.start_soon(self._search, target)
        return self.offer

    async def _search(self, target: Target) -> None:
        try:
            self.offer = await trio.to_thread.run_sync(_best, target, self._node.config, abandon_on_cancel=True)
        except Exception:  # A guest's visit must not end the node.
            log.exception("internal error while searching for a draft model for guests")
            self.offer = Offer(why="Internal server error. See the server log.")
        self._searching, self._retry_at = False, math.inf if self.offer.image else trio.current_time() + SEARCH_RETRY_S

    def token_ms(self, target: Target) -> float | None:
        """Return ms per token without drafts on the fastest verifier, or None if not yet measured.

        This is the leader's estimate for a single-token forward pass, rounded to two significant digits.
        """
        leader = self._node.host.machine.roles.get(Role.LEADER)
        links = leader.links.values() if isinstance(leader, Leader) else ()
        costs = [each.cost for each in links if each.model == target.name and each.cost is not None and each.cost.n]
        return min((float(f"{1000 * cost.curve(1)[1]:.2g}") for cost in costs), default=None)


def _may_offer(name: str, config: NodeConfig) -> bool:
    """Return whether guests may download a model. A private one must have been named as the draft model."""
    if not is_private(name):
        return True
    if config.upkept and config.identity is not None:  # `dsdp up` may have chosen its draft model by itself.
        return has_consent(config.identity.directory, DRAFT, name)
    return name == config.draft


def _best(target: Target, config: NodeConfig) -> Offer:
    """Offer this machine's own draft model if it fits a browser, otherwise the most promising one on disk."""
    if not config.shares_weights:
        return Offer(why="This machine shares no models, because it runs with --share-weights off.")
    vocabulary = target.vocabulary
    source = str(vocabulary.files.path or target.name)
    known = [each for each in candidates(source, target.name) if each.same_words]  # with the target's vocabulary
    for name in dict.fromkeys(
        filter(None, (config.draft, *(each.name for each in known if each.size and each.fetched)))
    ):
        try:
            if _may_offer(name, config) and vocabulary_of(locate(name), vocabulary.files) == (
                vocabulary.size,
                vocabulary.digest,
            ):
                return Offer(image_of(name, source))
        except (ModelError, BackendError, OSError) as error:
            log.info("guests cannot draft with %s: %s", name, error)
    # Suggest a download that needs under half of a browser tab's memory limit, to leave space for the KV cache.
    small = [each.name for each in known if not each.fetched and each.size and each.size.read < MAX_BYTES / 2]
    if small:
        return Offer(why=f"The machine has no draft model for a browser. Its owner can run: dsdp pull {small[0]}")
    return Offer(why="No draft model for this model is small enough for a browser.")
