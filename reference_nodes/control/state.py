"""The placement state of one node, and values derived from it. No I/O. Times are in seconds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import ceil, inf
from typing import NamedTuple

from dsdproto._durations import wire_us
from dsdproto._private_models import public_targets
from dsdproto.registry import MAX_LAYERS, MAX_LOCAL_MODELS, MAX_REASON, ModelState, Role
from dsdproto.wire import messages as m
from reference_nodes.cluster.availability import Availability, Need, can_get_files, who_can_serve, without_downloads
from reference_nodes.cluster.model_register import UNKNOWN
from reference_nodes.cluster.peer import Peer
from reference_nodes.cluster.placement import (
    Machine,
    ModelCapacity,
    PlacementController,
    Reason,
    Span,
    Speed,
    answers,
    plan,
)
from reference_nodes.cluster.placement.machines import PooledSpan
from reference_nodes.cluster.placement.pool_costs import Layout
from reference_nodes.cluster.view import (
    ALL,
    failure_to_wire,
    id_bytes,
    id_text,
    is_complete_pool,
    links_from_wire,
    links_to_wire,
    machines_of,
    offered_context,
    to_wire,
)
from reference_nodes.control.assignment import RoleAssignment
from reference_nodes.control.events import Action, Model, Notify, Observed, Save, Steps
from reference_nodes.control.link_speeds import LinkSpeeds
from reference_nodes.control.pool_failures import PoolFailures
from reference_nodes.control.roles import assign_roles
from reference_nodes.control.saved_state import SavedState
from reference_nodes.control.settings import UpSettings
from reference_nodes.local.terminal_output import clipped
from reference_nodes.network.keep_alive import IdleTimers

ACTIVE_S = 10.0
"""Seconds after its last use for which a model is reported as ACTIVE."""


class LoadFailure(NamedTuple):
    """Why a model could not be loaded."""

    reason: str
    retry_at: float
    node: str | None
    """the machine on which it failed; None if the cause is no single machine's"""


class NodeState:
    """The placement state of one node. Only the Reconciler and its jobs change it."""

    def __init__(self, me: str, settings: UpSettings, saved: SavedState) -> None:
        self.me, self.settings, self.saved = me, settings, saved
        self.now, self.deadline = 0.0, inf
        self.actions: list[Action] = []
        self.prepared = False
        """whether startup has chosen the roles, so that the node can be opened"""
        self.initial_assignment: RoleAssignment
        """the assignment to open the node with"""
        self.strict = False
        """whether options are new, so that a model error at startup is the user's to correct"""
        self.startup_error = ""
        """why the node opened without its models; empty once it has those that it needs"""
        self.draft_error = ""
        self.draft_download_error = ""
        self.since: dict[str, float] = {}
        """when each condition that :meth:`lasted` tracks became true"""
        self.previous_model: str | None = None
        """the model that was desired before the current one"""
        self.failed_change: dict[str, str] | None = None
        """the last change of the model that was rolled back: its ``id``, the model that was ``kept`` and a ``text``"""
        self.snapshot: Observed
        """the latest snapshot of the node and its peers"""
        self.models: list[Model] = []
        self.disk: Mapping[str, str] = {}
        """locations of the models on this machine's disk, by name"""
        self.private: frozenset[str] = frozenset()
        """the names of those that peers may not download"""
        self.idle_timers = IdleTimers()
        """for the targets other than the desired model"""
        self.last_used = self.idle_timers.last_used
        self.draining: str | None = None
        """the target for which clients should open no new sessions (clause PL-11)"""
        self.failures: dict[str, LoadFailure] = {}
        """by model"""
        self.loading: str | None = None
        """the model that is being loaded on demand"""
        self.load_started = False
        """whether the current job has begun to read its model"""
        self.draft_model: str | None = None
        """its draft model for the desired model, or the one that it would use if it held no layers"""
        self.draft_target: str | None = None
        """the location of the desired model's tokenizer"""
        self.needs_drafter = False
        """whether a draft model has yet to be chosen for a new desired model"""
        self.generation = 0
        """counts desired models, so that jobs for an earlier one can be cancelled"""
        self.speed = Speed()
        self.links = LinkSpeeds()
        self._view_inputs: object = None
        self.reset()

    def reset(self) -> None:
        """Clear all state that belongs to the previous desired model."""
        self.generation += 1
        self.assigned_span = self.loaded_span()
        """the layers that it has loaded or is going to load"""
        self.urgent = self.evicted = self.stored = False
        """whether changing its layers may interrupt responses; whether they were unloaded to make space for
        another model; whether the whole model is on its disk"""
        self.capacity: ModelCapacity | None = None
        """how much of the model fits in its memory; None until probed"""
        self.load_blocker = ""
        """why it cannot run the model at all"""
        self.pool_blocker = ""
        """why the model cannot be pooled"""
        self.pool_failures = PoolFailures()
        self.prepared_span: Span | None = None
        """the layers of a pool that it has downloaded and checked"""
        self.forming_pool: Layout = {}
        """the pool that it belongs to, while all of its layers are assigned but it has not answered yet"""
        self.formed_pool: Layout = {}
        """the last one that has answered"""
        self.layers, self.placement = 1, PlacementController(self.me)
        """the model's layer count, and the controller that assigns layers to this machine"""
        self.serving_since: float | None = None
        self.failed_loads = 0
        """consecutive failures to download or load its layers"""

    def reached(self, time: float) -> bool:
        """Return whether ``time`` has been reached. If not, schedule a Tick for it."""
        if self.now < time:
            self.deadline = min(self.deadline, time)
        return self.now >= time

    def lasted(self, name: str, condition: object, seconds: float) -> bool:
        """Return whether ``condition`` has held continuously for ``seconds``."""
        if not condition:
            self.since.pop(name, None)
            return False
        return self.reached(self.since.setdefault(name, self.now) + seconds)

    def sleep(self, seconds: float) -> Steps[None]:
        end = self.now + seconds
        while not self.reached(end):
            yield None

    def notify(self, text: str) -> None:
        self.actions.append(Notify(text))

    def save(self, saved: SavedState) -> None:
        self.saved = saved
        self.actions.append(Save(saved))

    def fail(self, name: str, error: object, cooldown: float) -> None:
        """Report that a model cannot be loaded here, so that another machine may try."""
        self.notify(f"note: {name} cannot be served here: {error}")
        self.failures[name] = LoadFailure(str(error), self.now + cooldown, self.me)

    # ------------------------------------------------------------ this machine

    @property
    def part(self) -> RoleAssignment:
        """This node's saved role assignment."""
        assert self.saved.part is not None
        return self.saved.part

    @property
    def model(self) -> str | None:
        """The name of the model that the cluster should serve, or None if it is not known yet."""
        return None if self.saved.wish is None else self.saved.wish.model

    @property
    def follows_cluster(self) -> bool:
        """Whether it adopts the cluster's model. A machine that was told to serve a different model keeps that one."""
        dedicated = self.saved.keeps and (self.assigned_span is not None or bool(self.startup_error))
        return self.saved.wish is None or self.saved.wish.stamp > 0 or not dedicated

    @property
    def pinned_roles(self) -> tuple[Role, ...] | None:
        return (self.settings.roles or self.part.roles) if self.saved.pinned else None

    def assign(self, *loaded: Role) -> tuple[Role, ...]:
        """Return :func:`assign_roles` for this machine."""
        return assign_roles(loaded, first=self.settings.first or self._has_verifier_to_lead(), pinned=self.pinned_roles)

    def _has_verifier_to_lead(self) -> bool:
        """Return whether a peer verifies without leading, so that it depends on other machines' leaders."""
        peers = self.snapshot.peers if hasattr(self, "snapshot") else ()
        return any({Role.VERIFIER, Role.LEADER} & set(x.hello.roles) == {Role.VERIFIER} for x in peers if not x.limited)

    def location(self, name: str) -> str:
        """Return where this machine looks for a model."""
        return self.saved.sources.get(name) or self.disk.get(name) or name

    def models_for(self, *roles: Role) -> list[Model]:
        """Return the loaded models that run in any of these roles."""
        return [model for model in self.models if model.role in roles]

    def loaded_shard(self) -> Model | None:
        """Return the loaded part of the desired model. Other weights of the same name do not count (clause PL-5)."""
        desired = self.saved.wish
        for model in self.models:
            source = model.source
            if desired and model.role != Role.DRAFTER and source.name == desired.model:
                same_path = not desired.weights and source.location == self.location(source.name)
                if source.weights == desired.weights or same_path:
                    return model
        return None

    def loaded_span(self) -> Span | None:
        return share.span if (share := self.loaded_shard()) else None

    def roles_with(self, *more: Role) -> frozenset[Role]:
        """Return the roles for its HELLO. It is a client so that it links to all, and never drops a pinned role."""
        kept = map(Role, self.snapshot.hello.roles if self.saved.pinned else [Role.CLIENT])
        return frozenset({*kept, *self.assign(*more, *(model.role for model in self.models))})

    def machine(self) -> Machine:
        """Return this machine's input to the placement policy."""
        pinned, drafts = self.saved.pinned, self.needs_drafter or self.draft_model is not None
        room, ready = (
            ModelCapacity() if self.model in self.failures else self.capacity,
            self.assigned_span == self.loaded_span(),
        )
        seconds = self.speed.seconds or (0.0 if pinned else None)
        # A machine with pinned roles is not probed. Its files still matter, as a source for the others.
        stored = self.stored or (pinned and self.model in self.disk and self.model not in self.private)
        machine = Machine(self.me, self.assigned_span, ready, room, self.saved.keeps, pinned, drafts, stored, seconds)
        if not self.settings.can_pool:
            return machine
        is_member = isinstance(self.assigned_span, PooledSpan)
        return replace(
            machine,
            links=links_from_wire(links_to_wire(self.links.reported())),  # It must plan with what peers see.
            failures=self.pool_failures.active,
            prepared=self.prepared_span,
            is_complete=is_member and is_complete_pool(self.snapshot.head, self.model),
            is_leaving=is_member and self.snapshot.leaving,
        )

    def report(self) -> m.NodeReport:
        me, saved = self.machine(), self.saved
        return m.NodeReport(
            desired=to_wire(saved.wish) if saved.wish else None,
            previous=to_wire(saved.rollback.desired) if saved.rollback else None,
            abandoned=saved.abandoned,
            follows=int(self.follows_cluster),
            pinned=int(me.fixed),
            busy=int(self.snapshot.busy),
            layers=min(self._layers(), MAX_LAYERS),
            holds=me.holds and (me.holds[0], me.holds[1]),
            pooled=1 if isinstance(me.holds, PooledSpan) else None,
            pool=me.room.pool if me.room else None,
            ready=int(me.ready),
            room=m.MemoryFit(whole=int(me.room.whole), head=me.room.head, stage=me.room.stage) if me.room else None,
            keeps=int(me.keeps),
            drafts=int(me.drafts),
            stored=int(me.stored),
            forward_us=None if me.seconds is None else wire_us(me.seconds),
            models=self._local_models(),
            host=self.settings.host,
            max_context=min(self.settings.compute.max_context or 0, m.U32) or None,
            links=links_to_wire(me.links),
            pool_failures=tuple(map(failure_to_wire, me.failures)),
            prepared=tuple(me.prepared or ()),
        )

    def _layers(self) -> int:
        """Return the layer count. A head knows it even if the memory probe skipped it because the whole model fits."""
        head = self.snapshot.head
        return head.layers if head and head.model == self.model and self.loaded_shard() else self.layers

    def held_back_model(self) -> str | None:
        """Return the target for which clients should open no new sessions, so that some machine can unload it."""
        if self.draining or not is_complete_pool(self.snapshot.head, self.model):
            return self.draining
        for peer in self.snapshot.peers:
            # A stage that has downloaded its next layers waits until the pool is idle, which steady load prevents.
            node = peer.report and peer.report.node
            if node and node.holds and not node.ready and (node.stored or node.prepared == node.holds):
                stages = [x for x in peer.hello.models if x.role == Role.STAGE and x.name == self.model]
                if any(each.layers != node.holds for each in stages):
                    return self.model
        return None

    def _local_models(self) -> tuple[m.LocalModel, ...]:
        failed = dict(self.failures)
        if self.model and self.load_blocker:
            failed[self.model] = LoadFailure(self.load_blocker, inf, self.me)
        nodes = {name: id_bytes(each.node) for name, each in failed.items() if each.node}
        states = [(name, ModelState.FAILED) for name in failed]
        states += [(self.loading, ModelState.LOADING)] if self.loading else []
        states += [(held_back, ModelState.DRAINING)] if (held_back := self.held_back_model()) else []
        for name in (model.source.name for model in self.models_for(Role.VERIFIER)):
            active = name in self.snapshot.active or not self.reached(self.last_used[name] + ACTIVE_S)
            states.append((name, ModelState.ACTIVE if active else ModelState.LOADED))
        if self.assigned_span in (None, ALL) and (not self.saved.pinned or Role.VERIFIER in self.snapshot.hello.roles):
            # A client does not see verifiers outside `dsdp up`, and would wait for a load that never happens.
            others = [peer.hello for peer in self.snapshot.peers if not (peer.report and peer.report.node)]
            served = {offer.name for hello in others for offer in hello.models if offer.role == Role.VERIFIER}
            # Placement fetches the desired model if its holder is lost, so requests should wait for that too.
            capacity = self.capacity if self.stored or self._can_get_files() else None
            stands_in = capacity and capacity.whole and not (self.saved.pinned or self.saved.rollback)
            names = dict.fromkeys([*self.disk, self.model] if self.model and stands_in else self.disk)
            states += [(name, ModelState.STORED) for name in names if name not in failed and name not in served]
        expiries = {name: ceil(self.idle_timers.deadline(name)) for name in self.idle_timers.keep_alive_s}
        return tuple(
            m.LocalModel(
                name=name,
                state=int(state),
                reason=clipped(failed[name].reason if name in failed else "", MAX_REASON) or None,
                failed_on=nodes.get(name),
                expires=None if name == self.model else expiries.get(name),
                private=1 if name in self.private else None,
            )
            for name, state in states[:MAX_LOCAL_MODELS]
        )

    # ------------------------------------------------------------ the cluster

    def peer_members(self) -> dict[str, m.NodeReport]:
        """Return the reports of the other machines of ``dsdp up``, by id."""
        return {id_text(x.hello.node_id): x.report.node for x in self.snapshot.peers if x.report and x.report.node}

    def members(self) -> dict[str, m.NodeReport]:
        """Return the reports of all nodes that ``dsdp up`` runs, including this one, by id."""
        return {self.me: self.report(), **self.peer_members()}

    def machines(self) -> tuple[list[Machine], int]:
        """See :func:`machines_of`. The result is cached, since each pass needs it several times; do not modify it."""
        me = replace(self.machine(), context=offered_context(self.snapshot.hello, self.model))
        inputs = me, self._layers(), self.snapshot.peers, self.saved.wish or UNKNOWN
        if (inputs, self.private) != self._view_inputs:
            self._view_inputs = inputs, self.private
            machines, layers = machines_of(*inputs)
            self._view = machines if self._can_get_files() else without_downloads(machines), layers
        return self._view

    def _can_get_files(self) -> bool:
        """Return whether a machine without the desired model could download it, from here or elsewhere."""
        is_source = (self.machine().stored or self.loaded_span() == ALL) and self.model not in self.private
        return is_source or can_get_files(self.saved.wish or UNKNOWN, self.snapshot.peers)

    def nodes(self) -> list[Peer]:
        """Return this node as its peers see it, and then those peers."""
        seen = self.snapshot
        report = m.PeerReport(head=seen.head, node=self.report(), voter_stopped=int(seen.voter_stopped))
        return [Peer(seen.hello, report), *seen.peers]

    def availability(self) -> Availability:
        """Return who can serve the desired model."""
        return who_can_serve(Need(self.model or ""), self.nodes(), self.saved.wish)

    def offers(self, *, trusted: bool = False) -> dict[str, m.ModelOffer]:
        """Return the targets served now. With ``trusted``, limited nodes count only for the desired model (PL-3)."""
        hellos = [
            (self.snapshot.hello, False),
            *((peer.hello, trusted and peer.limited) for peer in self.snapshot.peers),
        ]
        return {
            offer.name: offer
            for hello, limited in reversed(hellos)
            for offer in public_targets(hello)
            if not limited or offer.name == self.model
        }

    def wanted(self) -> set[str]:
        """Return the models that a request is waiting for. A draining node serves only its own requests."""
        peers = () if self.snapshot.leaving else self.snapshot.peers
        return {*self.snapshot.wanted, *(x.name for peer in peers if peer.report for x in peer.report.wanted)}

    def is_cluster_idle(self) -> bool:
        """Return whether no machine is generating a response, according to the reports."""
        return not self.snapshot.busy and not any(report.busy for report in self.peer_members().values())

    def serving(self) -> bool:
        """Return whether the desired model is offered, and the cluster has all of its layers loaded."""
        return self.model in self.offers() and answers(*self.machines())

    def measured_reason(self) -> Reason | None:
        """Return why this machine holds the whole model, or None until its speed can be compared with all holders."""
        if self.assigned_span != ALL:
            return None
        machines, layers = self.machines()
        share = plan(machines, layers).get(self.me)
        times = [each.seconds for each in machines if each.holds == (0, layers)]
        measured = len(times) > 1 and None not in times
        return share.reason if share is not None and measured else None
