"""Summarize a leader's status document for the web UI's cluster sidebar. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from reference_nodes._display.speedup import reported_speedup
from reference_nodes._display.status_view import StatusView, is_engine_entry
from reference_nodes._display.status_view import short as short
from reference_nodes.paths import DEFAULT_NAME


def cluster_view(status: Mapping[str, Any], here: str) -> dict[str, Any]:
    """Return the cluster's nodes, each one's share of the generated tokens, and the generation speed.

    :param status: a leader's status (:func:`reference_nodes.status.status_document`). Any content is tolerated.
    :param here: short id of the node that serves the web UI.
    """
    document = StatusView(status)
    leader, totals = document["leader"], document["leader"]["totals"]
    tokens, accepted = _count(totals["tokens"]), _count(totals["accepted"])
    drafters = {_id(item): item for item in totals["drafters"]}
    nodes: dict[str, dict[str, Any]] = {}
    for entry in filter(_id, (document, *document["links"])):
        if not is_engine_entry(entry):
            nodes.setdefault(_id(entry), _node(entry))
    failed_audits = {_id(item): _count(item["wrong"]) for item in leader["audits"]["verifiers"]}
    targets = [node for node in nodes.values() if "verifier" in node["roles"]]
    for node in nodes.values():
        drafter = drafters.get(node["node"], StatusView(None))
        drafted = _count(drafter["drafted"])
        generated = _count(drafter["accepted"]) + (tokens - accepted if targets == [node] else 0)
        node |= {
            "here": node["node"] == here,
            # With several verifiers, the leader does not count which one generated the undrafted tokens.
            "share": round(generated / tokens, 3) if tokens and (len(targets) < 2 or node not in targets) else None,
            "acceptance": round(_count(drafter["accepted"]) / drafted, 3) if drafted else None,
            "wrong": failed_audits.get(node["node"], 0),
        }
    # The leader reports one speed per verifier. Show the first that has been measured.
    speed = next((speed for speed in leader["paces"] if speed["tokens_per_s"].number), StatusView(None))
    return {
        "leader": _id(document),
        "nodes": list(nodes.values()),
        "sessions": len(list(leader["sessions"])) + _count(leader["sessions_left_out"]),
        "tokens": tokens,
        "takeovers": _count(totals["takeovers"]),
        "tokens_per_s": speed["tokens_per_s"].number or None,
        "alone_tokens_per_s": speed["alone_tokens_per_s"].number or None,  # without drafts
        "speedup": reported_speedup(speed),
        "resting": any(speed["resting"] for speed in leader["paces"]),  # Drafting is paused.
    }


def _id(entry: StatusView) -> str:
    return short(entry["node"].text)


def _count(field: StatusView) -> int:
    return int(field.number)


def _node(entry: StatusView) -> dict[str, Any]:
    return {
        "node": _id(entry),
        "name": _name(entry),
        "roles": [role.text for role in entry["roles"]],
        "models": [item.text or item["name"].text for item in entry["models"]],
        "rtt_ms": None if entry["rtt_ms"].value is None else round(entry["rtt_ms"].number, 1),
    }


def _name(entry: StatusView) -> str:
    """Return a node's display name: the configured name, else its host name, else an empty string."""
    name = entry["machine_name"].text or entry["name"].text
    return entry["machine"].text or name if name in ("", DEFAULT_NAME) else name
