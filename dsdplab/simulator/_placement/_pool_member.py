"""A simulated ``dsdp up`` machine with a GPU: the real Reconciler, with a modelled disk, engine and links."""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace
from enum import StrEnum

from dsdplab.simulator.cluster import MODEL, _hello, _offer, node_id
from dsdpmodels.base import ModelError
from dsdproto.registry import Role
from dsdproto.roles._pool_stages import PoolFault
from dsdproto.wire.messages import HeadReport, ModelName, ModelOffer, NodeReport, PeerReport, PoolFit
from reference_nodes.cluster.peer import Peer
from reference_nodes.cluster.placement import ModelCapacity, Span
from reference_nodes.cluster.placement.machines import LinkSpeed, PooledSpan
from reference_nodes.cluster.view import ALL, id_text
from reference_nodes.control import events as e
from reference_nodes.control.assignment import RoleAssignment
from reference_nodes.control.reconciler import Reconciler
from reference_nodes.control.saved_state import SavedState
from reference_nodes.control.settings import UpSettings
from reference_nodes.control.state import NodeState

LAYERS, ROW_BYTES, CONTEXT = 12, 16384, 8192
GPU_US, CPU_US = 2000, 10_000
"""Microseconds per layer."""
MAX_LOAD_S = 10


class Fault(StrEnum):
    """What goes wrong with a machine's layers of a pool."""

    FULL_DISK = "has a full disk"
    UNSUPPORTED = "cannot run any range of layers"
    NO_MEMORY = "has lost memory to another program"
    SHORT_CONTEXT = "has a shorter context"
    LOAD_ERROR = "cannot load them"
    MISMATCH = "has another engine"
    REFUSES = "refuses seats"
    FAILS_PASSES = "fails every pass"
    FAILS_REQUESTS = "fails every pass but the trial"
    HANGS = "never finishes a pass"
    ABORTS = "aborts in its first pass"


@dataclass(eq=False)
class PoolMember:
    """One machine, across restarts. ``gpu_layers`` of the model fit on its GPU, and ``total_layers`` in all."""

    name: str
    rng: random.Random
    gpu_layers: int
    total_layers: int
    link: LinkSpeed
    """its true connection to the switch"""
    first: bool = False
    fault: Fault | None = None
    running: bool = False
    leaving: bool = False
    span: Span | None = None
    """the loaded layers"""
    loads: list[float] = field(default_factory=list)
    """the times at which it began to load layers"""
    head: HeadReport | None = None
    is_offered: bool = False
    """whether it offers the model as a verifier"""
    pool_fault: PoolFault | None = None
    awaited_stage: bytes | None = None
    sessions: int = 0
    _saved: SavedState = field(default_factory=SavedState)

    @property
    def id(self) -> str:
        return id_text(node_id(self.name))

    @property
    def state(self) -> NodeState:
        return self.reconciler.state

    def start(self, now: float) -> None:
        """Start the node, with the layers of its last run if it can load them."""
        settings = UpSettings(MODEL, first=self.first, has_pool_engine=True)
        self.reconciler = Reconciler(self.id, settings, self._saved)
        self._requests: dict[e.Request, float] = {}
        self._report: NodeReport | None = None
        self._peers: list[PoolMember] = []
        self._handle(e.Start(), now)
        while self._requests:
            self._handle(self._finish(next(iter(self._requests))), now)
        assignment = self.state.initial_assignment
        self._roles = frozenset({Role.CLIENT, *assignment.roles})
        self._set_span((assignment.span or ALL) if {Role.VERIFIER, Role.STAGE} & self._roles else None)
        self.running, self.leaving = True, False
        self._handle(replace(self._observe(()), initial=(_model(self.span),) if self.span else ()), now)

    def step(self, peers: list[PoolMember], wanted: tuple[str, ...], now: float) -> None:
        """Show the Reconciler the present, and finish the requests that are due."""
        self._peers = peers
        while True:
            seen = self._observe(wanted)
            if seen != self.reconciler.observed or now >= self.reconciler.deadline:
                self._handle(seen, now)
            if (due := next((request for request, at in self._requests.items() if at <= now), None)) is None:
                return
            self._handle(self._finish(due), now)

    def _observe(self, wanted: tuple[str, ...]) -> e.Observed:
        return e.Observed(
            _hello(self.name, tuple(sorted(self._roles)), self._offers(), 0),
            tuple(each.as_peer for each in self._peers),
            busy=self.sessions > 0,
            wanted=wanted,
            head=self.head,
            leaving=self.leaving,
            pool_fault=self.pool_fault,
            awaited_stage=self.awaited_stage,
        )

    def _offers(self) -> tuple[ModelOffer, ...]:
        offer = replace(_offer(Role.VERIFIER, MODEL, 0), max_context=CONTEXT)
        if self.span is not None and _model(self.span).role == Role.STAGE:
            context = CONTEXT // 4 if self.fault is Fault.SHORT_CONTEXT else CONTEXT
            return (replace(offer, role=int(Role.STAGE), layers=tuple(self.span), sequences=8, max_context=context),)
        return (offer,) if self.is_offered else ()

    def _handle(self, event: e.Event, now: float) -> None:
        for action in self.reconciler.handle(event, now):
            match action:
                case e.Save(saved):
                    self._saved = saved
                case e.Publish(report):
                    self._report = report
                case e.Cancel(request):
                    self._requests.pop(request, None)
                case e.Load():
                    self.loads.append(now)
                    self._requests[action] = now + self.rng.randint(1, MAX_LOAD_S)
                case e.CheckLayers() | e.MeasureLink() | e.ProbePool():
                    self._requests[action] = now + 1
                case _ if isinstance(action, e.Request):
                    self._requests[action] = now
        if seen := self.reconciler.observed:
            wanted = tuple(ModelName(name=name) for name in seen.wanted)
            own = PeerReport(wanted=wanted, head=seen.head, node=self._report, leaving=1 if self.leaving else None)
            self.as_peer = Peer(seen.hello, own)

    def _finish(self, request: e.Request) -> e.Done:
        del self._requests[request]
        try:
            return e.Done(request, self._result(request))
        except ModelError as error:
            return e.Done(request, error=error)

    def _fit(self, total: int) -> PoolFit:
        on_gpu, most = min(self.gpu_layers, total), LAYERS - 1
        return PoolFit(
            gpu_stage=on_gpu, gpu_last=on_gpu, stage=min(total, most), last=total, gpu_us=GPU_US, cpu_us=CPU_US,
            layers=LAYERS, cuts=tuple(range(1, LAYERS)), min_layers=1, row_bytes=ROW_BYTES,
        )  # fmt: skip

    def _result(self, request: e.Request) -> object:
        is_whole = self.total_layers == LAYERS
        match request:
            case e.Identify():
                return e.Source(MODEL, MODEL)
            case e.ChooseRoles():
                roles = (Role.LEADER, Role.VERIFIER) if self.first else ()
                layers = f"{LAYERS - self.gpu_layers}:{LAYERS}" if self.first and not is_whole else None
                return RoleAssignment((*roles, Role.VOTER), MODEL, None, "", layers, pooled=bool(layers)), None
            case e.ProbeMemory():
                return ModelCapacity(is_whole), 1, self.first, ""
            case e.ProbePool():
                return self._fit(self.total_layers), ""
            case e.CheckLayers() if self.fault is Fault.FULL_DISK:
                raise ModelError("the disk is full")
            case e.CheckLayers() if self.fault is Fault.UNSUPPORTED:
                return None, "the graph of this range differs"
            case e.CheckLayers():
                return self._fit(1 if self.fault is Fault.NO_MEMORY else self.total_layers), ""
            case e.MeasureLink(peer):
                return next((self._measure(each) for each in self._peers if each.id == peer), None)
            case e.EstimateSize():
                return 0, 0, 0
            case e.Load(_, _, PooledSpan()) if self.fault in (Fault.LOAD_ERROR, Fault.NO_MEMORY, Fault.FULL_DISK):
                raise ModelError("the GPU is out of memory")
            case e.Load(_, _, span):
                return _model(span)
            case e.ChooseDrafter() | e.LoadDrafter():
                raise ModelError("there is no draft model")
            case e.Switch(drop, add, roles, force):
                if drop and self.sessions and not force:
                    return False
                self._roles = roles or self._roles
                if drop or add:
                    self._set_span(add.span if add else None)
                return True
        return None

    def _measure(self, peer: PoolMember) -> LinkSpeed:
        """Return a noisy sample. Other traffic makes one in ten much worse."""
        noise = self.rng.uniform(1, 1.3) * (5 if self.rng.random() < 0.1 else 1)
        rate = min(self.link.bytes_per_s or 0, peer.link.bytes_per_s or 0)
        return LinkSpeed((self.link.rtt_s + peer.link.rtt_s) * noise, rate / noise)

    def _set_span(self, span: Span | None) -> None:
        self.span, self.is_offered, self.sessions = span, span == ALL, 0
        self.head = self.pool_fault = self.awaited_stage = None
        if isinstance(span, PooledSpan) and span[1] == LAYERS:
            self.head = HeadReport(model=MODEL, layers=LAYERS, own=LAYERS - span[0], complete=0, last=1)


def _model(span: Span) -> e.Model:
    is_stage = isinstance(span, PooledSpan) and span[1] < LAYERS
    return e.Model(e.Source(MODEL, MODEL), Role.STAGE if is_stage else Role.VERIFIER, span)
