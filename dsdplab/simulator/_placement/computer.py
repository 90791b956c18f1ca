"""One simulated ``dsdp up`` machine: the real Reconciler, with simulated disk, memory and report delivery.

The Reconciler is the state machine that decides which roles and model layers a machine takes. This module passes it
events and simulates the actions that it returns.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import permutations
from math import inf
from typing import Any, Protocol

from dsdplab.simulator._placement.nodes import ALL_LAYERS, MAX_RECONNECT_S, PEER_TIMEOUT_S, Lan
from dsdplab.simulator.cluster import MODEL, _offer, node_id
from dsdplab.simulator.violation import Violation
from dsdpmodels.base import ModelError
from dsdproto.registry import Role
from dsdproto.testmodel import LAYERS
from dsdproto.wire.messages import NodeReport, PeerReport
from reference_nodes.cluster.peer import Peer
from reference_nodes.cluster.placement import Machine, ModelCapacity, Span
from reference_nodes.cluster.view import ALL, id_text
from reference_nodes.control import events as e
from reference_nodes.control.assignment import RoleAssignment
from reference_nodes.control.draft_results import DraftResults
from reference_nodes.control.reconciler import Reconciler
from reference_nodes.control.roles import HOLDING
from reference_nodes.control.saved_state import SavedState
from reference_nodes.control.settings import UpSettings
from reference_nodes.control.state import NodeState
from reference_nodes.network.own_report import head_report

OBSERVE_S = 0.5
"""Maximum delay before a machine notices a change in its own node or a peer's report."""
PROBE_S = 8.0
"""Maximum time that a machine takes to find out how many layers fit in its memory."""
NOISE, OUTLIER_FRACTION = 0.03, 0.15
"""Relative error of a speed measurement, and the fraction of forecasts that other load slows by up to 5x."""
DRAFTER = "ngram"


class Observer(Protocol):
    """Callbacks through which the scenario observes and checks the machines."""

    def changes(self, computer: Computer) -> None: ...  # It decided to hold different layers.
    def measured(self, computer: Computer, before: float | None) -> None: ...  # It reported a new speed.
    def loads(self, seconds: float) -> None: ...  # A download or load started.
    def cooldown(self, computer: Computer) -> None: ...  # Its load failed, or may be retried.
    def before_roles(self, computer: Computer) -> float: ...  # Returns the seconds by which to delay a role change.
    def took_roles(self, computer: Computer, before: Span | None) -> None: ...
    def interrupts(self, computer: Computer) -> None: ...  # It unloaded a model that a session was using.
    def asked(self, at: float) -> bool: ...  # Returns whether the latest request was in progress at that time.


@dataclass(slots=True)
class Site:
    """State shared by all simulated machines."""

    lan: Lan
    rng: random.Random
    observer: Observer
    computers: dict[str, Computer] = field(default_factory=dict)
    limited: tuple[Peer, ...] = ()
    """Nodes with limited certificates, whose reports reach all machines."""
    skipped: float = 0.0
    """Skipped idle seconds. They count on the Reconcilers' clocks, but not on the nodes'."""
    pending: int = 0
    """Number of scheduled actions that have not run yet."""

    @property
    def now(self) -> float:
        """Current time on the Reconcilers' clocks."""
        return self.lan.now + self.skipped

    def later(self, seconds: float, action: Callable[..., None], *args: Any) -> None:
        """Call ``action`` after a delay. The cluster does not count as settled until then."""
        self.pending += 1
        self.lan.at(self.lan.now + seconds, self._do, action, args)

    def _do(self, action: Callable[..., None], args: tuple[Any, ...]) -> None:
        self.pending -= 1
        action(*args)

    def update_reachability(self) -> None:
        """Update reachability after machines joined or left, or the network changed."""
        for computer, other in permutations(self.computers.values(), 2):
            if self.lan.reaches(computer.name, other.name) != (other.name in computer.reachable):
                computer.reachable ^= {other.name}
                computer.lost_at[other.name] = (
                    inf if other.name in computer.reachable else self.lan.now + PEER_TIMEOUT_S
                )
                self.later(0.0 if other.name in computer.reachable else PEER_TIMEOUT_S, computer.wake)


@dataclass(eq=False, slots=True)
class Computer:
    """One simulated machine, across all its restarts.

    :param reported: the layers and properties that the machine reports; initially those that it joins with.
    :param room: how many layers fit in its memory.
    :param seconds: the true duration of a forward pass.
    :param loading: seconds to load the whole model from disk. Downloading it first takes twice as long in addition.
    :param first: whether this machine started the cluster.
    """

    site: Site
    reported: Machine
    room: ModelCapacity
    seconds: float
    loading: float
    first: bool
    next_load_fails: bool = False
    """Whether the next load will fail."""
    loaded_layers: Span | None = None
    """The layers that the node is running."""
    reachable: set[str] = field(default_factory=set)
    """Names of the reachable machines."""
    lost_at: dict[str, float] = field(default_factory=dict)
    """For each unreachable machine, the time at which it is considered lost."""
    reconciler: Reconciler = field(init=False)
    _saved: SavedState = field(default_factory=SavedState)
    _stored: bool = False
    _roles: frozenset[Role] = frozenset()
    _drafts: bool = False
    _report: NodeReport | None = None
    _as_peer: Peer | None = None
    _peer_reports: dict[str, Peer] = field(default_factory=dict)
    """The latest report from each peer that is not yet considered lost."""
    _requests: set[e.Request] = field(default_factory=set)
    _relinked: float = -inf
    """The time at which links are restored after a role change."""
    _generation: int = 0
    """Incremented at each death, so that actions scheduled before it are dropped."""
    _waking: bool = False
    _alarm: float = inf
    _forward_s: dict[str, float] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return self.reported.id

    @property
    def alive(self) -> bool:
        return self.site.lan.nodes[self.name].alive

    @property
    def state(self) -> NodeState:
        return self.reconciler.state

    def start(self) -> None:
        """Run the Reconciler's startup, and start the node with the resulting roles and layers."""
        site, self._stored = self.site, self._stored or self.reported.stored or self.reported.holds == ALL_LAYERS
        roles = self._initial_assignment().roles if self.reported.fixed else None
        if self._saved.asked and self._saved.part and roles:
            roles = tuple(Role[name.upper()] for name in str(self._saved.asked["roles"]).split(","))
        self.reconciler = Reconciler(
            id_text(node_id(self.name)), UpSettings(MODEL, roles=roles, first=self.first), self._saved
        )
        actions = self.reconciler.handle(e.Start(), site.now)
        while actions:
            match action := actions.pop(0):
                case e.Save(saved):
                    self._saved = saved
                case e.Restore(assignment) if (
                    self.next_load_fails and HOLDING & set(assignment.roles) and not self.reported.keeps
                ):
                    self.next_load_fails = False
                    actions += self.reconciler.handle(e.Done(action, error=ModelError("a file is damaged")), site.now)
                case e.Identify() | e.Restore() | e.ChooseRoles() | e.ForecastSpeed():
                    actions += self.reconciler.handle(e.Done(action, self._result(action)), site.now)
        assignment = self.state.initial_assignment
        self._forward_s = {}
        self.loaded_layers = (assignment.span or ALL_LAYERS) if HOLDING & set(assignment.roles) else None
        self._roles, self._drafts = frozenset({Role.CLIENT, *assignment.roles}), assignment.draft_model is not None
        self._peer_reports, self._requests, self._waking, self._alarm = {}, set(), False, inf
        site.lan.take_roles(self.name, self.loaded_layers, self._drafts)
        site.update_reachability()
        models = (
            [_target(ALL if self.loaded_layers == ALL_LAYERS else self.loaded_layers)] if self.loaded_layers else []
        )
        self._handle(replace(self._observe(), initial=(*models, *[_DRAFT_MODEL] * self._drafts)), starting=True)

    def _initial_assignment(self) -> RoleAssignment:
        holds, drafts = self.reported.holds, self.reported.drafts and (self.reported.holds is None or self.first)
        roles = {Role.VOTER, *[Role.DRAFTER] * drafts, *[Role.LEADER] * self.first}
        roles |= set() if holds is None else {Role.STAGE} if holds[0] else {Role.LEADER, Role.VERIFIER}
        layers = None if holds is None or holds == ALL_LAYERS else f"{holds[0]}:{holds[1]}"
        return RoleAssignment(tuple(sorted(roles)), MODEL, DRAFTER if drafts else None, "it joins so", layers)

    def _forecast(self) -> float | None:
        rng = self.site.rng
        error = rng.uniform(1.3, 5.0) if rng.random() < OUTLIER_FRACTION else rng.uniform(1 - NOISE, 1 + NOISE)
        return self.seconds * error if self.room.whole and not self.reported.fixed else None

    def measure(self) -> None:
        """Time a loaded target, as a leader does during and after a response."""
        if self.loaded_layers == ALL_LAYERS:
            self._forward_s = {MODEL: self.seconds * self.site.rng.uniform(1 - NOISE, 1 + NOISE)}

    def die(self, silent: bool) -> None:
        """:param silent: simulate a power loss, which does not close the links."""
        self._generation += 1
        self.site.lan.kill(self.name, self.site.rng.choice((0, 1, 99)), silent)
        self.site.update_reachability()

    def _later(self, seconds: float, action: Callable[..., None], *args: Any) -> None:
        self.site.later(seconds, self._if_alive, self._generation, action, args)

    def _if_alive(self, generation: int, action: Callable[..., None], args: tuple[Any, ...]) -> None:
        if generation == self._generation and self.alive:
            action(*args)

    # ------------------------------------------------------------ events

    def wake(self) -> None:
        """Schedule a check of the node and its peers."""
        if not self._waking and self.alive:
            self._waking = True
            self._later(OBSERVE_S * self.site.rng.random(), self._woken)

    def _woken(self) -> None:
        self._waking = False
        self.refresh()

    def refresh(self) -> None:
        """Notify the Reconciler if anything has changed or its deadline has passed."""
        seen, before, due = self._observe(), self.reconciler.observed, self.site.now >= self.reconciler.deadline
        assert before is not None
        if seen != before or due:
            members = [replace(x, peers=tuple(p for p in x.peers if not p.limited), initial=()) for x in (seen, before)]
            if (actions := self._handle(seen)) and not due and members[0] == members[1]:
                raise Violation(
                    "limited",
                    f"{self.name} must ignore status reports from a node whose certificate restricts its roles, "
                    f"but acted on one: {actions[0]}",
                )
        self._set_alarm()

    def _observe(self) -> e.Observed:
        site = self.site
        for name, other in site.computers.items():
            if name in self.reachable and site.lan.now < max(self._relinked, other._relinked):
                self._peer_reports.pop(name, None)
            elif name in self.reachable and other._as_peer is not None:
                self._peer_reports[name] = other._as_peer
            elif site.lan.now >= self.lost_at.get(name, 0.0) - 1e-6:
                self._peer_reports.pop(name, None)
        machine = site.lan.nodes[self.name].machine
        hello = replace(machine.hello, roles=tuple(sorted(self._roles)))
        head = head_report(filter(None, [site.lan.head(self.name)]))
        peers = *self._peer_reports.values(), *site.limited
        return e.Observed(hello, peers, self._busy(), head=head, forward_s=self._forward_s)

    def _busy(self) -> bool:
        """Return whether a session is using this machine."""
        lan = self.site.lan
        return self.site.observer.asked(lan.now) and bool(lan.nodes[self.name].machine.owners)

    def _handle(self, event: e.Event, *, starting: bool = False) -> list[e.Action]:
        site, state = self.site, self.state
        before, failed = self.reported, bool(state.failures)
        actions = self.reconciler.handle(event, site.now)
        self.reported = replace(
            state.machines(state.default)[0][0],
            id=self.name,
            holds=ALL_LAYERS if state.default.assigned_span == ALL else state.default.assigned_span,
        )
        if state.model not in (None, MODEL):
            raise Violation(
                "limited",
                f"{self.name} selected the model {state.model!r}, which no authorized cluster member requested",
            )
        if failed != bool(state.failures):
            site.observer.cooldown(self)
        if self.reported.holds != before.holds and not starting and not state.failures:
            site.observer.changes(self)
        if self.reported.seconds != before.seconds and not starting:
            site.observer.measured(self, before.seconds)
        for action in actions:
            self._perform(action)
        if (
            peer := Peer(state.snapshot.hello, PeerReport(head=state.snapshot.head, node=self._report))
        ) != self._as_peer:
            self._as_peer = peer
            for name in sorted(self.reachable):
                site.computers[name].wake()
        self._set_alarm()
        return actions

    def _set_alarm(self) -> None:
        """Schedule the Reconciler's deadline. It is not counted as pending work, because some timers recur forever."""
        lan = self.site.lan
        if (at := self.reconciler.deadline - self.site.skipped + 1e-6) < self._alarm or self._alarm <= lan.now:
            self._alarm = at
            if at < inf:
                lan.at(max(at, lan.now), self._if_alive, self._generation, self.refresh, ())

    # ------------------------------------------------------------ actions

    def _perform(self, action: e.Action) -> None:
        match action:
            case e.Save(saved):
                self._saved = saved
            case e.Publish(report):
                self._report = report
            case e.Cancel(request):
                self._requests.remove(request)
            case e.Notify() | e.Discard():
                pass
            case _:
                self._requests.add(action)
                self._later(self._duration(action), self._finish, action)

    def _duration(self, request: e.Request) -> float:
        match request:
            case e.Fetch(_, span) | e.Load(_, _, span):
                whole = self.loading * ((span[1] - span[0]) / LAYERS or 1)
                self.site.observer.loads(whole * (1 if self._stored else 3))
                return whole if isinstance(request, e.Load) else 0.0 if self._stored else 2 * whole
            case e.ProbeMemory() if self.state.default.capacity is None:
                return self.site.rng.uniform(1.0, PROBE_S)
            case e.Switch():
                return self.site.observer.before_roles(self)
        return 0.0

    def _finish(self, request: e.Request) -> None:
        if request not in self._requests:
            return
        done = e.Done(request, self._result(request))
        if isinstance(request, e.Load) and self.next_load_fails:
            self.next_load_fails, done = False, e.Done(request, error=ModelError("memory ran out"))
        if isinstance(request, e.Switch):
            self.refresh()
        self._requests.remove(request)
        self._handle(done)

    def _result(self, request: e.Request) -> object:
        match request:
            case e.Identify():
                return e.Source(MODEL, MODEL)
            case e.ChooseRoles():
                assignment = replace(self._initial_assignment(), forward_s=None if self.first else self._forecast())
                return assignment, DraftResults.of(
                    MODEL, [(DRAFTER, 1.5)], tried=True
                ) if self.reported.drafts else None
            case e.ProbeMemory():
                return self.room, 1 if self.room.whole else LAYERS, self._stored, ""
            case e.ForecastSpeed():
                return self._forecast()
            case e.Fetch(_, span):
                self._stored = self._stored or span == ALL
            case e.EstimateSize():
                return 0, 0, 0
            case e.Load(_, _, span):
                return _target(span)
            case e.ChooseDrafter():
                return MODEL, DRAFTER, None
            case e.LoadDrafter():
                return _DRAFT_MODEL
            case e.CompareDrafters(found):
                return found, None, ""
            case e.Switch():
                return self._switch(request)
        return None

    def _switch(self, request: e.Switch) -> bool:
        """Apply new roles and models to the node. Return False if a session is using it and `force` is not set."""
        if not request.force and self._busy():
            return False
        if request.drop and self._busy():
            self.site.observer.interrupts(self)
        if request.roles not in (None, self._roles):
            self._relinked = self.site.lan.now + MAX_RECONNECT_S * self.site.rng.random()
            for each in (self, *(self.site.computers[name] for name in sorted(self.reachable))):
                each.wake()
                self.site.later(MAX_RECONNECT_S, each.wake)
        before, self._roles = self.loaded_layers, request.roles or self._roles
        for model, added in (*((each, False) for each in request.drop), (request.add, True)):
            if model is not None and model.role == Role.DRAFTER:
                self._drafts = added
            elif model is not None:
                self.loaded_layers = None if not added else ALL_LAYERS if model.span == ALL else model.span
        self.site.lan.take_roles(self.name, self.loaded_layers, self._drafts)
        self.site.observer.took_roles(self, before)
        return True


def _target(span: Span) -> e.Model:
    return e.Model(e.Source(MODEL, MODEL), Role.STAGE if span[0] else Role.VERIFIER, span)


_DRAFT_MODEL = e.Model(
    e.Source(DRAFTER, DRAFTER), Role.DRAFTER, vocabulary=_offer(Role.VERIFIER, MODEL, 0).vocabulary_digest
)
