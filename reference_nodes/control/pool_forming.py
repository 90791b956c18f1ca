"""Form a pool without taking a working model away (clauses PL-17 and PL-18). No I/O.

Before it unloads anything, each member downloads and checks its layers. A pool is formed once its verifier's trial pass
has succeeded. Whoever sees a step fail reports the machine at fault, so that all members plan without it for a while.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from dsdpmodels.base import ModelError
from dsdproto.policy._layer_split import usable_slots
from dsdproto.registry import Role
from dsdproto.roles.stage import format_layers
from reference_nodes.cluster.placement import AGREE, Machine, Span, copies, plan
from reference_nodes.cluster.placement.machines import LayerFailure, PooledSpan, pool_chain
from reference_nodes.cluster.placement.pool_costs import Layout, has_memory, pool_fit
from reference_nodes.cluster.view import brief_id, id_text
from reference_nodes.control.events import CheckLayers, Fetch, Steps
from reference_nodes.control.model_placement import ModelPlacement
from reference_nodes.control.state import NodeState

TRIAL_TIMEOUT_S = 120.0
"""Seconds in which a pool must answer once its layers are loaded. A first pass may have to compile GPU kernels."""
MAX_UNSUPPORTED_RANGES = 8
"""Ranges that a machine rules out one by one. After that it backs off, as from any other failure."""


def prepare(state: NodeState, placement: ModelPlacement, span: Span) -> Steps[bool]:
    """Download a pool's layers, and check that they can be loaded. Return False if they cannot."""
    name = placement.name
    try:
        yield Fetch(state.location(name), span, name)
        fit, unsupported = yield CheckLayers(state.location(name), span)
    except ModelError as error:
        fail(state, placement, state.me, span, str(error))
        return False
    own = placement.capacity and placement.capacity.pool
    if unsupported:
        num_tried = sum(each.is_unsupported for each in placement.pool_failures.active)
        fail(state, placement, state.me, span, unsupported, is_unsupported=num_tried < MAX_UNSUPPORTED_RANGES)
    elif fit and own and placement.capacity and not has_memory(fit, span, fit.layers):
        # Other programs have taken memory since the last probe. A smaller share may still fit.
        state.notify(f"note: this machine no longer has the memory for {format_layers(*span)} of {name}")
        smaller = replace(fit, cuts=own.cuts, min_layers=own.min_layers, forced=own.forced)
        placement.capacity = replace(placement.capacity, pool=smaller)
        _withdraw(state, placement, span)
    else:
        placement.prepared_span = span
        return True
    return False


def fail(
    state: NodeState, placement: ModelPlacement, node: str, span: Span, reason: str, *, is_unsupported: bool = False
) -> None:
    """Report that a machine cannot run these layers of a pool."""
    placement.pool_failures.add(LayerFailure(node, span, reason, is_unsupported), state.now)
    machine = "this machine" if node == state.me else brief_id(node)
    state.notify(f"note: {machine} cannot run {format_layers(*span)} of {placement.name} in a pool: {reason}")
    if node == state.me:
        _withdraw(state, placement, span)


def _withdraw(state: NodeState, placement: ModelPlacement, span: Span) -> None:
    """Give up loading these layers. If they are loaded already, placement replaces them."""
    placement.prepared_span = None
    if placement.assigned_span == span:
        placement.assigned_span = state.loaded_span(placement)


def supervise(state: NodeState, placement: ModelPlacement) -> None:
    """Record the failures of a pool that is forming or running, and end backoffs. Call it in each reconciliation."""
    machines, layers = state.machines(placement)
    if placement.pool_failures.active:
        placement.pool_failures.expire(state.reached, has_fallback=_has_fallback(machines, layers))
    by_id = {each.id: each for each in machines}
    spans = {x.id: x.holds for x in sorted(machines, key=_preference) if isinstance(x.holds, PooledSpan)}
    chain = {name: spans[name] for name in pool_chain(spans, layers)}
    _note_lost_members(state, placement, by_id, layers)
    is_loaded = bool(chain) and all(by_id[name].ready for name in chain)
    verifier = next(reversed(chain), None)
    has_answered = is_loaded and by_id[verifier or ""].is_complete
    if has_answered or state.me not in spans:
        placement.formed_pool = chain if has_answered else {}
    placement.forming_pool = chain if state.me in chain and chain != placement.formed_pool else {}

    is_verifier = is_loaded and verifier == state.me
    if is_verifier and has_answered:
        placement.pool_failures.clear(lambda failure: chain.get(failure.node) == failure.layers)
    # Two verifiers may briefly want the same stages, and the one that has them is no fault.
    is_stalled = is_verifier and not any(each.is_complete for each in machines) and not _is_broken(chain, by_id)
    _check_trial(state, placement, chain if is_stalled else {}, by_id)
    _check_context(state, placement, by_id, layers)


def _preference(machine: Machine) -> tuple[bool, bool, bool]:
    return not machine.is_complete, machine.is_broken, not machine.ready


def _is_broken(chain: Layout, machines: dict[str, Machine]) -> bool:
    return any(machines[name].is_broken for name in chain)


def _has_fallback(machines: Sequence[Machine], layers: int) -> bool:
    return copies([share.layers for share in plan(machines, layers).values()], layers) > 0


def _note_lost_members(state: NodeState, placement: ModelPlacement, machines: dict[str, Machine], layers: int) -> None:
    """Blame a member that stops before the pool has answered. It may abort again after each restart."""
    for name, span in placement.forming_pool.items():
        if name not in machines and _has_fallback([*machines.values()], layers):
            fail(state, placement, name, span, "it stopped before the pool had answered")


def _check_trial(state: NodeState, placement: ModelPlacement, chain: Layout, machines: dict[str, Machine]) -> None:
    """Blame a machine if this verifier's pool does not answer. ``chain`` is empty unless it should answer now."""
    seen = state.snapshot
    offered = set(zip(seen.head.others[::2], seen.head.others[1::2])) if seen.head else set()
    unusable = [name for name, span in chain.items() if name != state.me and tuple(span) not in offered]
    # A verifier that has answered before is restarted instead, and may then accept a stage with less memory.
    is_mismatch = state.lasted(f"mismatch {placement.name}", unusable and not machines[state.me].context, AGREE)
    is_overdue = state.lasted(f"trial {placement.name}", chain, TRIAL_TIMEOUT_S)
    if chain and seen.pool_fault:
        node, reason = seen.pool_fault.node, seen.pool_fault.reason
        name = state.me if node is None else id_text(node)
    elif is_mismatch:
        name, reason = unusable[0], "its model files, llama.cpp build or session limit differ from the verifier's"
    elif is_overdue:
        name = state.me if seen.awaited_stage is None else id_text(seen.awaited_stage)
        reason = f"it did not finish a trial pass within {TRIAL_TIMEOUT_S:.0f} s"
    else:
        return
    culprit = machines.get(name)
    # Placement cannot replace the layers that an operator has assigned.
    if culprit and isinstance(culprit.holds, PooledSpan) and not culprit.fixed and not culprit.is_broken:
        fail(state, placement, name, culprit.holds, reason)


def _check_context(state: NodeState, placement: ModelPlacement, machines: dict[str, Machine], layers: int) -> None:
    """Before this machine gives up the whole model, blame a stage that would shorten the context."""
    me = machines[state.me]
    if me.holds != (0, layers) or not isinstance(placement.controller.wanted, PooledSpan):
        return
    if any(fit.forced for each in machines.values() if (fit := pool_fit(each, layers))):
        return
    for peer in state.snapshot.peers:
        stage = machines.get(id_text(peer.hello.node_id))
        if stage is None or not isinstance(stage.holds, PooledSpan) or stage.is_broken or not stage.ready:
            continue
        for offer in (x for x in peer.hello.models if x.role == Role.STAGE and x.name == placement.name):
            limit = min(offer.max_context, usable_slots(offer.slots) if offer.slots else offer.max_context)
            if limit < me.context:
                reason = f"it would shorten the context from {me.context:,} to {limit:,} tokens"
                fail(state, placement, stage.id, stage.holds, f"{reason}. `--pool always` accepts that")
