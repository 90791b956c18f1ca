"""Build a scenario's nodes for round-level simulation, and detect scenarios that it does not support.

Round-level simulation is a fast path that models verification rounds instead of individual messages. A run may
still turn out to need the slower, message-level simulation.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast

from dsdplab.simulator.network import Conditions
from dsdplab.simulator.plan._device_model import DeviceModel
from dsdplab.simulator.plan.acceptance import Process, process_of, scores_of
from dsdplab.simulator.plan.checks import is_live
from dsdplab.simulator.plan.devices import device_model
from dsdplab.simulator.plan.driver import Desk
from dsdplab.simulator.plan.forwards import DraftTimer, VerifyTimer
from dsdplab.simulator.plan.luck import stream
from dsdplab.simulator.plan.measure import Meter
from dsdplab.simulator.plan.policies import batcher, drafting_floor, leader_config, reuses_prefixes, router
from dsdplab.simulator.plan.rounds._clients import Clients
from dsdplab.simulator.plan.rounds._drafters import Drafter
from dsdplab.simulator.plan.rounds._leaders import Leader
from dsdplab.simulator.plan.rounds._verifiers import Verifier
from dsdplab.simulator.plan.rounds.traffic import Interferes, Links
from dsdplab.simulator.plan.scenario import Group, Iid, Markov, Scenario
from dsdplab.simulator.plan.workload import Workload
from dsdplab.simulator.plan.world import PlanNode, PlanWorld
from dsdproto.policy._prefill_chunking import ChunkSizer
from dsdproto.policy.admission import Admission
from dsdproto.roles.leader.config import LeaderConfig


def why_not(scenario: Scenario) -> str | None:
    """Return why a scenario needs message-level simulation, or None if no reason is known before the run."""
    drafting = scenario.drafting
    leaders = {group.name for group in scenario.group if "leader" in group.roles}
    verifiers = {group.name for group in scenario.group if "verifier" in group.roles}
    reasons = {
        "live models compute real text": is_live(scenario),
        "the scheduler of `dsdp up` decides": drafting.scheduler or scenario.policy == "live",
        "faults are injected": bool(scenario.fault),
        "blocks are voted on": scenario.commit != "solo",
        "nodes join or leave": any(group.join or group.leave for group in scenario.group),
        "leaders and verifiers are not the same nodes": leaders != verifiers,
        "verifiers draft as well": any({"verifier", "drafter"} <= set(group.roles) for group in scenario.group),
        "leaders can choose among verifiers": any(set(link.between) <= leaders for link in scenario.link),
        "sessions have standby verifiers": scenario.following.count > 0,
        "prompts share a prefix": reuses_prefixes(scenario),
        "the target has a draft head": any(group.draft_head for group in scenario.group),
        "a session has several drafters": drafting.drafters > 1,
        "drafts are trees": drafting.width > 1 and _second_choices(scenario),
        "disk writes have latency": any(group.sync for group in scenario.group if "leader" in group.roles),
    }
    return next((text for text, holds in reasons.items() if holds), None)


def _second_choices(scenario: Scenario) -> bool:
    """Return whether a drafter's second choice can be likely enough to be sent."""
    floor = scenario.drafting.sibling_floor
    for given in scenario.acceptance.values():
        if isinstance(given, Iid):
            rates = [given.rates]
        elif isinstance(given, Markov):
            rates = [given.good, given.bad]
        else:
            return True
        if any(scores_of(each)[1] <= floor for each in rates):
            return True
    return False


@dataclass(slots=True, eq=False)
class NodeStub:
    """A stub for a client's node. Only its name is used here."""

    name: str


@dataclass(slots=True, eq=False)
class Cluster:
    """All nodes of a run. Raises ScenarioError for an unusable input file, and :class:`Interferes`."""

    scenario: Scenario
    meter: Meter
    world: PlanWorld = field(init=False)
    clients: Clients = field(init=False)
    _links: Links = field(init=False)
    _processes: dict[str, Process] = field(default_factory=dict)
    """The random processes that decide which drafts are accepted, by draft model name."""
    _leaders: dict[str, list[Leader]] = field(default_factory=dict)
    """Leaders by group name."""

    def __post_init__(self) -> None:
        scenario, seed = self.scenario, self.scenario.seed
        self.world = PlanWorld(seed, Conditions())
        self._links = Links(seed, {frozenset(link.between): link for link in scenario.link})
        recorded: tuple[tuple[int, int], ...] = ()
        for name, given in scenario.acceptance.items():
            self._processes[name] = process = process_of(given, name, seed, Path(scenario.folder))
            recorded = recorded or getattr(process, "lengths", ())
        drafters: dict[str, dict[str, Drafter]] = {}
        for group in scenario.group:
            if "leader" in group.roles:
                model, config = self._model(group, "verifier"), leader_config(scenario)
                self._leaders[group.name] = [self._leader(group, name, model, config) for name in names_of(group)]
            if "drafter" in group.roles:
                model = self._model(group, "drafter")
                drafters[group.name] = {name: self._drafter(group, name, model) for name in names_of(group)}
        for group_name, leaders in self._leaders.items():
            linked: dict[str, Drafter] = {}
            for other in self._neighbours(group_name):
                linked |= drafters.get(other, {})
            for leader in leaders:
                leader.drafters = linked
        workload = Workload(scenario, seed, recorded)
        every = {name: drafter for group in drafters.values() for name, drafter in group.items()}
        self.clients = Clients(self.world, scenario, workload, self.meter, self._links, self._desks(), every)
        self.world.late += [drafter.catch_up for drafter in every.values()]
        for leaders in self._leaders.values():
            for leader in leaders:
                leader.clients = self.clients

    def _neighbours(self, group: str) -> list[str]:
        """Return the groups linked to `group`, in the order in which nodes discover each other."""
        pairs = [link.between for link in self.scenario.link if group in link.between]
        return [near if far == group else far for near, far in pairs]

    # ------------------------------------------------------------ nodes

    def _model(self, group: Group, role: str) -> DeviceModel:
        _, device = group.computes_on(role)
        scenario = self.scenario
        model = device_model(scenario.device[device], Path(scenario.folder), role, f"device.{device}", scenario.device)
        if model.message:
            raise Interferes(
                "messages take time to process on a device (per_message is set), "
                "so the run needs the slower, message-level simulation"
            )
        return model

    def _leader(self, group: Group, name: str, model: DeviceModel, config: LeaderConfig) -> Leader:
        scenario, world, verifying = self.scenario, self.world, self.scenario.verifying
        leader = Leader(world, name, config, verifying.max_nodes, self._links)
        luck = stream("verifier", scenario.seed, name, 0)
        leader.verifier = Verifier(
            world,
            VerifyTimer(model, luck, self.meter, group.device),
            leader,
            Admission(verifying.max_sessions, verifying.kv_tokens or None),
            batcher(scenario.batching)(verifying.max_rows),
            ChunkSizer(limit=scenario.device[group.device].prefill_chunk),
        )
        return leader

    def _drafter(self, group: Group, name: str, model: DeviceModel) -> Drafter:
        scenario, drafting = self.scenario, self.scenario.drafting
        return Drafter(
            self.world,
            DraftTimer(
                model,
                stream("drafter", scenario.seed, name, 0),
                self.meter,
                group.computes_on("drafter")[1],
            ),
            self._processes[group.draft_model],
            drafting_floor(scenario),
            drafting.sessions_per_job,
            drafting.max_sessions,
        )

    def _desks(self) -> list[tuple[Desk, list[Leader]]]:
        """Return each client node's routing state and reachable leaders. In the "fleet" view, clients share counts."""
        scenario, seed = self.scenario, self.scenario.seed
        common, together, draw = router(scenario.routing), Counter[str](), stream("routing", seed)
        desks = []
        for group in scenario.group:
            if "client" not in group.roles:
                continue
            linked = [leader for other in self._neighbours(group.name) for leader in self._leaders.get(other, [])]
            for index, name in enumerate(names_of(group)):
                node = cast(PlanNode, NodeStub(name))
                if scenario.routing.view == "fleet":
                    desk = Desk(node, common, draw, together)
                else:
                    desk = Desk(node, router(scenario.routing), stream("routing", seed, name), Counter())
                own = self._leaders.get(group.name)
                desks.append((desk, [own[index], *linked] if own else linked))
        return desks


def names_of(group: Group) -> list[str]:
    """Return the names of the group's nodes."""
    return [f"{group.name}-{index}" for index in range(group.count)]
