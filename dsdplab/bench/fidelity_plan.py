"""What the planning simulator says of a target and a drafter that share one machine.

The nodes, the network and the workload are the simulator's own; only how long a job takes knows more here. Two models
on one machine share its memory bus, so while both compute each goes on at a fraction of its speed: a job's remaining
work is put off and brought forward as the other begins and ends (processor sharing). And where both have a processor
each and there is no third, the benchmark's own process, client and road, takes its time from the two.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from dsdplab.profile.document import load_profile
from dsdplab.profile.load import CONTEXT, ROWS
from dsdplab.profile.table import Table
from dsdplab.simulator.plan._device_model import DeviceModel
from dsdplab.simulator.plan.driver import Drive
from dsdplab.simulator.plan.fleet import Fleet
from dsdplab.simulator.plan.loader import parse
from dsdplab.simulator.plan.measure import Meter
from dsdplab.simulator.plan.row import Row
from dsdplab.simulator.plan.scenario import Device, Scenario
from dsdplab.simulator.plan.workload import Request, Workload
from dsdplab.simulator.plan.world import PlanNode
from dsdproto.effects import Compute, Computed, Event, Received
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles.drafter import DrafterConfig
from dsdproto.roles.leader import LeaderConfig

HOUR = 3600.0
PLENTY = 1 << 10
"""Cores: nobody ever waits for one."""
LIVE = ("floor", "sibling_floor", "expansions", "sessions_per_job", "width")
"""What drafters are told as live ones are."""
PAIR = "pair"
"""How the scenario calls its draft model."""
VERIFIER_FILE, DRAFTER_FILE = "fidelity-verifier.json", "fidelity-drafter.json"
RECORD_FILE = "fidelity-record.jsonl"


@dataclass(slots=True, eq=False)
class _Job:
    """What a node computes now; seconds of work with the machine to itself."""

    node: PlanNode
    done: Computed
    life: int
    work: float
    left: float
    """of ``work``"""
    began: float
    slowdown: float
    """beside a step that reads the other model's weights all the time"""
    reads: float = 1.0
    """share of the time in which it reads its own: each forward does so once, and then computes its rows"""
    turn: int = 0
    """counts how often its end was put off"""


@dataclass(slots=True)
class SharedMachine:
    """Nodes on one machine. Whoever computes beside another does so ``slowdown`` times as slowly."""

    passing: float = 0.0
    """seconds that somebody else on this machine needs for each message that a node takes"""
    cores: int = PLENTY
    jobs: list[_Job] = field(default_factory=list)
    since: float = 0.0
    """when the set of jobs last changed"""

    def begin(self, job: _Job) -> None:
        """Raises nothing; ``job.node`` gets its result when the work is done."""
        self._advance(job.node.world.now)
        self.jobs.append(job)
        self._plan()

    def passed(self) -> None:
        """A message went through somebody else's hands: where every core computes, the jobs there wait for that."""
        if len(self.jobs) >= self.cores:
            for job in self.jobs:
                job.node.owed += self.passing / len(self.jobs)

    def _advance(self, now: float) -> None:
        for job in self.jobs:
            job.left -= (now - self.since) / self._slowed(job)
        self.since = now

    def _slowed(self, job: _Job) -> float:
        """How many times as long it takes beside those that run."""
        return 1.0 + (job.slowdown - 1.0) * min(sum([other.reads for other in self.jobs if other is not job]), 1.0)

    def _plan(self) -> None:
        for job in self.jobs:
            job.turn += 1
            world = job.node.world
            rest = max(job.left, 0.0) * self._slowed(job)
            world.at(world.now + rest, self._ended, job, job.turn)

    def _ended(self, job: _Job, turn: int) -> None:
        if turn != job.turn:
            return
        world = job.node.world
        self._advance(world.now)
        if job.node.owed:
            job.left, job.node.owed = job.node.owed, 0.0
            self._plan()
            return
        self.jobs.remove(job)
        self._plan()
        # What a node reports is a part of the job, stretched like the rest.
        stretch = (world.now - job.began) / job.work if job.work else 1.0
        result = replace(job.done.result, seconds=job.done.result.seconds * stretch)
        job.node._computed(job.life, replace(job.done, result=result))


@dataclass(slots=True)
class SharedDevice:
    """A device that knows how much its last job would suffer beside the other model."""

    device: DeviceModel
    table: Table
    alone: float = 0.0
    beside: float = 0.0
    """seconds of the forwards since :meth:`suffers` was asked for"""
    forwards: int = 0

    @property
    def message(self) -> float:
        return self.device.message

    @property
    def fused(self) -> bool:
        return self.device.fused

    def between(self, sessions: int) -> float:
        return self.device.between(sessions)

    def seconds(
        self,
        rows: int,
        sessions: int,
        context_tokens: int,
        prefill_positions: int,
        luck: Callable[[], float],
        beyond: int = 0,
    ) -> float:
        """As every device."""
        took = self.device.seconds(rows, sessions, context_tokens, prefill_positions, luck, beyond)
        self.forwards += 1
        self.alone += took
        self.beside += took * self.table.slowdown_of(rows, sessions, context_tokens, prefill_positions, beyond)
        return took

    def suffers(self) -> tuple[float, float]:
        """Of the forwards since it was asked for last: how many times as long they would take, and the share of their
        time in which they read the model's weights.
        """
        if not self.alone:
            return self.table.slowdown, 1.0
        rows = ROWS[self.table.profile.role]
        least = self.table.seconds(rows, 1, CONTEXT, 0, _median)
        found = self.beside / self.alone, min(self.forwards * least / self.alone, 1.0)
        self.alone, self.beside, self.forwards = 0.0, 0.0, 0
        return found


@dataclass(slots=True, eq=False)
class SharingNode(PlanNode):
    """A node whose jobs take as long as its machine lets them."""

    home: SharedMachine = field(kw_only=True)
    devices: dict[Role, SharedDevice] = field(kw_only=True)

    @property
    def tables(self) -> dict[Role, Table]:
        """What jobs of a role suffer beside another."""
        return {role: device.table for role, device in self.devices.items()}

    def handle(self, event: Event) -> None:
        if type(event) is Received:
            self.home.passed()
        PlanNode.handle(self, event)

    def _begin(self, effect: Compute) -> None:
        self.running += 1
        role = effect.job[0]
        result, took = self.execute[role](effect.work)
        done = Computed(effect.job, result)
        self.home.begin(_Job(self, done, self.life, took, took, self.world.now, *self.devices[role].suffers()))


@dataclass(slots=True)
class SharingFleet(Fleet):
    """The nodes of a scenario, all on one machine."""

    tables: dict[Role, Table] = field(kw_only=True)
    shared: SharedMachine = field(kw_only=True)
    devices: dict[Role, SharedDevice] = field(default_factory=dict)

    def _node(self, name: str, machine: NodeMachine, **what: Any) -> PlanNode:
        return SharingNode(name, machine, **what, home=self.shared, devices=self.devices)

    def _leader_config(self) -> LeaderConfig:
        # As live leaders: where drafter and target share a machine, drafts may cost more than they bring.
        return replace(Fleet._leader_config(self), never_slower=True)

    def _device_model(self, device: Device, role: Role, name: str) -> DeviceModel:
        self.devices[role] = SharedDevice(Fleet._device_model(self, device, role, name), self.tables[role])
        return self.devices[role]


def _median() -> float:
    return 0.5


class Batch(Workload):
    """So many requests and no more, over clients that each ask again when they have an answer.

    :param first: number of the first request; a multiple of the recorded streams keeps them in step.
    :param at: when it is asked.
    """

    def __init__(
        self, scenario: Scenario, recorded: tuple[tuple[int, int], ...], requests: int, first: int, at: float
    ) -> None:
        super().__init__(scenario, scenario.seed, recorded)
        self._first, self._end, self._at = first, first + requests, at

    def arrivals(self) -> Iterator[Request]:
        for request in super().arrivals():
            yield self._from(request)

    def next(self, before: Request, now: float, pause: float = 0.0) -> Request | None:
        after = super().next(before, now, pause)
        return after if after is not None and after.number < self._end else None

    def _from(self, request: Request) -> Request:
        return replace(request, number=request.number + self._first, at=request.at + self._at)


@dataclass(frozen=True, slots=True)
class Setting:
    """What runs are predicted from: a folder with two profiles and a record, an idle link, and the machine."""

    folder: Path
    base_rtt: float
    """seconds of a PING over the link while nothing runs and nothing is added"""
    passing: float = 0.0
    """seconds of the benchmark's own process for each message that a node takes"""
    cores: int = PLENTY
    drafts: int = 0
    """that a step of vLLM takes for each request; 0: it is our own target"""

    @property
    def tables(self) -> dict[Role, Table]:
        """The profiles as functions. Raises ProfileError."""
        files = {Role.VERIFIER: VERIFIER_FILE, Role.DRAFTER: DRAFTER_FILE}
        return {role: Table(load_profile(self.folder / name)) for role, name in files.items()}


def scenario_of(setting: Setting, added_rtt: float, sessions: int, seed: int) -> Scenario:
    """The scenario of one cell: a target, a drafter that far away, a client next to the target."""
    recorded = {"kind": "recorded"}
    # A machine is slow for seconds at a time, and the median of live runs leaves such spells out. Step times that are
    # drawn one by one would put a share of them into every predicted run. So medians are predicted from medians.
    medians = {"kind": "table", "spread": "none"}
    table: dict[str, Any] = {
        "name": "fidelity",
        "policy": "baseline",
        "duration": 4 * HOUR,
        "seed": seed,
        "group": [
            {"name": "target", "count": 1, "roles": ["leader", "verifier"], "device": "target"},
            {"name": "drafter", "count": 1, "roles": ["drafter"], "device": "drafter", "draft_model": PAIR},
            {"name": "client", "count": 1, "roles": ["client"]},
        ],
        "link": [
            {"between": ["target", "drafter"], "rtt": setting.base_rtt + added_rtt},
            {"between": ["target", "client"], "rtt": setting.base_rtt},
        ],
        "device": {
            "target": {**medians, "profile": VERIFIER_FILE},
            "drafter": {**medians, "profile": DRAFTER_FILE},
        },
        "acceptance": {PAIR: {**recorded, "file": RECORD_FILE}},
        "workload": {"kind": "closed", "clients": sessions, "prompt": recorded, "output": recorded},
        "drafting": {each.name: each.default for each in fields(DrafterConfig) if each.name in LIVE},
    }
    return parse(table, folder=str(setting.folder))


class SimulatedPair:
    """A target and a drafter that serve one cell after the other, as the live ones do.

    What they served before counts. A leader has learned from it what verifications cost and whether drafts pay, and a
    drafter that was sent to rest in one cell may still rest in the next.

    Raises ScenarioError.
    """

    def __init__(self, setting: Setting, seed: int) -> None:
        self._setting, self._served = setting, 0
        scenario, shared = scenario_of(setting, 0.0, 1, seed), SharedMachine(setting.passing, setting.cores)
        self._fleet = SharingFleet(scenario, seed, Meter(scenario.slo), tables=setting.tables, shared=shared)
        self._fleet.build()

    def serve(
        self, added_rtt: float, sessions: int, requests: int, max_tokens: int | None = None
    ) -> tuple[list[Row], float]:
        """Each request, numbered from 0, and the seconds from the first question to the last answer.

        :param max_tokens: of each answer; None: as many as were recorded.

        Raises RuntimeError where a request has no end.
        """
        fleet, world, first = self._fleet, self._fleet.world, self._served
        self._served += requests
        world.set_round_trip("target-0", "drafter-0", self._setting.base_rtt + added_rtt)
        scenario = scenario_of(self._setting, added_rtt, min(sessions, requests), fleet.seed)
        lengths = tuple((prompt, min(tokens, max_tokens or tokens)) for prompt, tokens in fleet.recorded)
        begin, rows = world.now, list[Row]()
        drive = Drive(fleet, Batch(scenario, lengths, requests, first, begin), fleet.meter, rows.append)
        while not drive.idle:
            if world.now > begin + HOUR:
                raise RuntimeError(f"{len(drive.live)} of {requests} requests are unfinished after {HOUR:.0f} s")
            world.step()
        return [replace(row, number=row.number - first) for row in rows], fleet.meter.last_end - begin


def predict(
    setting: Setting, added_rtt: float, sessions: int, requests: int, seed: int, on_row: Callable[[Any], None]
) -> float:
    """Simulate one cell on nodes that have served it once before; ``on_row`` gets each request, numbered from 0.
    Returns the seconds from the first to the end of the last.

    Raises ScenarioError, and RuntimeError where a request has no end.
    """
    pair = SimulatedPair(setting, seed)
    pair.serve(added_rtt, sessions, requests)
    rows, seconds = pair.serve(added_rtt, sessions, requests)
    for row in rows:
        on_row(row)
    return seconds
