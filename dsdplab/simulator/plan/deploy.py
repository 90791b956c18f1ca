"""Plan a deployment: choose roles, drafters and layer splits for given machines by simulating the options.

The input uses the scenario file syntax, with ``[[machine]]`` instead of ``[[group]]``. The planner tries every set of
machines that can each hold the target or, if none can, the fewest that hold its layers together. For each it tries no
drafters, drafters on the users' machines, and drafters on all remaining machines.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import combinations, pairwise
from math import inf
from operator import add
from statistics import fmean
from typing import Any

from dsdplab.simulator.plan._deployment_spec import Choice as Choice
from dsdplab.simulator.plan._deployment_spec import DeploymentSpec as DeploymentSpec
from dsdplab.simulator.plan._deployment_spec import examples as examples
from dsdplab.simulator.plan._deployment_spec import load_spec as load_spec
from dsdplab.simulator.plan.loader import parse
from dsdplab.simulator.plan.run import run
from dsdplab.simulator.plan.schema import ScenarioError, plain
from dsdproto.policy._layer_split import gaps

GOALS = {
    "latency": ("latency.e2e.mean", False),
    "cost": ("costs.tokens_per_money", True),
    "energy": ("costs.tokens_per_joule", True),
}
"""For each goal, the deciding metric and whether higher is better."""


@dataclass(slots=True)
class Planned:
    """The best deployment and its metric, next to those of the naive ("obvious") deployment."""

    wishes: DeploymentSpec
    """The parsed input file."""
    choice: Choice
    value: float
    obvious: Choice
    obvious_value: float
    tried: int
    """Number of candidate deployments that were compared."""
    figure: str = field(init=False)
    """Name of the deciding metric."""

    def __post_init__(self) -> None:
        self.figure = GOALS[self.wishes.goal][0]

    @property
    def gain(self) -> float:
        """The factor by which the best deployment beats the naive one."""
        maximize = GOALS[self.wishes.goal][1]
        return self.value / self.obvious_value if maximize else self.obvious_value / self.value


# ---------------------------------------------------------------- candidate deployments


def choices(wishes: DeploymentSpec) -> Iterator[Choice]:
    """Yield every deployment that is worth simulating for the machines and model in the parsed input file."""
    whole = [machine.name for machine in wishes.machine if machine.target and machine.memory >= wishes.model.memory]
    sets: list[tuple[tuple[str, ...], tuple[tuple[str, int, int], ...]]] = [
        (chosen, ()) for count in range(1, len(whole) + 1) for chosen in combinations(whole, count)
    ]
    if not sets:
        sets = [((), split_layers(wishes))]
    for targets, stages in sets:
        free = [
            machine
            for machine in wishes.machine
            if machine.drafter and machine.name not in _target_groups(targets, stages)
        ]
        user_machines = tuple([machine.name for machine in free if machine.asks])
        for drafters in dict.fromkeys([(), user_machines, tuple([machine.name for machine in free])]):
            yield Choice(targets, stages, drafters)


def split_layers(wishes: DeploymentSpec) -> tuple[tuple[str, int, int], ...]:
    """Split the target's layers across the fewest machines, largest first. Raises ScenarioError.

    Returns (node, first layer, end layer exclusive) for each pipeline stage.
    Each machine gets the layers that ``dsdp up`` would choose if the machines were started in this order.
    """
    from reference_nodes.control._layer_assignment import choose

    layer_gb = wishes.model.memory / wishes.model.layers
    nodes = [
        (f"{machine.name}-{index}", int(machine.memory / layer_gb))
        for machine in wishes.machine
        if machine.target
        for index in range(machine.count)
    ]
    nodes.sort(key=lambda node: -node[1])
    stages: list[tuple[str, int, int]] = []
    for node, layers in nodes:
        found = choose(wishes.model.layers, [(first, last) for _, first, last in stages], partial(add, layers))
        if found is not None:
            stages.append((node, *found))
        if not gaps(0, wishes.model.layers, [(first, last) for _, first, last in stages]):
            return tuple(stages)
    available = sum([machine.count * machine.memory for machine in wishes.machine if machine.target])
    text = f"needs {wishes.model.memory:g} GB, but the machines that may hold it have {available:g} GB together"
    raise ScenarioError("model.memory", text)


def _target_groups(targets: Sequence[str], stages: Sequence[tuple[str, int, int]]) -> set[str]:
    return {*targets, *[node.rpartition("-")[0] for node, _, _ in stages]}


def naive_deployment(wishes: DeploymentSpec) -> Choice:
    """Return the naive deployment: the target nearest to the users, with all drafters and a window of four."""
    first = next(choices(wishes))
    clients = [machine.name for machine in wishes.machine if machine.asks]
    whole = [machine.name for machine in wishes.machine if machine.target and machine.memory >= wishes.model.memory]
    targets = first.targets
    if whole:
        targets = (min(whole, key=lambda name: min([_round_trip(wishes, name, other) for other in clients])),)
    busy = _target_groups(targets, first.cuts)
    drafters = tuple([machine.name for machine in wishes.machine if machine.drafter and machine.name not in busy])
    return Choice(targets, first.cuts, drafters, window=4)


def _round_trip(spec: DeploymentSpec, one: str, other: str) -> float:
    if one == other:
        return 0.0
    return next((link.rtt for link in spec.link if set(link.between) == {one, other}), inf)


# ---------------------------------------------------------------- evaluation


def table_of(wishes: DeploymentSpec, choice: Choice, seed: int) -> dict[str, Any]:
    """Return the scenario for a deployment. Machines without a role are switched off."""
    devices = {name: plain(device) for name, device in wishes.device.items()}
    leaders = set(choice.targets)
    if choice.cuts:
        leaders = {choice.cuts[0][0].rpartition("-")[0]}
        devices |= _stages(wishes, choice)
    groups = []
    for machine in wishes.machine:
        group: dict[str, Any] = {"name": machine.name, "count": machine.count}
        roles = ["client"] * machine.asks
        if machine.name in leaders:
            roles += ["leader", "verifier"]
            # The group's other machines only hold layers, if they are used at all.
            group |= {"device": "parts", "count": 1} if choice.cuts else {"device": machine.target}
        elif machine.name in choice.drafters:
            roles.append("drafter")
            group["device"] = machine.drafter
        if roles:
            groups.append(group | {"roles": roles})
    present = {group["name"] for group in groups}
    links = [plain(link) for link in wishes.link if set(link.between) <= present and not set(link.between) <= leaders]
    return {
        "name": "plan",
        "seed": seed,
        "detail": "rounds",
        "duration": wishes.duration,
        "warmup": wishes.duration / 6,
        "device": devices,
        "group": groups,
        "link": links,
        "workload": plain(wishes.workload),
        "acceptance": {name: plain(given) for name, given in wishes.acceptance.items()},
        "window": {"kind": "adaptive"} if choice.window is None else {"kind": "static", "size": choice.window},
        "drafting": {"drafters": int(bool(choice.drafters)), "width": 1},
        "routing": {"kind": "goodput", "view": "fleet"},
        "verifying": {"max_rows": 256},
    }


def _stages(spec: DeploymentSpec, choice: Choice) -> dict[str, Any]:
    """Return the devices for a split target. Each takes its layers' share of the whole model's time on that machine."""
    by_name = {machine.name: machine for machine in spec.machine}
    names = [node.rpartition("-")[0] for node, _, _ in choice.cuts]
    devices: dict[str, Any] = {}
    for number, (name, (_, first, last)) in enumerate(zip(names, choice.cuts)):
        device, share = plain(spec.device[by_name[name].target]), (last - first) / spec.model.layers
        times = (
            ("scale",)
            if device["kind"] == "table"
            else ("base", "per_row", "per_session", "per_context", "per_prefill")
        )
        devices[f"stage-{number}"] = device | {key: device[key] * share for key in times}
    trips = [_round_trip(spec, one, other) for one, other in pairwise(names) if one != other]
    if inf in trips:
        raise ScenarioError(
            "link",
            f"{' and '.join(dict.fromkeys(names))} hold the target together, "
            "and need links: add a [[link]] between them",
        )
    pipeline: dict[str, Any] = {"kind": "stages", "stages": list(devices), "rtt": max(trips, default=0.0)}
    for key in ("price", "idle_watts", "busy_watts"):
        pipeline[key] = sum([device[key] for device in devices.values()])
    return devices | {"parts": pipeline}


def value_of(wishes: DeploymentSpec, choice: Choice, seeds: Sequence[int]) -> float:
    """Return the goal's metric, averaged over the seeds. A run that completes no request gets the worst value."""
    metric, maximize = GOALS[wishes.goal]
    values = []
    for seed in seeds:
        report = run(parse(table_of(wishes, choice, seed)))
        if wishes.goal != "latency" and "costs" not in report.figures:
            raise ScenarioError("device", f"the goal is {wishes.goal}, but no device has a price or power draw")
        value = report[metric] if report["requests.done"] else None
        values.append(value if value is not None else 0.0 if maximize else inf)
    return fmean(values)


def plan(wishes: DeploymentSpec, seeds: Sequence[int] = (1, 2)) -> Planned:
    """Return the best deployment for the goal. Raises ScenarioError."""
    maximize = GOALS[wishes.goal][1]
    found = [(value_of(wishes, choice, seeds), choice) for choice in choices(wishes)]
    value, best = (max if maximize else min)(found, key=lambda each: each[0])
    baseline = naive_deployment(wishes)
    return Planned(wishes, best, value, baseline, value_of(wishes, baseline, seeds), len(found))
