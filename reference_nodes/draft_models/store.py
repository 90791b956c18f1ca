"""Store a leader's drafting measurements beside its identity, so that a restart does not have to repeat them.

The file holds timings and hit counts, never text. If it is damaged or deleted, the leader measures again.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from dataclasses import astuple
from pathlib import Path
from typing import Any

import trio

from dsdproto._scheduler.drafter import DrafterEstimate, Pairing
from dsdproto._scheduler.estimates import Duration, HitRate
from dsdproto._scheduler.forward_time import CONTEXT, ForwardTime
from dsdproto._scheduler.planner import DraftPlanner, find_planner
from dsdproto._scheduler.tuning import MIN_PASS_S
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader
from reference_nodes.paths import replace_file

log = logging.getLogger("dsdp.node")

FILE = "drafting.json"
VERSION = 1
SAVE_INTERVAL_S = 10.0
RESTORED_SAMPLES = 4
"""Weight of a stored time. It is low, because the thread count or the device may have changed."""

Planners = dict[tuple[bytes, str], DraftPlanner]
"""By the verifier's node id and the target's name, the measured times of that target and of its drafters."""


async def persist(machine: NodeMachine, directory: Path) -> None:
    """Restore the measurements, then save them whenever the leader is idle and when the task is cancelled."""
    path = directory / FILE
    planners = load(path)
    saved = _passes(planners)
    try:
        while True:
            # `dsdp up` can add and remove the leader role while the node runs.
            if isinstance(leader := machine.roles.get(Role.LEADER), Leader):
                planners.update(leader.planners)
                leader.planners = planners
                if not leader.sessions and _passes(planners) != saved:
                    saved = _passes(planners)
                    await trio.to_thread.run_sync(_write, path, encode(planners))
            await trio.sleep(SAVE_INTERVAL_S)
    finally:
        if _passes(planners) != saved:
            _write(path, encode(planners))


def _passes(planners: Planners) -> int:
    """Count the timed forward passes, to detect new measurements. Targets too fast to time reliably are ignored."""
    return sum(each.forward.passes for each in planners.values() if each.forward.single_row >= MIN_PASS_S)


def _write(path: Path, data: bytes) -> None:
    try:
        replace_file(path, data, 0o600)
    except OSError as error:
        log.info("cannot save %s, so drafters will be measured again after a restart: %s", path, error)


def encode(planners: Planners) -> bytes:
    """Serialize the measurements. ``second`` is the hit rate of a drafter's second choice where its first was wrong."""
    targets = [
        {
            "verifier": verifier.hex(),
            "model": model,
            "log_seconds": planner.forward.mean[:CONTEXT],
            "drafters": [
                {
                    "node": node.hex(),
                    "model": name,
                    "acceptance": astuple(costs.acceptance),
                    "second": astuple(costs.second),
                    "step_s": costs.step.seconds,
                    "prefill_s": costs.prefill.seconds,
                    **({"instance": costs.instance.hex()} if costs.instance else {}),
                }
                for (node, name), costs in planner.drafters.items()
                if (node, name) in planner.pairings
            ],
        }
        for (verifier, model), planner in planners.items()
        if planner.forward.passes
    ]
    return json.dumps({"v": VERSION, "targets": targets}).encode()


def load(path: Path) -> Planners:
    """Return the stored measurements, or none if the file is missing or unreadable."""
    try:
        stored = json.loads(path.read_bytes())
        targets = stored["targets"] if stored["v"] == VERSION else []
        planners: Planners = {}
        for each in targets:
            _restore(find_planner(planners, bytes.fromhex(each["verifier"]), str(each["model"])), each)
        return planners
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, LookupError, TypeError, OverflowError, RecursionError) as error:
        log.warning("ignoring %s (%s); drafters will be measured again", path, error)
        return {}


def _restore(planner: DraftPlanner, stored: dict[str, Any]) -> None:
    planner.forward = ForwardTime.restored(_numbers(stored["log_seconds"], CONTEXT, -20.0, 20.0))
    for each in stored["drafters"]:
        acceptance, second = (HitRate(*_numbers(each[name], 2)) for name in ("acceptance", "second"))
        times = _numbers([each["step_s"], each["prefill_s"]], 2)
        step, prefill = (Duration(seconds, RESTORED_SAMPLES if seconds else 0) for seconds in times)
        name = bytes.fromhex(each["node"]), str(each["model"])
        instance = bytes.fromhex(each["instance"]) if "instance" in each else b""  # Some files lack it.
        # Some files measure a drafter separately with each verifier. The longest record counts.
        if name not in planner.drafters or acceptance.trials > planner.drafters[name].acceptance.trials:
            planner.drafters[name] = DrafterEstimate(acceptance, second, step, prefill, instance=instance)
        planner.pairings[name] = Pairing(planner.drafters[name], instance=instance)


def _numbers(values: Iterable[Any], count: int, low: float = 0.0, high: float = 1e4) -> list[float]:
    numbers = [float(value) for value in values]
    if len(numbers) != count or not all(low <= number <= high for number in numbers):
        raise ValueError(f"invalid saved drafter measurements: expected {count} numbers between {low:g} and {high:g}")
    return numbers
