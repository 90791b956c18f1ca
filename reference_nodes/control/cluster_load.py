"""Extract the leader's measurements that a joining machine needs to choose its roles."""

from __future__ import annotations

from dataclasses import dataclass

from dsdproto.wire.messages import LeaderLoad
from reference_nodes.draft_models import curve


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
