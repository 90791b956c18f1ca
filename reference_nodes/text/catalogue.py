"""The target models that can be requested through a node, and their tokenizers and chat templates.

A model is either announced by a connected verifier or configured locally.
"""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial

import trio

from dsdpmodels.base import BackendError
from dsdpmodels.files._served_names import alias
from dsdpmodels.files.models_store import Q4, ModelError
from dsdpmodels.files.models_store import meant as match_model_name
from dsdproto.policy._bounds import forget_departed
from dsdproto.registry import Role
from dsdproto.sampling.grammar import TableEngine
from dsdproto.wire.messages import ModelOffer
from reference_nodes._display.overview import tokenizer_advice
from reference_nodes.errors import UsageError
from reference_nodes.running import Node
from reference_nodes.text._on_demand import (
    POLL_INTERVAL_S,
    cluster_model,
    full_name,
    lacks_tokenizer,
    load_on_demand,
    loadable,
    not_draining,
    offered_spelling,
    require_leader_report,
)
from reference_nodes.text._peer_access import download_from_peers
from reference_nodes.text.errors import RequestError
from reference_nodes.text.vocabulary import Vocabulary

UNKNOWN_CONTEXT = 1 << 18
"""Context length in tokens to assume if no verifier announces one: the longest stream that can be handed over."""
AGAIN_SECONDS = 60.0
"""Seconds before a failed tokenizer lookup is retried, since the model hub may have been unreachable."""
MAX_IDLE_TOKENIZERS = 8
"""Maximum number of tokenizers that stay loaded for targets that no verifier announces."""

DEFAULT_MODEL_TTL_S = 2.0
"""Seconds that a client caches the name of the cluster's default model."""
RETRY_AFTER_S = 5
"""Retry-after hint in seconds, for a target that may be restarting."""
PLACEHOLDER_NAMES = ("", "google/gemini-2.5-flash")
"""What llama.vim and llama.vscode send as the model when their user has named none."""


@dataclass(frozen=True, slots=True)
class Target:
    """A model that can serve requests."""

    name: str
    vocabulary: Vocabulary
    max_context: int
    offered: bool
    """Whether a connected verifier announces it. If not, a leader may still know such a verifier."""
    engine: str | None = None
    """The grammar engine that most of its verifiers have (clause S-PAR-3); None if none is known."""


def engine_of(offers: Iterable[ModelOffer], name: str) -> str | None:
    """Return the most common engine for schemas and regexes among a target's verifiers, or None if none has one."""
    found = Counter(engine for offer in offers if offer.name == name for engine in (offer.grammars or "").splitlines())
    del found[TableEngine.name]
    return max(sorted(found), key=lambda engine: found[engine], default=None)


def announced_targets(node: Node) -> Iterator[ModelOffer]:
    """Yield the offers of this node's verifier and of every linked one."""
    for peer in [node.hello, *(link.peer for link in node.links_to(Role.VERIFIER))]:
        yield from (offer for offer in (peer.models if peer else ()) if offer.role == Role.VERIFIER)


class Catalogue:
    """The targets that connected verifiers announce, plus those configured locally. Tokenizers are cached."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._configured: dict[str, Vocabulary] = {}
        """Tokenizers of the locally configured models, by name."""
        self._known: dict[tuple[str, bytes], Vocabulary] = {}
        """Tokenizers by name and digest, because models with one vocabulary may have different chat templates."""
        self._missing: dict[tuple[str, bytes], tuple[str, float]] = {}
        """Failed lookups: the error, and the earliest time to retry."""
        self._files: bytes | None = None
        """Digest of the cluster's model when this node last had it loaded."""
        self._lookup_lock = trio.Lock()
        self._seen: dict[str, None] = {}
        """Names of targets that are announced, or were recently."""
        self._default: tuple[str | None, float] = (None, -math.inf)
        """The cluster's default model as other machines reported it, and when that entry expires."""

    async def name(self, models: Iterable[str]) -> None:
        """Load the tokenizers of local models, given as names or paths that ``locate`` accepts.

        Raises ModelError, BackendError, UsageError.
        """
        for model in models:
            vocabulary = await trio.to_thread.run_sync(Vocabulary, model)
            self._configured[vocabulary.name] = vocabulary

    def offers(self) -> dict[str, ModelOffer]:
        """Return the announced targets by name. If several share a name, the one with the longest context wins.

        A leader assigns each session to a verifier whose context is long enough for it.
        """
        found: dict[str, ModelOffer] = {}
        for offer in announced_targets(self._node):
            other = found.get(offer.name)
            found[offer.name] = offer if other is None or offer.max_context > other.max_context else other
        self._seen.update(dict.fromkeys(found))
        announced = set(map(_key, announced_targets(self._node)))
        forget_departed(self._seen, found)
        forget_departed(self._missing, announced)
        forget_departed(self._known, announced, MAX_IDLE_TOKENIZERS)
        return found

    async def watch(self) -> None:
        """Record announced targets until cancelled, so that a restarting one counts as unavailable, not unknown."""
        while True:
            self.offers()
            await self._node.peers.wait_for_change()

    def _absent(self, name: str | None, known: str) -> RequestError:
        """Return the error for a target that is not served. ``known`` lists the available targets."""
        if not known:
            return RequestError("No verifier is connected now.", code="model_unavailable", retry=RETRY_AFTER_S)
        if name and match_model_name(name, self._seen):
            text = f"The model {name!r} is not available right now. Available models: {known}."
            return RequestError(text, param="model", code="model_unavailable", retry=RETRY_AFTER_S)
        what = f"The model {name!r} is not served here" if name else "`model` is missing"
        return RequestError(f"{what}. Available models: {known}.", param="model", code="model_not_found")

    async def all(self) -> list[Target]:
        """Return every target that can be requested by name."""
        self._forget_replaced()
        offers = self.offers()
        targets = []
        for offer in offers.values():
            if vocabulary := await self._vocabulary(offer):
                engine = engine_of(announced_targets(self._node), offer.name)
                targets.append(Target(offer.name, vocabulary, offer.max_context, True, engine))
        served = {target.vocabulary.digest for target in targets}
        own = None if self._node.upkeep is None else await cluster_model(self._node)  # only under `dsdp up`
        for name, vocabulary in self._configured.items():
            if vocabulary.digest not in served and own in (None, name):
                targets.append(Target(name, vocabulary, UNKNOWN_CONTEXT, False))
        return targets

    def _forget_replaced(self) -> None:
        """Evict the tokenizer if the model's files changed, since it or the template may differ (clause PL-5)."""
        report = self._node.placement
        if report and report.holds and report.ready and (desired := report.desired) and desired.weights != self._files:
            self._files = desired.weights
            self._configured.pop(desired.name, None)
            self._known = {key: each for key, each in self._known.items() if key[0] != desired.name}

    async def loadable(self) -> list[str]:
        """Return the models that are not served now, but that some machine would load for a request made here."""
        names = [name for name in await loadable(self._node) if not lacks_tokenizer(self._node, name)]
        offers = self.offers()
        return [name for name in names if offered_spelling(name, offers) not in offers]

    def chosen(self) -> str | None:
        """Return the locally configured model that is being served, or None unless there is exactly one."""
        offers = self.offers()
        found = {served for name in self._configured if (served := match_model_name(name, offers))}
        return found.pop() if len(found) == 1 else None

    async def served_name(self, name: str | None) -> str | None:
        """Return the served name for any spelling or listed path of a model, or else ``name``. Raises RequestError.

        Ollama's default tag is dropped unless it is part of the name, since its clients send it to every API.
        """
        if name and (untagged := name.removesuffix(":latest")) != name:
            known = [*self.offers(), *self._seen, *await self.loadable()]
            if name not in known and match_model_name(untagged, known):
                name = untagged
        try:
            name = await trio.to_thread.run_sync(alias, name) if name and os.path.isabs(name) else name
        except ModelError as error:
            raise RequestError(f"{error}.", param="model", code="model_not_found") from error
        return name and await full_name(self._node, name, self.offers())

    async def find(self, name: str | None, *, load: bool = True) -> Target:
        """Return the named target; for None, the cluster's default or only one. Raises :class:`RequestError`.

        :param load: if a ``dsdp up`` machine has the model on disk, wait until it has loaded it.
        """
        if load and name and name not in PLACEHOLDER_NAMES:
            await self._wait_until_known(name)
        name = None if name in PLACEHOLDER_NAMES else await self.served_name(name)
        wanted = name or await self.served_name(await self._cluster_model())
        if wanted is not None and wanted not in not_draining(self._node, self.offers()) and load:
            await load_on_demand(self._node, wanted, self.offers)
        name = wanted  # No other model may answer for the default, even if it is the only one that is served.
        targets = {target.name: target for target in await self.all()}
        if name and name not in targets and name not in await self.loadable():
            name = match_model_name(name, targets) or name
        if name is None and len(targets) == 1:
            return next(iter(targets.values()))
        if name in targets:
            return targets[name]
        offers = self.offers()
        if name is None and not targets:
            name = next(iter(offers), None)
        if name in offers:
            why, _ = self._missing.get(_key(offers[name]), ("give the path to its files with --model", 0.0))
            text = f"{name!r} is served, but this node has no tokenizer for it: {why}. {tokenizer_advice(name)}"
            raise RequestError(text, code="no_tokenizer")
        if name and self._node.config.host is None and (named := match_model_name(name, self._configured)):
            # A client-only node cannot see a leader's verifiers. The leader rejects a name that none of them serves.
            return Target(named, self._configured[named], UNKNOWN_CONTEXT, True)
        if default := await self._cluster_model():  # It is unavailable, not unknown, even if it was never announced.
            self._seen[default] = None
        available = dict.fromkeys([*(targets or offers), *await self.loadable()]) if targets or offers else {}
        raise self._absent(name or default, ", ".join(map(repr, available)))

    async def _wait_until_known(self, name: str) -> None:
        """Give a node that has just started time to link and to scan its disk. Clients do not retry a 404."""
        while self._node.is_starting():
            if await self.served_name(name) in (*self.offers(), *await loadable(self._node)):
                return
            await trio.sleep(POLL_INTERVAL_S)

    async def _cluster_model(self) -> str | None:
        if self._node.upkeep is not None or trio.current_time() > self._default[1]:
            name = await cluster_model(self._node)
            if name is None:
                require_leader_report(self._node)
            self._default = name, trio.current_time() + DEFAULT_MODEL_TTL_S
        return self._default[0]

    async def _vocabulary(self, offer: ModelOffer) -> Vocabulary | None:
        """Return an offer's tokenizer, preferring locally configured files to a lookup by name.

        Another model with the same vocabulary may have a different chat template and stop tokens. It substitutes only
        if it was configured for no other purpose, which is never the case under ``dsdp up``.
        """
        key, offered = _key(offer), self.offers()
        for name, vocabulary in self._configured.items():
            same = name.removesuffix(Q4) == offer.name.removesuffix(Q4)
            spare = name not in offered and self._node.upkeep is None
            if vocabulary.digest == offer.vocabulary_digest and (same or spare):
                return vocabulary
        if key not in self._known:
            async with self._lookup_lock:
                await self._look_up(offer)
        return self._known.get(key)

    async def _look_up(self, offer: ModelOffer) -> None:
        key = _key(offer)
        _, until = self._missing.get(key, ("", 0.0))
        if key in self._known or trio.current_time() < until:
            return  # Another task may have done the lookup while this one waited for the lock.
        try:
            read = partial(Vocabulary, offer.name, served=offer.vocabulary_digest)
            with download_from_peers(self._node):
                self._known[key] = await trio.to_thread.run_sync(read)
        except (ModelError, BackendError, UsageError) as error:
            self._missing[key] = (str(error), trio.current_time() + AGAIN_SECONDS)


def _key(offer: ModelOffer) -> tuple[str, bytes]:
    return offer.name, offer.vocabulary_digest
