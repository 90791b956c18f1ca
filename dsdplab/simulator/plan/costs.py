"""The energy and money that a simulated run costs, in total and per token."""

from __future__ import annotations

from typing import Any

from dsdplab.simulator.plan.measure import Window
from dsdplab.simulator.plan.scenario import Group, Scenario

HOUR = 3600.0


def costs_of(scenario: Scenario, window: Window, end: float) -> dict[str, Any] | None:
    """Return energy and money for the measured interval, and tokens per unit of each. None if no device has costs.

    :param end: end of the measured interval, in seconds.
    """
    devices: dict[str, dict[str, float]] = {}
    for name, device in scenario.device.items():
        groups = [group for group in scenario.group if name in _device_names(group)]
        if not groups or not (device.price or device.idle_watts or device.busy_watts):
            continue
        uptime_s = sum([_node_seconds(group, window.began, end) for group in groups])
        busy = min(window.busy.get(name, 0.0) / groups[0].slots, uptime_s)
        joules = uptime_s * device.idle_watts + busy * (device.busy_watts - device.idle_watts)
        devices[name] = {"joules": joules, "money": uptime_s / HOUR * device.price}
    if not devices:
        return None
    joules, money = (sum([each[what] for each in devices.values()]) for what in ("joules", "money"))
    return {
        "joules": joules,
        "money": money,
        "tokens_per_joule": window.tokens / joules if joules else None,
        "tokens_per_money": window.tokens / money if money else None,
        "devices": devices,
    }


def _device_names(group: Group) -> set[str]:
    """Return the names of the devices that each node of the group uses."""
    return {group.computes_on(role)[1] for role in ("verifier", "drafter") if role in group.roles}


def _node_seconds(group: Group, begin: float, end: float) -> float:
    """Return the total seconds that the group's nodes are present between `begin` and `end`."""
    seconds = 0.0
    for index in range(group.count):
        stagger_s = index * group.apart
        joins = group.join + stagger_s if group.join else 0.0
        leaves = group.leave + stagger_s if group.leave else end
        seconds += max(0.0, min(end, leaves) - max(begin, joins))
    return seconds
