"""Extract the leader's measurements that a joining machine needs to choose its roles."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from dsdproto.wire.messages import LeaderLoad
from reference_nodes._display.status_view import StatusView
from reference_nodes.draft_models import curve
from reference_nodes.network._legacy_reports import from_status


@dataclass(frozen=True, slots=True)
class ClusterLoad:
    """A cluster's current load and drafters, as its leader reports them."""

    drafting: tuple[str, ...] = ()
    """the draft models in use on machines other than the leader's"""
    crowd: float = 0.0
    """fraction of the verifier that other sessions use, 0 to 1"""
    rows: tuple[float, ...] = ()
    """relative time of the target's forward pass with 0, 1, 2, ... draft tokens; empty if unknown"""
    local_drafter: str = ""
    """the draft model that shares the leader's machine with the target, if any"""
    draft_head: bool = False
    """whether the target runs with a draft head"""


@dataclass(frozen=True, slots=True)
class DrafterStats:
    """A leader's statistics on one machine's drafts."""

    drafted: int
    """draft tokens that the machine has sent since the leader's node started"""
    speedup: float | None
    """speedup from all drafters, as measured by the leader; None until measured"""
    resting: bool
    """whether the leader has paused this drafter because it adds almost nothing to the others"""


def cluster_of(document: Mapping[str, Any], target: str) -> ClusterLoad:
    """Parse the status document of a leader of version 0.4.0 or earlier that serves ``target``."""
    return _from_load(from_status(document).load, target)


def _from_load(load: LeaderLoad | None, target: str) -> ClusterLoad:
    """Convert a leader's load report. Pass times are used only if one has four or more draft tokens."""
    if load is None:
        return ClusterLoad()
    single_row_us = load.forward_us[0] if load.forward_us else 0
    # A batch that took longer than one pass per token was stalled, such as by paging in the weights. Ignore it.
    relative_times = {
        drafts: pass_us / single_row_us
        for drafts, pass_us in enumerate(load.forward_us)
        if 0 < pass_us <= (drafts + 1) * single_row_us
    }
    drafting = tuple(each.name for each in load.drafters if each.name != target)
    return ClusterLoad(drafting, load.crowd / 100, curve(relative_times) if max(relative_times, default=0) >= 4 else ())


def parse_drafter_stats(document: Mapping[str, Any], node: str) -> DrafterStats | None:
    """Return the statistics in a leader's status for the drafter with ID ``node``, or None if it has not drafted."""
    leader = StatusView(document)["leader"]
    counters = [entry for entry in leader["totals"]["drafters"] if entry["node"].text == node]
    if not counters:
        return None
    speedups = [float(timing["speedup"].number) for timing in leader["paces"] if timing["speedup"].value is not None]
    paused = any(each["node"].text == node and each["resting"].value is True for each in leader["drafters"])
    return DrafterStats(int(counters[0]["drafted"].number), max(speedups, default=None), paused)
