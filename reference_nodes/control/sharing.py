"""Decide which models a ``dsdp up`` node shares, and which peers it downloads from (spec/weights.md).

The user's own files are shared only with consent, which is recorded separately for targets and draft models: a draft
model also goes to drafters and guests.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import trio

from dsdpmodels import embedding
from dsdpmodels._download import is_from_peers
from dsdpmodels._head_selection import shared_head
from dsdpmodels._vision import shared_encoder
from dsdpmodels.base import ModelError
from dsdpmodels.compute import Compute
from dsdpmodels.files._companion_names import HEAD, without_companion
from dsdpmodels.files._digest_cache import note, read_record
from dsdpmodels.files._modelfile import shared_modelfile
from dsdpmodels.files._peers import Source, shared_files
from dsdpmodels.files._store import resolve
from dsdpmodels.files.models_store import Q4, locate_some, meant
from dsdpmodels.files.ollama_models import PREFIX
from dsdproto.registry import Feature, Role
from dsdproto.wire.messages import ManifestRequest
from reference_nodes.addresses import peer_address
from reference_nodes.control.local_models import MODEL_ERRORS
from reference_nodes.control.saved_state import SavedState, load_state
from reference_nodes.control.settings import UpSettings
from reference_nodes.control.state import NodeState
from reference_nodes.display.progress import say
from reference_nodes.network.known_addresses import local_addresses_and_interfaces, texts
from reference_nodes.network.weights.client import Address, find_sources
from reference_nodes.network.weights.server import SharedModel
from reference_nodes.running import Node
from reference_nodes.trust import NodeIdentity, TrustError, read_identity

CONSENT_FILE = "shared-models.json"
TARGET = "model"
DRAFT = "draft_model"
"""The two uses that need consent. Each is a key in the consent file, and the name of a command-line option."""


def is_private(location: str) -> bool:
    """Return whether a model is the user's or Ollama's, on this machine or another. Raises :data:`MODEL_ERRORS`."""
    manifest = resolve(location.removesuffix(Q4))
    return bool(manifest and manifest.external) or is_from_peers(location)


def has_consent(directory: Path, use: str, location: str) -> bool:
    """Return whether the owner of an identity directory shares a private model as :data:`TARGET` or :data:`DRAFT`."""
    return location.removesuffix(Q4) in texts(read_record(directory / CONSENT_FILE).get(use))


def may_share(directory: Path, settings: UpSettings, use: str, location: str) -> bool:
    """Return whether peers may download a model while it is served. Raises :data:`MODEL_ERRORS`."""
    if settings.share_weights == "off":
        return False
    implied = use == TARGET and (settings.share_weights == "on" or is_from_peers(location))
    return implied or not is_private(location) or has_consent(directory, use, location)


def consent_given(settings: UpSettings, saved: SavedState) -> dict[str, str]:
    """Return the private models that a command agrees to share, by use.

    Naming a model is consent, unless it was already configured: a service repeats its command line after an upgrade.
    """
    # Collect every model that earlier starts were given or assigned.
    known = [*(saved.asked or {}).values(), *saved.sources.values(), saved.typed_model]
    known += [saved.part.model, saved.part.draft_model] if saved.part else []
    # A saved path may be relative.
    names = {Path(each.removesuffix(Q4)).name for each in known if each}
    given = {}
    for use, model in ((TARGET, settings.model), (DRAFT, settings.draft_model)):
        location = (model or "").removesuffix(Q4)
        # Only an option on this command line counts, not a saved one.
        is_new = use in settings.typed and not settings.recovering and Path(location).name not in names
        agreed = is_new if settings.share_weights == "auto" else settings.share_weights == "on"
        if agreed and (Path(location).is_absolute() or location.startswith(PREFIX)):
            given[use] = location
    return given


def save_consent(directory: Path, settings: UpSettings, saved: SavedState) -> None:
    """Record :func:`consent_given`. ``--share-weights off`` withdraws all consent."""
    path = directory / CONSENT_FILE
    try:
        if settings.share_weights == "off" and path.exists():
            path.unlink()
        for use, location in consent_given(settings, saved).items():
            if not has_consent(directory, use, location):
                consent = read_record(path)
                note(path, consent | {use: [*texts(consent.get(use)), location]})
                who = "the cluster's machines" + (" and guests" if use == DRAFT else "")
                say(f"note: {who} may download {location}; `--share-weights off` prevents that")
    except OSError as error:
        say(f"warning: cannot record which models are shared in {path}: {error.strerror}")


class Sharing:
    """Connects a node's model store to its cluster. ``peers`` are the ``--peer`` values."""

    def __init__(self, directory: Path, peers: Sequence[str]) -> None:
        self._directory = directory
        self._peers = peers
        self._node: Node | None = None

    def attach(self, node: Node, state: NodeState) -> None:
        """Start sharing the models of an open node."""
        self._node = node
        if state.settings.share_weights != "off":
            node.weights.lookup = lambda name: self._lookup(state, name)
            node.weights.is_busy = lambda: (
                node.has_active_sessions() or (node.upkeep is not None and not state.is_cluster_idle())
            )

    def find_sources(self, request: ManifestRequest) -> list[Source]:
        """Return the peers that share a model. Blocks, so it finds none on the thread of an event loop."""
        try:
            identity = read_identity(self._directory)
        except (TrustError, OSError):  # The machine has not joined yet.
            return []
        if trio.lowlevel.in_trio_run():
            return []
        names = dict(self._node.peers.names) if self._node else {}
        return find_sources(identity, self._addresses(identity), request, names)

    def _addresses(self, identity: NodeIdentity) -> list[Address]:
        """Return the addresses of the linked peers, or the stored ones while there are no links."""
        links = list(self._node.peers.links.values()) if self._node else []
        known = (
            []
            if links
            else [*self._peers, *load_state(self._directory).peers, *local_addresses_and_interfaces(identity)[0]]
        )
        for link in links:
            if Feature.WEIGHTS in link.features:
                known += [*link.listens, link.address] if link.dialer else link.listens
        return list(filter(None, map(peer_address, known)))

    def _require_consent(self, state: NodeState, use: str, location: str) -> None:
        if not may_share(self._directory, state.settings, use, location):
            raise ModelError(f"another machine asked for {location}; to allow that, restart with `--share-weights on`")

    def _lookup(self, state: NodeState, name: str) -> SharedModel | None:
        """Return the served model that a peer names (clause WT-2). Raises ModelError if consent is missing."""
        if name in state.embedding_models and name in state.wanted_models:
            model = embedding.find_model(name, embedding.stored_models())
            self._require_consent(state, TARGET, name)
            return SharedModel(name, embedding.shared_files(model), is_target=True) if model else None
        # A later entry wins, so a target that also drafts counts as a target.
        served = [(each.source.name, each.source.location, DRAFT) for each in state.models_for(Role.DRAFTER)]
        served += [
            (each.source.name, each.source.location, TARGET) for each in state.models_for(Role.VERIFIER, Role.STAGE)
        ]
        variants = [name for name, model in state.variants.items() if model in state.wanted_models]
        for wanted in (*variants, *state.wanted_models):
            if location := state.saved.sources.get(wanted) or state.disk.get(wanted):
                served.append((wanted, location, TARGET))
        by_name = {model.removesuffix(Q4): (location.removesuffix(Q4), use) for model, location, use in served}
        if (found := meant(without_companion(name), by_name)) is None:
            return None
        location, use = by_name[found]
        try:
            files = locate_some(location)
        except MODEL_ERRORS:  # It has not been downloaded yet.
            return None
        self._require_consent(state, use, location)
        is_target = use == TARGET or found in [each.removesuffix(Q4) for each in state.wanted_models]
        if files.path is None:
            return None
        if name != without_companion(name):
            # Consent for the model does not cover a head from elsewhere on the disk.
            compute = state.settings.compute if state.settings.share_weights == "on" else Compute()
            companion = shared_head(files, compute) if name.endswith(HEAD.suffix) else shared_encoder(files)
            return SharedModel(name, companion, is_target=True) if companion and use == TARGET else None
        modelfile = shared_modelfile(found, files.path) if is_target else {}
        return SharedModel(found, shared_files(files.path, files.gguf) | modelfile, is_target)
