"""A simulated ``dsdp up`` machine with several models, state files and two clocks. It generates no tokens."""

from __future__ import annotations

import random
from contextlib import suppress
from dataclasses import dataclass, field, replace

from dsdplab.simulator.cluster import _hello, _offer, node_id
from dsdpmodels.base import ModelError
from dsdproto.registry import Role
from dsdproto.wire.messages import NodeReport, PeerReport
from reference_nodes.cluster.peer import Peer
from reference_nodes.cluster.placement import ModelCapacity
from reference_nodes.cluster.view import id_text
from reference_nodes.control import events as e
from reference_nodes.control.assignment import FIRST_MACHINE_ROLES, RoleAssignment
from reference_nodes.control.reconciler import Reconciler
from reference_nodes.control.saved_state import SavedState
from reference_nodes.control.settings import UpSettings
from reference_nodes.control.state import NodeState
from reference_nodes.control.state_writer import StateWriter
from reference_nodes.sessions import NoLeader

BROKEN = "broken"
"""Prefix of the models that no machine can load."""
DRAFTER = e.Model(e.Source("ngram", "ngram"), Role.DRAFTER, vocabulary=_offer(Role.VERIFIER, "", 0).vocabulary_digest)


@dataclass(eq=False)
class Member:
    """One machine, across restarts. It runs the real Reconciler and StateWriter."""

    name: str
    rng: random.Random
    first: bool = False
    """whether it created the cluster"""
    has_memory: bool = True
    command: str | None = None
    """the ``--model`` on its command line, which a service repeats at every start"""
    forward_s: float = 0.01
    running: bool = False
    asleep: bool = False
    cut_off: bool = False
    offline: bool = False
    """whether the hub is unreachable"""
    unwritable: tuple[str, ...] = ()
    """names of the files whose writes fail"""
    state_file: SavedState | None = field(default_factory=SavedState)
    """None if it is damaged"""
    option: str | None = None
    """the model in ``options.toml``"""
    stored: set[str] = field(default_factory=set)
    """names of the downloaded models"""
    now: float = 0.0
    """its monotonic clock, which stands still during sleep"""
    unsaved: bool = False
    """whether the last attempt to save its state failed"""

    @property
    def state(self) -> NodeState:
        return self.reconciler.state

    @property
    def active(self) -> bool:
        return self.running and not self.asleep

    def start(self, unix_time: float, served: str | None) -> None:
        """Start the node. ``served`` is the model that it can find in the cluster. Raises what would end a process."""
        cli_options = frozenset({"model"} if self.command else ())
        settings = UpSettings(self.command or self.option, typed=cli_options, first=self.first)
        settings = replace(settings, recovering=self.state_file is None)
        self.reconciler = Reconciler(id_text(node_id(self.name)), settings, self.state_file or SavedState())
        self._writer = StateWriter(settings, self._write_state, self._write_option)
        self._requests: dict[e.Request, float] = {}
        self._report: NodeReport | None = None
        self._served = served
        self.running = self.asleep = False
        self.handle(e.Start(unix_time))
        while self._requests:
            self.handle(self._finish(next(iter(self._requests))))
        assignment = self.state.initial_assignment  # the roles and models chosen at startup
        self._models = [DRAFTER] if assignment.draft_model else []
        self._models += [_target(assignment.model)] if assignment.model and Role.VERIFIER in assignment.roles else []
        self._switch(e.Switch(roles=frozenset({Role.CLIENT, *assignment.roles})))
        self.running = True
        if self.command:
            with suppress(OSError):
                self._write_option(self.command)
        self.save()
        self.handle(e.Observed(self._hello, initial=tuple(self._models)))

    def step(self, peers: tuple[Peer, ...]) -> None:
        """Let one second pass, with links to these peers."""
        self.now += 1.0
        self._observe(peers)
        while due := next((request for request, at in self._requests.items() if at <= self.now), None):
            done = self._finish(due)
            self._observe(peers)
            self.handle(done)
        if self.unsaved and self.rng.random() < 0.1:
            self.save()

    def handle(self, event: e.Event) -> None:
        for action in self.reconciler.handle(event, self.now):
            match action:
                case e.Save():
                    self.save()
                case e.Publish(report):
                    self._report = report
                case e.Cancel(request):
                    self._requests.pop(request, None)
                case e.Fetch() | e.Load():
                    self._requests[action] = self.now + self.rng.choice((1, 3, 20))
                case _ if isinstance(action, e.Request):
                    self._requests[action] = self.now
        if self.running:
            self.as_peer = Peer(self._hello, PeerReport(node=self._report))

    def save(self) -> None:
        self.unsaved = True
        with suppress(OSError):
            self._writer.write(self.state.saved, running=self.running)
            self.unsaved = False

    def _write_state(self, saved: SavedState) -> None:
        if "up.json" in self.unwritable:
            raise OSError("no space left")
        self.state_file = saved

    def _write_option(self, model: str) -> None:
        if "options.toml" in self.unwritable:
            raise OSError("no space left")
        self.option = model

    def _observe(self, peers: tuple[Peer, ...]) -> None:
        seen = self.reconciler.observed
        if seen is None or (seen.hello, seen.peers) != (self._hello, peers) or self.now >= self.reconciler.deadline:
            times = {model.source.name: self.forward_s for model in self._models}
            self.handle(e.Observed(self._hello, peers, forward_s=times))

    def _finish(self, request: e.Request) -> e.Done:
        del self._requests[request]
        try:
            return e.Done(request, self._result(request))
        except (ModelError, NoLeader) as error:
            return e.Done(request, error=error)

    def _result(self, request: e.Request) -> object:
        match request:
            case e.Identify(location):
                return e.Source(location, location)
            case e.ChooseRoles(default, model) if self.first:
                self._download(model or default)
                return RoleAssignment(FIRST_MACHINE_ROLES, model or default, "ngram", "it is the first"), None
            case e.ChooseRoles(_, model):
                if self._served is None:
                    raise NoLeader("no leader was found.")
                return RoleAssignment(
                    (Role.DRAFTER,), model or self._served, "ngram", "it drafts", None, self.forward_s
                ), None
            case e.Restore(assignment) if assignment.model and Role.VERIFIER in assignment.roles:
                self._download(assignment.model)
            case e.Fetch(location):
                self._download(location)
            case e.Load(name):
                if name.startswith(BROKEN):
                    raise ModelError("its weights are damaged")
                return _target(name)
            case e.ProbeMemory(location):
                return ModelCapacity(self.has_memory), 1, location in self.stored, ""
            case e.ForecastSpeed():
                return self.forward_s
            case e.EstimateSize():
                return 0, 0, 0
            case e.ChooseDrafter(target):
                return target.name, "ngram", None
            case e.LoadDrafter():
                return DRAFTER
            case e.Switch():
                self._switch(request)
                return True
        return None

    def _download(self, model: str) -> None:
        if self.offline and model not in self.stored:
            raise ModelError("the hub is unreachable")
        self.stored.add(model)

    def _switch(self, request: e.Switch) -> None:
        self._models = [model for model in self._models if model not in (*request.drop, request.add)]
        self._models += [request.add] if request.add else []
        if request.roles is not None:
            self._roles = tuple(sorted(request.roles))
        offers = tuple([_offer(model.role, model.source.name, 0) for model in self._models])
        self._hello = _hello(self.name, self._roles, offers, 0)


def _target(name: str) -> e.Model:
    return e.Model(e.Source(name, name), Role.VERIFIER)
