"""Jobs of the `dsdp up` control loop that keep a draft model loaded for the target model in use. No I/O.

Jobs are generators that yield I/O requests, such as `LoadDrafter`, and are resumed with their results.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import count

from dsdpmodels.base import ModelError
from dsdproto._durations import backoff
from dsdproto.registry import ModelState, Role
from dsdproto.wire.messages import ModelOffer
from reference_nodes.cluster.placement import Reason
from reference_nodes.cluster.placement.machines import PooledSpan
from reference_nodes.cluster.view import ALL
from reference_nodes.control.events import ChooseDrafter, CompareDrafters, EstimateSize, Fetch, LoadDrafter, Steps
from reference_nodes.control.state import NodeState
from reference_nodes.control.targets import fits, install

DOWNLOAD_BACKOFF_S = (30.0, 1800.0)
"""Initial and maximum seconds between attempts to download a draft model."""
FALLBACK_DRAFTER = "ngram"
"""Drafts for any model, and needs no memory for weights."""


def target_needing_drafter(state: NodeState) -> ModelOffer | None:
    """Return the target for which a draft model should be loaded now, if any."""
    offers, drafters = state.offers(trusted=True), state.models_for(Role.DRAFTER)
    # Unless a verifier is already running here, wait until the assigned layers of the target are loaded.
    if state.assigned_span != state.loaded_span() and not state.models_for(Role.VERIFIER):
        return None
    if not drafters or state.needs_drafter:
        return offers.get(state.model or "") if state.serving_since is not None and _may_draft(state) else None
    # Replace the loaded draft model only if a target has another vocabulary, and none that it suits is in use.
    matching = {name for name, offer in offers.items() if offer.vocabulary_digest == drafters[0].vocabulary}
    if len(matching) == len(offers) or not state.follows_cluster:
        return None
    models = [model for report in state.members().values() for model in report.models]
    active = {model.name for model in models if model.state == ModelState.ACTIVE} & offers.keys()
    idle = {model.name for model in models if model.state == ModelState.LOADED} - active
    if matching - idle:  # Nodes not run by `dsdp up` do not report whether their models are in use.
        return None
    # Switch to a target that is in use. Failing that, switch to the desired model if the drafter suits no target.
    return offers.get(min(active) if active else "" if matching else state.model or "")


def _may_draft(state: NodeState) -> bool:
    """Return whether this machine should draft for the desired model, given its roles and the layers it holds."""
    if state.pinned_roles is not None:
        return Role.DRAFTER in state.pinned_roles
    if isinstance(state.loaded_span(), PooledSpan):  # Drafts matter most where each pass crosses the network.
        return not state.models_for(Role.STAGE)
    if not state.machine().drafts or state.models_for(Role.STAGE):
        return False
    # A machine may draft if it has no layers of the target, already drafts, or founded the cluster.
    if state.assigned_span is None or state.models_for(Role.DRAFTER) or state.settings.first:
        return True
    # Any other drafts only once benchmarks show that it is a standby replica of the target.
    return state.measured_reason() is Reason.STANDS_BY


def draft_for(state: NodeState, offer: ModelOffer) -> Steps[None]:
    """Load a draft model. One is downloaded only for the desired model, never for a request. Raises ModelError."""
    is_desired, desired_model = offer.name == state.model, state.saved.wish
    previous_location = (
        state.draft_target if is_desired and not state.needs_drafter and not state.models_for(Role.DRAFTER) else None
    )
    chosen = state.settings.draft_model or (state.draft_model if is_desired and not state.needs_drafter else None)
    location, remote = state.saved.sources.get(offer.name) or previous_location, not state.models_for(Role.VERIFIER)
    target, name, results = yield ChooseDrafter(offer, location, chosen, is_desired, state.assigned_span, remote)
    name = yield from _load(state, name, target, FALLBACK_DRAFTER if state.settings.draft_model is None else None)
    state.notify(f"drafting for {offer.name} with {name}")
    # The cluster's desired model may have changed during the load.
    if is_desired and desired_model == state.saved.wish:
        state.draft_model, state.draft_target, state.needs_drafter = name, target, False
        # If candidates were compared, keep their speedups for later comparisons.
        state.saved = replace(state.saved, found=state.saved.found if chosen else results)


def _load(state: NodeState, name: str, target: str, fallback: str | None) -> Steps[str]:
    """Load and serve the draft model ``name``, or ``fallback`` if it does not fit. Return the name that was loaded."""
    size, capacity, free = yield EstimateSize(name)
    if not (fits(state, size, capacity, Role.DRAFTER) if state.assigned_span in (None, ALL) else size <= free):
        if fallback is None:
            raise ModelError(f"not enough memory for {name} next to the loaded models")
        name = fallback
    yield from install(state, (yield LoadDrafter(name, target)))
    return name


def missing_drafter(state: NodeState) -> str | None:
    """Return the draft model that this machine would use if its download had not failed."""
    results = state.saved.found
    return results.missing if results and state.settings.draft_model is None else None


def retry_download(state: NodeState, name: str) -> Steps[None]:
    """Download a :func:`missing_drafter` until that succeeds, and then have the draft model chosen again."""
    try:
        for failures in count(1):
            try:
                yield Fetch(name, ALL)
                break
            except ModelError as error:
                state.draft_download_error = str(error)
            yield from state.sleep(backoff(failures, *DOWNLOAD_BACKOFF_S))
    finally:
        state.draft_download_error = ""
    state.needs_drafter = True
    while state.needs_drafter and _may_draft(state):  # A restart before the new choice must make it too.
        yield None
    if state.saved.found is not None:
        state.save(replace(state.saved, found=replace(state.saved.found, missing=None)))


def upgrade_drafter(state: NodeState) -> Steps[None]:
    """Replace the draft model if the cost model expects another to be clearly faster. Update the saved speedups."""
    assert state.saved.found is not None and state.draft_model is not None
    desired_model = state.saved.wish
    results, better, message = yield CompareDrafters(state.saved.found, state.draft_model)
    try:
        if better is not None:
            state.draft_model = yield from _load(state, better, results.target, None)
            state.notify(message)
    except ModelError:
        results = results.noted(better, 0.0)  # It failed to load, so record a speedup of 0.
    if results != state.saved.found and desired_model == state.saved.wish:
        state.save(replace(state.saved, found=results))
