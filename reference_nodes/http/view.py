"""What the page shows of a cluster, made of a leader's status document. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dsdproto.identity import SHORT_CHARACTERS
from reference_nodes.paths import DEFAULT_NAME


def short(node: str) -> str:
    """The beginning of a node id's text, as logs and ``dsdp`` show it."""
    return node.replace("-", "")[:SHORT_CHARACTERS]


def cluster_view(status: Mapping[str, Any], here: str) -> dict[str, Any]:
    """Nodes with their part in the text, and how fast it comes.

    :param status: of a leader (:func:`reference_nodes.status.status_document`), from this version or another.
    :param here: short id of the node that serves the page.
    """
    leader = status.get("leader", {})
    totals = leader.get("totals", {})
    tokens, accepted = totals.get("tokens", 0), totals.get("accepted", 0)
    parts = {short(item["node"]): item for item in totals.get("drafters", ())}
    nodes = {short(status["node"]): _node(status, None)}
    for link in status.get("links", ()):
        if link.get("node"):
            nodes.setdefault(short(link["node"]), _node(link, link.get("rtt_ms")))
    wrong = {short(item["node"]): item["wrong"] for item in leader.get("audits", {}).get("verifiers", ())}
    targets = [node for node in nodes.values() if "verifier" in node["roles"]]
    for node in nodes.values():
        part = parts.get(node["node"], {})
        drafted = part.get("drafted", 0)
        said = part.get("accepted", 0) + (tokens - accepted if targets == [node] else 0)
        node |= {
            "here": node["node"] == here,
            # The leader does not count which of several verifiers wrote what nobody had drafted.
            "share": round(said / tokens, 3) if tokens and (len(targets) < 2 or node not in targets) else None,
            "acceptance": round(part["accepted"] / drafted, 3) if drafted else None,
            "wrong": wrong.get(node["node"], 0),
        }
    pace: Mapping[str, Any] = next((pace for pace in leader.get("paces", ()) if pace.get("tokens_per_s")), {})
    return {
        "leader": short(status["node"]),
        "nodes": list(nodes.values()),
        "sessions": len(leader.get("sessions", ())) + leader.get("sessions_left_out", 0),
        "tokens": tokens,
        "takeovers": totals.get("takeovers", 0),
        "tokens_per_s": pace.get("tokens_per_s"),
        "alone_tokens_per_s": pace.get("alone_tokens_per_s"),
        "resting": any(pace.get("resting") for pace in leader.get("paces", ())),
    }


def _node(found: Mapping[str, Any], rtt: float | None) -> dict[str, Any]:
    models = [item if isinstance(item, str) else item["name"] for item in found.get("models", ())]
    return {
        "node": short(found["node"]),
        "name": _name(found),
        "roles": list(found.get("roles", ())),
        "models": models,
        "rtt_ms": None if rtt is None else round(rtt, 1),
    }


def _name(found: Mapping[str, Any]) -> str:
    """What people call a node: as they named it, else as its machine is called; empty where nobody says."""
    name: str = found.get("machine_name") or found.get("name") or ""
    return found.get("machine") or name if name in ("", DEFAULT_NAME) else name
