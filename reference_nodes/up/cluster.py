"""What a cluster's leader tells of itself that matters for the next machine. Its document is a stranger's text."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from reference_nodes.draft_models import curve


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
    """From the status document of a leader that serves ``target``. What is not as expected is left out."""
    leader = _map(document.get("leader"))
    drafting = [
        str(model)
        for link in _maps(document.get("links"))
        if "drafter" in _list(link.get("roles"))
        for model in _list(link.get("models"))
        if model != target
    ]
    paces = list(_maps(leader.get("paces")))
    crowd = max((_number(pace.get("crowd")) for pace in paces), default=0.0)
    return Cluster(tuple(dict.fromkeys(drafting)), crowd, next(filter(None, map(_rows, paces)), ()))


def account_of(document: Mapping[str, Any], node: str) -> Account | None:
    """What a leader says of the drafter with this node id; None: it has not drafted there."""
    leader = _map(document.get("leader"))
    shares = [share for share in _maps(_map(leader.get("totals")).get("drafters")) if share.get("node") == node]
    if not shares:
        return None
    known = [_number(pace["speedup"]) for pace in _maps(leader.get("paces")) if pace.get("speedup") is not None]
    resting = any(each.get("node") == node and each.get("resting") is True for each in _maps(leader.get("drafters")))
    return Account(int(_number(shares[0].get("drafted"))), max(known, default=None), resting)


def _rows(pace: Mapping[str, Any]) -> tuple[float, ...]:
    """Enough must have been measured: forwards without drafts, and others with several."""
    seen = {int(rows): _number(took) for rows, took in _map(pace.get("forwards_ms")).items() if str(rows).isdigit()}
    # Rows that took longer together than one by one waited for something else, as a first forward does for its weights.
    seen = {rows: took for rows, took in seen.items() if took <= rows * seen.get(1, 0.0)}
    if not seen.get(1) or max(seen) < 5:
        return ()
    return curve({rows - 1: took / seen[1] for rows, took in seen.items() if rows > 0})


def _map(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}


def _list(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def _maps(value: object) -> Iterable[Mapping[str, Any]]:
    return (each for each in _list(value) if isinstance(each, Mapping))


def _number(value: object) -> float:
    return float(value) if isinstance(value, int | float) and value == value and value >= 0 else 0.0
