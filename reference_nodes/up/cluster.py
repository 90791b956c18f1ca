"""What a cluster's leader has measured that matters for the next machine."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from dsdproto.wire.messages import LeaderLoad
from reference_nodes._display.status_view import StatusView
from reference_nodes.draft_models import curve
from reference_nodes.network._legacy_reports import from_status


@dataclass(frozen=True, slots=True)
class Cluster:
    drafting: tuple[str, ...] = ()
    """models that machines beside the leader's draft with"""
    crowd: float = 0.0
    """share of its verifier that a session leaves to others, 0 to 1"""
    rows: tuple[float, ...] = ()
    """what a forward of its target takes with none, one and more drafts, in forwards without; empty: not known"""


@dataclass(frozen=True, slots=True)
class Account:
    """What a leader says of the drafts of one machine."""

    drafted: int
    """tokens that it has sent since the leader's node began"""
    speedup: float | None
    """by all drafts, as the leader measures it; None: not yet"""
    resting: bool
    """they add next to nothing to those of others"""


def cluster_of(document: Mapping[str, Any], target: str) -> Cluster:
    """From the status document of a leader up to version 0.4.0 that serves ``target``."""
    return _from_load(from_status(document).load, target)


def _from_load(load: LeaderLoad | None, target: str) -> Cluster:
    if load is None:
        return Cluster()
    alone = load.forward_us[0] if load.forward_us else 0
    # Rows that took longer together than one by one waited for something else, as a first forward does for its weights.
    seen = {drafts: took / alone for drafts, took in enumerate(load.forward_us) if 0 < took <= (drafts + 1) * alone}
    drafting = tuple(each.name for each in load.drafters if each.name != target)
    return Cluster(drafting, load.crowd / 100, curve(seen) if max(seen, default=0) >= 4 else ())


def account_of(document: Mapping[str, Any], node: str) -> Account | None:
    """What a leader's status says of the drafter with this node id; None: it has not drafted there."""
    leader = StatusView(document)["leader"]
    shares = [share for share in leader["totals"]["drafters"] if share["node"].text == node]
    if not shares:
        return None
    known = [float(pace["speedup"].number) for pace in leader["paces"] if pace["speedup"].value is not None]
    resting = any(each["node"].text == node and each["resting"].value is True for each in leader["drafters"])
    return Account(int(shares[0]["drafted"].number), max(known, default=None), resting)
