"""The Reconciler's jobs that load and unload targets. No I/O.

Jobs are generators that yield I/O requests, such as `Load` or `Switch`, and are resumed with their results. A machine
loads its assigned layers of the cluster's desired model. Other targets are loaded on demand, when a request names them.
"""

from __future__ import annotations

from math import inf

from dsdpmodels.base import ModelError
from dsdpmodels.files.scratch import size_text
from dsdproto._durations import backoff
from dsdproto.registry import ModelState, Role
from reference_nodes.cluster.placement import SETTLE
from reference_nodes.cluster.placement.machines import PooledSpan
from reference_nodes.cluster.view import ALL
from reference_nodes.control import pool_forming
from reference_nodes.control.events import Discard, EstimateSize, Fetch, Load, Model, Steps, Switch
from reference_nodes.control.state import NodeState
from reference_nodes.network.keep_alive import IDLE_UNLOAD_S

RETRY_S = 0.5
"""Seconds between attempts to unload or swap a model that is in use."""
MAX_TARGETS = 3
"""Maximum number of target models in memory at once."""
MULTI_MODEL_MEMORY_FRACTION = 0.75
"""The fraction of memory that several models may fill together. Their KV caches grow into the rest."""
EVICTION_DELAY_S = 5.0
"""Seconds after a model's last response before it may be evicted, since an agent's next request follows at once.
A load waits this long for an idle model, and then drains a busy one."""
DRAIN_NOTICE_S = 1.0
"""Seconds for clients to learn that a model is draining, and to open the sessions that they were preparing."""
EVICTION_TIMEOUT_S = 600.0
"""Seconds that a load waits for other models to free their memory, before it fails."""
LOAD_BACKOFF_S = (30.0, 300.0)
"""Initial and maximum seconds for which a machine leaves the desired model to other machines after a failed load."""
IN_MEMORY = (ModelState.LOADING, ModelState.LOADED, ModelState.ACTIVE)


def fetch_assigned_layers(state: NodeState) -> Steps[bool]:
    """Download the layers that the machine should hold, concurrently with other jobs. Return whether it succeeded."""
    if isinstance(state.assigned_span, PooledSpan):
        return (yield from pool_forming.prepare(state, state.assigned_span))
    try:
        if state.model is not None and state.assigned_span is not None:
            yield Fetch(state.location(state.model), state.assigned_span)
    except ModelError as error:
        _give_up(state, error)
        return False
    return True


def load_assigned_layers(state: NodeState) -> Steps[None]:
    """Replace what is loaded of the desired model with what the machine should hold."""
    name, span = state.model or "", state.assigned_span
    # A stage cannot tell whether a response is using it, so it waits until the whole cluster is idle.
    while state.models_for(Role.STAGE) and not state.urgent and not state.is_cluster_idle():
        yield None
    try:
        while (share := state.loaded_shard()) and not (yield from unload(state, share, force=state.urgent)):
            if isinstance(share.span, PooledSpan):  # A member is waiting to leave, so hold back new requests.
                state.draining = name
            yield from state.sleep(RETRY_S)
    finally:
        state.draining = None
    try:
        if span is not None:
            yield from _load(state, name, span, force=state.urgent)
            if state.model == name and state.loaded_span() is None and state.assigned_span == span:
                raise ModelError("cannot load the model: its files have changed since they were checked")
            state.failed_loads = 0
    except ModelError as error:
        if isinstance(span, PooledSpan):
            pool_forming.fail(state, state.me, span, str(error))
        else:
            _give_up(state, error)


def _give_up(state: NodeState, error: ModelError) -> None:
    state.failed_loads += 1
    state.fail(state.model or "", error, backoff(state.failed_loads, *LOAD_BACKOFF_S))
    state.assigned_span = state.loaded_span()


def due_on_demand(state: NodeState) -> str | None:
    """Return a model that a request waits for, and that this machine is the best one to load (clause PL-6).

    The least recently used model goes first, so that each gets a turn. An evicted desired model queues like the others.
    """
    waiting = (state.wanted() & {*state.disk, state.model}) - state.offers().keys()
    for name in sorted(waiting, key=lambda name: (state.last_used.get(name, -inf), name)):
        if name == state.model:
            if state.evicted and state.assigned_span is not None:
                return None
            continue
        candidates = []
        for node, report in state.members().items():
            states = {model.state for model in report.models if model.name == name}
            if states.intersection(IN_MEMORY):
                break
            if ModelState.STORED in states:  # All versions must agree on this order, or each waits for another.
                idle = not any(model.state in IN_MEMORY[1:] for model in report.models)
                candidates.append((idle, report.forward_us or inf, node))
        else:
            if candidates and min(candidates)[-1] == state.me:
                return name
    return None


def load_on_demand(state: NodeState, name: str) -> Steps[None]:
    state.loading = name
    try:
        yield from _load(state, name, ALL)
    except ModelError as error:
        state.fail(name, error, SETTLE)
    finally:
        state.loading = None


def _load(state: NodeState, name: str, span: tuple[int, int], *, force: bool = False) -> Steps[None]:
    location = state.location(name)
    size, capacity, _ = (yield EstimateSize(location)) if span == ALL else (inf, 0, 0)  # A split model fills memory.
    if capacity < size < inf and size:
        needed = size_text(int(size))
        raise ModelError(f"{location} needs {needed} of memory, and this machine has {size_text(capacity)}")
    end = state.now + EVICTION_TIMEOUT_S
    drain_at = state.now + EVICTION_DELAY_S
    while not fits(state, size, capacity, Role.VERIFIER):
        if state.reached(end):
            raise ModelError(f"no free memory for {location}: other models were busy for {EVICTION_TIMEOUT_S:.0f} s")
        victim = _next_victim(state)
        if victim is None or victim.role != Role.VERIFIER or _is_idle(state, victim):
            unloaded = victim is not None and (yield from unload(state, victim))
        else:
            unloaded = state.reached(drain_at) and (yield from _drain(state, victim, end))
        if victim is None or not unloaded:
            yield from state.sleep(RETRY_S)
        elif victim.source.name == state.model and state.assigned_span != state.loaded_span():
            state.evicted = name != state.model
    state.load_started = True
    try:
        yield from install(state, (yield Load(name, location, span)), force=force)
    finally:
        state.load_started = False


def _drain(state: NodeState, model: Model, deadline: float) -> Steps[bool]:
    """Hold back new requests for a target, and unload it when its responses end. Return False at ``deadline``."""
    state.draining = model.source.name
    try:
        yield from state.sleep(DRAIN_NOTICE_S)
        while not (yield from unload(state, model)):
            if state.reached(deadline):
                return False
            yield from state.sleep(RETRY_S)
        return True
    finally:
        state.draining = None


def retire(state: NodeState, model: Model) -> Steps[bool]:
    """Unload an :func:`unneeded` model. With a short keep-alive, another request may be about to use it."""
    if model.role == Role.VERIFIER and state.idle_timers.keep_alive_s.get(model.source.name, inf) < IDLE_UNLOAD_S:
        return _drain(state, model, state.now)
    return unload(state, model)


def update_keep_alive(state: NodeState) -> None:
    """Apply new keep-alive requests to the loaded targets (clause PL-12)."""
    loaded = [model.source.name for model in state.models_for(Role.VERIFIER) if model.source.name != state.model]
    state.idle_timers.track(loaded)
    state.idle_timers.apply(state.now, state.snapshot.peers, state.snapshot.keep_alive)


def install(state: NodeState, model: Model, *, force: bool = False) -> Steps[None]:
    """Serve a newly loaded model as soon as that interrupts no response.

    A draft model replaces the current draft model, and a target replaces any target of the same name.
    """
    drafts, name = model.role == Role.DRAFTER, model.source.name
    same_kind = state.models_for(Role.DRAFTER) if drafts else state.models_for(Role.VERIFIER, Role.STAGE)
    old = tuple(each for each in same_kind if drafts or each.source.name == name)
    try:
        while not (yield Switch(() if drafts else old, model, state.roles_with(model.role), force and not old)):
            yield from state.sleep(RETRY_S)
    except GeneratorExit:
        state.actions.append(Discard())
        raise
    state.models = [*(each for each in state.models if each not in old), model]
    state.last_used[name] = state.now


def unload(state: NodeState, model: Model, *, force: bool = False) -> Steps[bool]:
    """Unload a model unless a response is using it. Return whether it was unloaded."""
    if not (yield Switch((model,), force=force)):
        return False
    state.models.remove(model)
    state.notify(f"unloaded {model.source.name}")
    return True


def fits(state: NodeState, size: float, capacity: int, role: Role) -> bool:
    """Return whether a target or draft model of ``size`` bytes fits next to the loaded models."""
    targets = state.models_for(Role.VERIFIER, Role.STAGE)
    other_models, count = (state.models, len(targets) + 1) if role is Role.VERIFIER else (targets, len(targets))
    if not other_models or count > MAX_TARGETS:
        return not other_models
    if size and any(each.span != ALL for each in targets):
        return False
    return (
        not size
        or sum(each.size for each in other_models) + size
        <= (MULTI_MODEL_MEMORY_FRACTION if count > 1 else 1.0) * capacity
    )


def _next_victim(state: NodeState) -> Model | None:
    """Evict a stage first, then the least recently used target, and the draft model last."""
    if stages := state.models_for(Role.STAGE):
        return stages[0] if state.is_cluster_idle() else None
    if not (targets := state.models_for(Role.VERIFIER)):
        return state.models[0]
    return min(targets, key=lambda each: (each.source.name in state.snapshot.active, state.last_used[each.source.name]))


def _is_idle(state: NodeState, target: Model) -> bool:
    name = target.source.name
    return name not in state.snapshot.active and state.reached(state.last_used[name] + EVICTION_DELAY_S)


def unneeded(state: NodeState, previous: str | None) -> Model | None:
    """Return a target that should be unloaded. ``previous`` is the model that was desired before the current one."""
    since = state.serving_since
    for model in state.models_for(Role.VERIFIER, Role.STAGE):
        name = model.source.name
        if model == state.loaded_shard() or (
            name in (state.model, previous) and since is None and name in state.offers()
        ):
            continue
        if name == state.model or model.role == Role.STAGE:
            due = -inf if name == state.model or name not in state.offers() else inf
        elif name == previous and since is not None and state.last_used[name] <= since:
            due = since + SETTLE
        else:
            due = state.idle_timers.deadline(name)
        if name not in state.snapshot.active and state.reached(due):
            return model
    return None
