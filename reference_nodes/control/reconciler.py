"""The state machine of ``dsdp up``: events in, actions out. It does no I/O, so the simulator runs it too.

Machines agree on one desired model. On each, a placement controller decides which of its layers the machine should
hold, given its memory capacity. A large model may be split into a pipeline of machines. Longer operations run as
jobs: generators that yield I/O requests, and are resumed with their results.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf
from typing import Any

from dsdpmodels.base import ModelError
from dsdproto.registry import MAX_NEIGHBOURS, Role
from dsdproto.wire.messages import ModelOffer
from reference_nodes.cluster.placement import GRACE, SETTLE, ModelCapacity, Reason, answers, plan, preferred
from reference_nodes.cluster.placement.machines import PooledSpan, verifies
from reference_nodes.cluster.placement.pool_costs import pool_candidates
from reference_nodes.cluster.view import ALL, after_leaving, offered_context
from reference_nodes.control import drafting, model_changes, pool_forming, startup, status, targets
from reference_nodes.control import events as e
from reference_nodes.control.assignment import RoleAssignment
from reference_nodes.control.events import Steps
from reference_nodes.control.saved_state import SavedState
from reference_nodes.control.settings import UpSettings
from reference_nodes.control.state import NodeState

ROLE_LINGER_S = 3.0
"""Seconds that a node keeps a role without a model. It may be about to load one."""
MEMORY_RECHECK_S = 10.0
"""Seconds between memory probes while the model is unavailable, since other programs may have exited."""
COMPARE_INTERVAL_S = 30.0
"""Seconds between checks for a faster draft model."""


@dataclass(slots=True)
class _Job:
    steps: Steps[Any]
    valid: Callable[[], bool]
    """once this is false, the job is cancelled"""
    request: e.Request | None = None


class Reconciler:
    """Keeps one node's models and roles in line with what its cluster needs.

    :param me: the node's ID as text.

    After every event, the actual state is compared with the desired state. A difference starts a job in a slot:
    ``models`` changes what is loaded, ``fetch``, ``prepare`` and ``drafter`` download, ``probe`` checks free memory,
    and ``link`` measures the network.
    """

    def __init__(self, me: str, settings: UpSettings, saved: SavedState) -> None:
        self.state = NodeState(me, settings, saved)
        self._jobs: dict[str, _Job] = {}
        self.observed: e.Observed | None = None
        self._requested: e.ModelRequested | None = None
        self._published: e.Publish | None = None
        self._fetched: object = None
        """the value of :meth:`_goal` for which the layers have been downloaded"""
        self._tried_sources: set[str] | None = None
        """after a failed download: the peers that have had the model ever since it began"""
        self._probed_holders: object = None
        self._probed_for_pool = False
        """whether a peer wanted a pool when this machine last probed its memory"""
        self._reason: Reason | None = None
        self._probed = self._draft_failed = -inf

    @property
    def deadline(self) -> float:
        """When to send a Tick, unless another event comes first."""
        return self.state.deadline

    @property
    def settled(self) -> bool:
        """Whether no work remains other than recurring measurements."""
        is_backing_off = self.state.failures or any(not x.is_unsupported for x in self.state.pool_failures.active)
        return not (
            self._jobs or self.state.since.keys() - {"compare"} or is_backing_off or self.state.placement.due < inf
        )

    def handle(self, event: e.Event, now: float) -> list[e.Action]:
        """Return the actions that follow from an event. Raises a request's error if that prevents startup."""
        state = self.state
        state.now, state.deadline, state.actions = now, inf, []
        match event:
            case e.Start(unix_time):
                self._start("models", self._prepare(unix_time))
            case e.OpenFailed(cause):
                startup.open_without_models(state, cause)
            case e.Observed():
                self._observe(event)
            case e.DiskScanned(models, private):
                # If the model's location on disk has changed, probe again what this machine could hold.
                moved = models.get(state.model or "") != state.disk.get(state.model or "")
                if moved and (state.capacity == ModelCapacity() or (state.capacity and state.assigned_span is None)):
                    self._probed, state.capacity = -inf, None
                state.disk = models
                state.private = private
            case e.ModelRequested():
                model_changes.request(state, event)
            case e.Done(request, result, error):
                for slot in [slot for slot, job in self._jobs.items() if job.request is request]:
                    self._step(slot, result, error)
        while self.observed is not None and self._reconcile():
            pass
        return state.actions

    def _prepare(self, unix_time: float) -> Steps[None]:
        self._requested = yield from startup.start(self.state, unix_time)

    def _observe(self, seen: e.Observed) -> None:
        state, before, self.observed = self.state, self.observed, seen
        used = [*(before.active if before else ()), *seen.active, *(model.source.name for model in seen.initial)]
        state.last_used |= dict.fromkeys(used, state.now)
        state.snapshot = replace(seen, peers=tuple(map(after_leaving, seen.peers)))
        if before is None:
            state.models = list(seen.initial)
            state.reset()
            state.placement.lost = state.now  # It cannot know yet which machines are about to connect.
            if self._requested is not None:
                model_changes.request(state, self._requested)

    # ------------------------------------------------------------ jobs

    def _start(self, slot: str, steps: Steps[Any], valid: Callable[[], bool] = lambda: True) -> None:
        self._jobs[slot] = _Job(steps, valid)
        self._step(slot)

    def _step(self, slot: str, result: object = None, error: Exception | None = None) -> None:
        job = self._jobs.pop(slot)
        try:
            job.request = job.steps.send(result) if error is None else job.steps.throw(error)
        except StopIteration:
            return
        self._jobs[slot] = job
        self.state.actions += [job.request] if job.request else []

    def _resume_jobs(self) -> None:
        for slot, job in list(self._jobs.items()):
            if not job.valid() and not isinstance(job.request, e.Switch):  # A Switch may already have happened.
                self._jobs.pop(slot).steps.close()
                self.state.actions += [e.Cancel(job.request)] if job.request else []
            elif job.request is None:
                self._step(slot)

    def _goal(self) -> object:
        """Return a value that changes with the desired model or this machine's layers, to detect outdated jobs."""
        return self.state.generation, self.state.assigned_span

    # ------------------------------------------------------------ reconciliation

    def _reconcile(self) -> bool:
        """Run one reconciliation pass. Return whether this machine's report changed, which calls for another."""
        state = self.state
        # If machines retried a pending model in turns, there would be no moment at which all of them have failed.
        pending = state.model if state.saved.register.revertible and state.failed_loads else None
        state.failures = {k: x for k, x in state.failures.items() if k == pending or not state.reached(x.retry_at)}
        self._retry_download()
        model_changes.reconcile(state)
        targets.update_keep_alive(state)
        self._update_speed()
        state.stored |= state.loaded_span() == ALL  # It may have downloaded the model since the last probe.
        retries = state.startup_error and state.saved.pinned and state.model not in state.failures
        if retries and state.location(state.model or "") == state.part.model:
            state.assigned_span = (
                state.assigned_span or state.part.span
            )  # The plan assigns no layers to a pinned machine.
        if state.settings.can_pool:
            pool_forming.supervise(state)
            self._measure_links()
        machines, layers = state.machines()
        if state.model is not None:
            awaited = state.model in state.wanted()
            runs_other = any(each != state.loaded_shard() for each in state.models_for(Role.VERIFIER, Role.STAGE))
            is_idle = state.is_cluster_idle()
            if change := state.placement.look(machines, layers, is_idle, state.now, awaited, runs_other):
                span = change.share.layers if change.share else None
                state.assigned_span, state.urgent, state.evicted = (
                    ALL if span == (0, layers) else span,
                    change.urgent,
                    False,
                )
            state.reached(state.placement.due)
            # The model may have become available during a long download, and then responses must not be interrupted.
            heads = [state.snapshot.head, *(peer.report.head for peer in state.snapshot.peers if peer.report)]
            whole = any(head and head.complete and head.model == state.model for head in heads)
            state.urgent = state.urgent and not (change is None and (whole or answers(machines, layers)))
        self._resume_jobs()
        generation, goal = state.generation, self._goal()
        if "probe" not in self._jobs and (probe := self._next_probe(answers(machines, layers))):
            self._start("probe", probe, lambda: state.generation == generation)
        if "fetch" not in self._jobs and state.assigned_span != state.loaded_span() and self._fetched != goal:
            self._start("fetch", self._fetch(), lambda: self._goal() == goal)
        self._prepare_pool()
        if "drafter" not in self._jobs and (missing := drafting.missing_drafter(state)):
            steps = drafting.retry_download(state, missing)
            self._start("drafter", steps, lambda: drafting.missing_drafter(state) == missing)
        self._change_models()
        order = [*preferred(each for each in machines if not each.fixed), *(each.id for each in machines if each.fixed)]
        if (publish := e.Publish(state.report(), () if state.saved.pinned else tuple(order))) == self._published:
            return False
        self._published = publish
        state.actions.append(publish)
        return True

    def _prepare_pool(self) -> None:
        """Download and check the layers that placement is about to assign, while the current ones keep running."""
        state, span, generation = self.state, self.state.placement.to_prepare, self.state.generation
        if state.prepared_span not in (span, state.assigned_span):
            state.prepared_span = None
        if span is not None and span != state.prepared_span and "prepare" not in self._jobs:
            steps = pool_forming.prepare(state, span)
            self._start("prepare", steps, lambda: (state.generation, state.placement.to_prepare) == (generation, span))

    def _fetch(self) -> Steps[None]:
        goal = self._goal()
        self._tried_sources = None
        sources = set(self._holders())
        self._fetched = goal if (yield from targets.fetch_assigned_layers(self.state)) else None
        self._tried_sources = sources if self._fetched is None else None

    def _retry_download(self) -> None:
        """End the backoff after a failed download when a machine that has the model appears or returns."""
        if self._tried_sources is None:
            return
        self._tried_sources &= self._holders().keys()
        if self._holders().keys() - self._tried_sources:
            self.state.failures.pop(self.state.model or "", None)
            self.state.pool_failures.clear(lambda failure: failure.node == self.state.me)
            self._tried_sources = None

    def _change_models(self) -> None:
        """Start the most important job in the slot ``models``, if that is free."""
        state, goal = self.state, self._goal()
        pending, free = state.assigned_span != state.loaded_span(), "models" not in self._jobs
        waiting = not free or (pending and not state.models_for(Role.VERIFIER))
        surplus = not waiting and state.roles_with() != set(state.snapshot.hello.roles)
        lingered = state.lasted("roles", surplus, ROLE_LINGER_S)
        stuck = state.lasted("stuck", free and self._lacks_stages(), GRACE)
        if not free:
            return
        name = targets.due_on_demand(state)
        if pending and self._needs_share() and self._fetched == goal and not (state.evicted and name):
            self._start(
                "models", targets.load_assigned_layers(state), lambda: self._goal() == goal and self._needs_share()
            )
        elif name:
            self._start("models", targets.load_on_demand(state, name), lambda: self._is_awaited(name))
        elif model := targets.unneeded(state, state.previous_model):
            self._start("models", self._switch(targets.retire(state, model)))
        elif stuck and (head := state.loaded_shard()):
            # A head keeps the context length that its first stages allowed, but later ones may have less memory.
            del state.since["stuck"]
            self._start("models", self._switch(_once(e.Switch((head,), head, force=True))))
        elif (
            (offer := drafting.target_needing_drafter(state))
            and (state.needs_drafter or state.is_cluster_idle())
            and state.reached(self._draft_failed + SETTLE)
        ):
            self._start("models", self._draft(offer), lambda: self._goal() == goal)
        elif lingered and state.is_cluster_idle():
            self._start("models", self._switch(_once(e.Switch(roles=state.roles_with()))))
        elif state.lasted("compare", self._may_compare(), COMPARE_INTERVAL_S) and not state.snapshot.busy:
            del state.since["compare"]
            self._start("models", drafting.upgrade_drafter(state), lambda: self._goal() == goal)
        elif not pending and not surplus:
            self._record_assignment()

    def _needs_share(self) -> bool:
        """Evicted layers are reloaded when a request needs them, or when the other models have been unloaded."""
        state = self.state
        return not state.evicted or self._is_awaited(state.model) or not state.models_for(Role.VERIFIER)

    def _is_awaited(self, name: str | None) -> bool:
        """A load that has started is finished and kept, because a client that has timed out will try again."""
        return name in self.state.wanted() or self.state.load_started

    def _switch(self, attempt: Steps[bool]) -> Steps[None]:
        if not (yield from attempt):
            yield from self.state.sleep(targets.RETRY_S)

    def _draft(self, offer: ModelOffer) -> Steps[None]:
        try:
            yield from drafting.draft_for(self.state, offer)
            self.state.draft_error = ""
        except ModelError as error:
            if not self.state.draft_error:
                self.state.notify(f"note: no drafts for {offer.name} from this machine: {error}")
            self.state.draft_error = str(error)
            self._draft_failed = self.state.now

    def _may_compare(self) -> bool:
        state = self.state
        drafters = [model.source.location for model in state.models_for(Role.DRAFTER)]
        return bool(state.saved.found and not state.needs_drafter and drafters == [state.draft_model])

    def _lacks_stages(self) -> bool:
        """Return whether this is a head that is incomplete although its stages are ready and serve no other head."""
        state, head = self.state, self.state.snapshot.head
        if head is None or head.complete or head.model != state.model:
            return False
        if head.last and (state.snapshot.pool_fault or not offered_context(state.snapshot.hello, state.model)):
            return False  # A restart would reset its backoff, or interrupt its trial.
        others = [peer.report.head for peer in state.snapshot.peers if peer.report and peer.report.head]
        (me, *machines), layers = state.machines()
        ready = answers([me, *(each for each in machines if each.holds and not verifies(each.holds, layers))], layers)
        return ready and not any(other.complete and other.model == head.model for other in others)

    # ------------------------------------------------------------ measuring

    def _next_probe(self, up: bool) -> Steps[None] | None:
        state = self.state
        if state.model is None:
            return None
        if state.capacity is None or (
            state.assigned_span is None and not up and state.reached(self._probed + MEMORY_RECHECK_S)
        ):
            return self._probe_memory(state.model)
        if (
            state.load_blocker
            and state.assigned_span is None
            and state.reached(self._probed + targets.LOAD_BACKOFF_S[1])
        ):
            return self._probe_memory(state.model)  # The hub may have been unreachable.
        if (
            state.capacity == ModelCapacity()
            and state.assigned_span is None
            and self._holders() != self._probed_holders
        ):
            return self._probe_memory(state.model)
        if state.capacity.pool is None and not self._probed_for_pool and self._is_pool_wanted():
            return self._probe_memory(state.model)
        return None

    def _is_pool_wanted(self) -> bool:
        """Return whether this machine could join a pool, and a peer has looked for cuts, because it wants one."""
        _, *peers = self.state.machines()[0] if self.state.settings.can_pool else [None]
        return any(each and each.room and each.room.pool and each.room.pool.cuts for each in peers)

    def _holders(self) -> dict[str, object]:
        """Return the peers that may share the desired model, each with the version that it has."""
        reports = self.state.peer_members()
        return {node: report.desired for node, report in reports.items() if report.holds and report.ready}

    def _probe_memory(self, name: str) -> Steps[None]:
        self._probed_holders, self._probed_for_pool = self._holders(), self._is_pool_wanted()
        state, desired = self.state, self.state.saved.wish
        capacity, layers, stored, unfit, self._probed = (
            ModelCapacity(state.assigned_span == ALL),
            1,
            state.assigned_span == ALL,
            "",
            state.now,
        )
        is_placed = (state.saved.keeps or not state.saved.pinned) and not state.settings.read_prompts
        known = name in state.saved.sources or name in state.disk
        if state.assigned_span != ALL and is_placed:
            try:
                probe = e.ProbeMemory(state.location(name), known, desired.weights if desired else "")
                capacity, layers, stored, weights = yield probe
                if capacity != ModelCapacity() and desired and desired.weights not in ("", weights):
                    raise ModelError(
                        "local model files differ from the cluster's; copy the cluster's here and pass them to --model"
                    )
            except ModelError as error:
                capacity, layers, stored, unfit = ModelCapacity(), 1, False, str(error)
                if unfit != state.load_blocker:
                    state.notify(f"note: this machine cannot serve {name}: {error}")
        if is_placed and not unfit and state.settings.can_pool:
            forced = state.settings.pool == "always"
            request = e.ProbePool(name, state.location(name), known, capacity.whole, self._probed_for_pool, forced)
            fit, state.pool_blocker = yield request
            capacity, layers = replace(capacity, pool=fit), fit.layers if fit and fit.cuts else layers
        state.capacity, state.layers, state.stored, state.load_blocker = capacity, layers, stored, unfit

    def _measure_links(self) -> None:
        """Measure one link at a time. Only a link's first measurement may compete with responses."""
        state = self.state
        machines, layers = state.machines()
        for peer in () if "link" in self._jobs else pool_candidates(machines[0], machines, layers)[:MAX_NEIGHBOURS]:
            connection = state.snapshot.connections.get(peer, 0)
            may_measure = peer not in machines[0].links or state.is_cluster_idle()
            if may_measure and state.reached(state.links.due(peer, connection)):
                self._start("link", self._measure_link(peer, connection))
                return

    def _measure_link(self, peer: str, connection: int) -> Steps[None]:
        if (sample := (yield e.MeasureLink(peer))) is None:
            yield from self.state.sleep(targets.RETRY_S)
        else:
            self.state.links.record(peer, connection, sample, self.state.now)

    def _update_speed(self) -> None:
        state = self.state
        if state.loaded_span() == ALL and (seconds := state.snapshot.forward_s.get(state.model or "")):
            state.speed.measured(seconds)
        (_, *peers), layers = state.machines()
        if times := [each.seconds for each in peers if each.seconds and each.ready and each.holds == (0, layers)]:
            state.speed.compare(min(times))

    # ------------------------------------------------------------ state for the next start

    def _record_assignment(self) -> None:
        """Save and announce the machine's role assignment once it is stable."""
        state, before, holds = self.state, self.state.part, self.state.assigned_span
        if state.serving_since is None or state.model is None:
            return
        due = drafting.target_needing_drafter(state)
        if (state.needs_drafter and due) or (holds is None and state.me in plan(*state.machines())):
            return
        state.draft_error = state.draft_error if due else ""
        blocked = state.model in state.failures or (state.saved.keeps and state.load_blocker)
        if state.startup_error and (due or blocked or state.capacity is None):
            return  # The saved assignment is still the one to restore.
        state.startup_error = ""
        # Models that were loaded on demand are not restored at the next start.
        share, drafts = state.loaded_shard(), state.models_for(Role.DRAFTER)
        roles = state.assign(*(each.role for each in (share, *drafts) if each))
        model = state.location(state.model) if holds is not None else state.draft_target if drafts else before.model
        layers = None if holds is None or holds == ALL else f"{holds[0]}:{holds[1]}"
        assignment = RoleAssignment(roles, model, state.draft_model if drafts else None, before.why, layers)
        assignment = replace(assignment, pooled=isinstance(holds, PooledSpan))
        # Keep the reason from the initial benchmark until the machines have measured their speed.
        known, self._reason = self._reason, state.measured_reason() or self._reason
        corrected = (
            self._reason != known and not state.saved.keeps and not due and status.role_reason(state) != before.why
        )
        if corrected or replace(assignment, draft_model=before.draft_model) != before:
            assignment = replace(assignment, why=status.role_reason(state))
            state.actions.append(e.Notify(assignment))
        weights = share.source.weights if share else state.saved.weights
        if (assignment, weights) != (before, state.saved.weights):
            state.save(replace(state.saved, part=assignment, weights=weights))


def _once(switch: e.Switch) -> Steps[bool]:
    return bool((yield switch))
