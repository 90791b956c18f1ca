"""Metrics for verifiers that join a running cluster: how soon they take their share of the load, and total throughput.

Load should be proportional to device capacity among the verifiers present. A new verifier has ramped up once it has
verified at least :data:`MIN_SHARE` of its fair share of the tokens within the last :data:`WINDOW_S` seconds.

The ideal throughput assumes back-to-back forward passes, as full as the limits allow, with this run's average rows,
tokens, contexts and prompts. It has no protocol, queueing or routing losses. A cluster with less load than that stays
below the ideal however well it is used.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from dsdplab.simulator.plan._device_model import DeviceModel
from dsdplab.simulator.plan.devices import device_model
from dsdplab.simulator.plan.fleet import Fleet
from dsdplab.simulator.plan.measure import Verified
from dsdplab.simulator.plan.scenario import Live, Scenario

WINDOW_S = 5.0
"""Length of the sliding window, in seconds."""
MIN_SHARE = 0.8
SAMPLE_INTERVAL_S, MAX_SAMPLES = 0.5, 4096
"""Minimum seconds between samples, and the maximum number of samples."""


@dataclass(slots=True)
class Newcomers:
    """Samples verifier throughput in a run where some verifiers join late."""

    fleet: Fleet
    looks: list[tuple[float, Counter[str]]] = field(default_factory=list)
    """Samples: (time, tokens verified so far by each verifier)."""

    @property
    def names(self) -> list[str]:
        """Names of the verifiers that join during the run."""
        lifetimes, duration = self.fleet.stays, self.fleet.scenario.duration
        return [name for name in self.fleet.verified if name in lifetimes and 0.0 < lifetimes[name].begins < duration]

    def begin(self) -> None:
        """Start sampling, if any verifier joins late."""
        if self.names:
            self._sample(max(SAMPLE_INTERVAL_S, self.fleet.scenario.duration / MAX_SAMPLES))

    def _sample(self, every: float) -> None:
        world = self.fleet.world
        self.looks.append((world.now, Counter(self.fleet.verified)))
        if world.now + every <= self.fleet.scenario.duration:
            world.at(world.now + every, self._sample, every)

    def figures(self) -> dict[str, Any]:
        """Return the metrics after the run. ``seconds`` is None for a verifier that never reached its share.

        The ``over_ideal`` metrics are throughput divided by the ideal: before the first join, between the last join and
        the time when all new verifiers have reached their shares, and afterwards.
        """
        speeds, lifetimes = self._speeds(), self.fleet.stays
        join_times = [lifetimes[name].begins for name in self.names]
        ramp_up_s = [self._ramp_up_seconds(name, speeds) for name in self.names]
        known = [seconds for seconds in ramp_up_s if seconds is not None]
        balanced_at = max([begins + (seconds or 0.0) for begins, seconds in zip(join_times, ramp_up_s)])
        begins, end = self.fleet.scenario.warmup, self.looks[-1][0]
        return {
            "nodes": {name: {"at": at, "seconds": after} for name, at, after in zip(self.names, join_times, ramp_up_s)},
            "mean_seconds": sum(known) / len(known) if len(known) == len(ramp_up_s) else None,
            "most_seconds": max(known) if len(known) == len(ramp_up_s) else None,
            "over_ideal_before": self._over_ideal(begins, min(join_times), speeds),
            "over_ideal_meanwhile": self._over_ideal(max(join_times), balanced_at, speeds),
            "over_ideal": self._over_ideal(balanced_at, end, speeds),
        }

    # ------------------------------------------------------------ shares

    def _ramp_up_seconds(self, name: str, speeds: dict[str, float]) -> float | None:
        """Return the seconds from a verifier's join until it reached its share."""
        begins, before = self.fleet.stays[name].begins, 0
        for now, tokens in self.looks:
            while self.looks[before + 1][0] <= now - WINDOW_S:
                before += 1
            if now <= begins:
                continue
            present = [each for each in speeds if self._is_present(each, now)]
            since = self.looks[before][1]
            total = sum([tokens[each] - since[each] for each in present])
            share = speeds[name] / sum([speeds[each] for each in present])
            if name in present and total and tokens[name] - since[name] >= MIN_SHARE * share * total:
                return now - begins
        return None

    def _is_present(self, name: str, now: float) -> bool:
        lifetime = self.fleet.stays.get(name)
        return lifetime is None or (lifetime.begins <= now and (lifetime.ends is None or now < lifetime.ends))

    # ------------------------------------------------------------ the ideal

    def _over_ideal(self, begin: float, end: float, speeds: dict[str, float]) -> float | None:
        """Return throughput from ``begin`` to ``end`` over the ideal. None for an empty interval or live devices."""
        samples = [sample for sample in self.looks if begin <= sample[0] <= end]
        if len(samples) < 2 or not self._modelled:
            return None
        ideal = 0.0
        for (before, _), (now, _) in pairwise(samples):
            ideal += (now - before) * sum([speed for name, speed in speeds.items() if self._is_present(name, now)])
        return (samples[-1][1].total() - samples[0][1].total()) / ideal

    @property
    def _modelled(self) -> bool:
        return not any(isinstance(device, Live) for device in self.fleet.scenario.device.values())

    def _speeds(self) -> dict[str, float]:
        """Return each verifier's capacity in tokens per second. Live devices are assumed to be equal."""
        scenario, verified = self.fleet.scenario, self.fleet.meter.window.verified
        speeds: dict[str, float] = {}
        for name in self.fleet.verified:
            group = self.fleet.group_of(name)
            if not self._modelled or not verified.rounds:
                speeds[name] = 1.0
                continue
            where = f"device.{group.device}"
            device = device_model(
                scenario.device[group.device], Path(scenario.folder), "verifier", where, scenario.device
            )
            speeds[name] = group.slots * speed_of(device, verified, max_batch_size(scenario, verified))
        return speeds


def capacity_of(scenario: Scenario, verified: Verified) -> float:
    """Return the ideal tokens per second of all verifiers, given this run's average round, or 0 if unknown."""
    if not verified.rounds or any(isinstance(device, Live) for device in scenario.device.values()):
        return 0.0
    max_batch, total = max_batch_size(scenario, verified), 0.0
    for group in scenario.group:
        if "verifier" in group.roles:
            device = scenario.device[group.device]
            model = device_model(device, Path(scenario.folder), "verifier", f"device.{group.device}", scenario.device)
            total += group.count * group.slots * speed_of(model, verified, max_batch)
    return total


def max_batch_size(scenario: Scenario, verified: Verified) -> int:
    """Return the maximum number of this run's average sessions that fit in one forward pass."""
    limits, rounds = scenario.verifying, verified.rounds
    max_batch = min(limits.max_sessions, limits.max_rows * rounds // (rounds + verified.nodes))
    if limits.kv_tokens:
        max_batch = min(max_batch, limits.kv_tokens * rounds // max(verified.context, 1))
    return max(1, max_batch)


def speed_of(device: DeviceModel, verified: Verified, most: int) -> float:
    """Return a device's best tokens per second over batches of 1 to ``most`` sessions.

    Each session has the rows, tokens, context and prefill of an average round, taken from the totals in ``verified``.
    A ``fused`` device prefills in the same forward pass that scores drafts; others need a separate pass.
    """
    rounds, best = verified.rounds, 0.0
    for sessions in range(1, most + 1):
        rows, context, positions = (
            round(sessions * total / rounds) for total in (rounds + verified.nodes, verified.context, verified.prefill)
        )
        if device.fused or not positions:
            pass_s = device.seconds(rows, sessions, context, positions, _median)
        else:
            pass_s = device.seconds(rows, sessions, context, 0, _median)
            pass_s += device.seconds(0, 0, context // sessions, positions, _median)
        best = max(best, sessions * verified.tokens / rounds / (pass_s + device.between(sessions)))
    return best


def _median() -> float:
    """Stand in for the random number generator, so that devices return their median time."""
    return 0.5
