"""The adapter for reference nodes up to version 0.4.0, which put their reports into STATUS and poll for them.

This is the only code that acts on the content of STATUS. It is used only on links whose peer is such a node. Its input
must meet the field limits of PEER_REPORT, and passes the same check against the certificate's roles.

STATUS is a node's JSON diagnostics document. PEER_REPORT is the typed message in which newer nodes send what model
placement needs: their addresses, the models and layers that they hold, how many layers they could hold, and their load.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from typing import Any

import trio

from dsdproto._durations import wire_us
from dsdproto._placement import authorized
from dsdproto.errors import LocalError
from dsdproto.identity import IdentityError, parse_node_id
from dsdproto.registry import MAX_LAYERS, MAX_LOCAL_MODELS, MAX_NEIGHBOURS, MAX_REASON, Feature, ModelState, Role
from dsdproto.wire import messages as m
from dsdproto.wire.schema import validate
from reference_nodes._display.status_view import StatusView
from reference_nodes._local.terminal_output import clipped
from reference_nodes._local.text_files import from_json
from reference_nodes.network._own_report import leader_load
from reference_nodes.network.link import Link

POLL_INTERVAL_S = 2.0
MAX_BYTES_PER_S = 20_000
"""Maximum STATUS traffic from one peer. A busy leader's document is long, and sending it delays its rounds."""
CLIENT_CHECK_S = 0.25
ACTIVE_S = 10.0
"""Seconds after its last use for which a model is reported as ACTIVE."""

OnReport = Callable[[Link, m.PeerReport], None]


def is_legacy_peer(link: Link) -> bool:
    """Return whether the peer is a reference node from before the placement extension."""
    peer = link.peer
    return peer is not None and Feature.PLACEMENT not in peer.features and peer.agent.startswith("dsdp-reference/")


async def request_report(link: Link, on_report: OnReport) -> int:
    """Request STATUS once, pass on its report, and return the length of the document."""
    text, document = "", None
    with suppress(trio.EndOfChannel, ValueError):
        document = from_json(text := await link.ask_status())
    on_report(link, authorized(from_status(document), link.certified))
    return len(text)


async def poll(link: Link, on_report: OnReport) -> None:
    """Keep a peer's report current for as long as its link is up."""
    client, answered = link.peer is not None and set(link.peer.roles) <= {Role.CLIENT}, 0
    while link.up:
        # A client that waits for a model keeps requesting STATUS. Other clients have nothing to report.
        if client and link.status_requests < answered + 2:
            await trio.sleep(CLIENT_CHECK_S)
            continue
        answered = link.status_requests
        await trio.sleep(max(POLL_INTERVAL_S, await request_report(link, on_report) / MAX_BYTES_PER_S))
        if client and link.status_requests < answered + 2:
            on_report(link, m.PeerReport())


def from_status(document: object) -> m.PeerReport:
    """Convert a STATUS document (any JSON value) to a report. The report is empty if a field is out of bounds."""
    status, neighbours = StatusView(document), []
    for link in status["links"]:
        # Version 0.3.0 has no `listens`, but the address of a link that it dialed is as good.
        for address in list(link["listens"])[:2] or [link["address"]] * bool(link["dialed"]):
            with suppress(IdentityError):
                neighbours.append(m.Neighbour(node_id=parse_node_id(link["node"].text), address=address.text))
    report = m.PeerReport(
        addresses=m.Addresses(own=status["address"].text or None, neighbours=tuple(neighbours[:MAX_NEIGHBOURS])),
        wanted=tuple(m.ModelName(name=name.string) for name in status["asks"])[: m.MAX_MODELS],
        head=_head(status["group"]),
        node=_node(status["up"]["facts"]),
        load=_load(status),
    )
    with suppress(LocalError):
        validate(report)
        return report
    return m.PeerReport()


def _head(group: StatusView) -> m.HeadReport | None:
    """Convert the report of a split model's head, the node with its first layers. None if the peer is not one."""
    if len(own_range := _numbers(group["here"])) != 2:
        return None
    return m.HeadReport(
        model=group["model"].string,
        layers=int(group["layers"].number) or MAX_LAYERS,
        own=own_range[1],
        complete=int(bool(group["whole"])),
        others=tuple(number for span in group["elsewhere"] for number in _numbers(span)),
    )


def _load(status: StatusView) -> m.LeaderLoad | None:
    if not (leader := status["leader"]):
        return None
    links = [link for link in status["links"] if "drafter" in [role.text for role in link["roles"]]]
    seen = max((pace["forwards_ms"] for pace in leader["paces"]), key=lambda x: len(x.items()), default=StatusView({}))
    return leader_load(
        [model.string for link in links for model in link["models"]],
        max((pace["crowd"].number for pace in leader["paces"]), default=0.0),
        {rows: seen[str(rows)].number / 1000 for rows in range(1, 17)},
    )


def _node(facts: StatusView) -> m.NodeReport | None:
    """Convert ``up.facts``, the placement state of a ``dsdp up`` node. The inverse of :func:`to_facts`."""
    if not isinstance(facts.value, dict):
        return None
    wish, room, seconds = facts["wish"], facts["room"], facts["seconds"]
    models = [
        m.LocalModel(name=name, state=int(ModelState.ACTIVE if idle.number < ACTIVE_S else ModelState.LOADED))
        for name, idle in facts["idle"].items()
    ]
    models += [m.LocalModel(name=name.string, state=int(ModelState.LOADING)) for name in [facts["loading"]] if name]
    for name, reason in facts["refused"].items():
        models.append(m.LocalModel(name=name, state=int(ModelState.FAILED), reason=clipped(reason.text, MAX_REASON)))
    models += [m.LocalModel(name=name.string, state=int(ModelState.STORED)) for name in facts["shelf"]]
    fit = m.MemoryFit(whole=int(bool(room["whole"])), head=int(room["head"].number), stage=int(room["stage"].number))
    return m.NodeReport(
        desired=m.DesiredModel(stamp=int(wish["stamp"].number), name=wish["model"].string) if wish else None,
        follows=int(bool(facts["follows"])),
        pinned=int(bool(facts["fixed"])),
        busy=int(bool(facts["busy"])),
        layers=int(facts["layers"].number) or 1,
        holds=_numbers(facts["holds"]) or None,
        ready=int(bool(facts["ready"])),
        room=fit if room else None,
        keeps=int(bool(facts["keeps"])),
        drafts=int(bool(facts["drafts"])),
        stored=int(bool(facts["stored"])),
        forward_us=None if seconds.value is None else wire_us(seconds.number),
        models=tuple(models[:MAX_LOCAL_MODELS]),
        api=facts["api"].string or None,
    )


def _numbers(values: StatusView) -> tuple[int, ...]:
    return tuple(int(value.number) for value in values)


def to_facts(report: m.NodeReport) -> dict[str, Any]:
    """Return the field ``up.facts`` of STATUS, in which version 0.4.0 looks for this node's report."""
    desired, room = report.desired, report.room
    idle = {int(ModelState.ACTIVE): 0.0, int(ModelState.LOADED): ACTIVE_S}
    return {
        **{name: bool(getattr(report, name)) for name in ("follows", "ready", "keeps", "drafts", "stored", "busy")},
        "wish": desired and {"stamp": desired.stamp, "model": desired.name},
        "layers": report.layers,
        "holds": report.holds and list(report.holds),
        "room": room and asdict(room) | {"whole": bool(room.whole)},
        "fixed": bool(report.pinned),
        "seconds": report.forward_us and report.forward_us / 1e6,
        "idle": {model.name: idle[model.state] for model in report.models if model.state in idle},
        "loading": next((model.name for model in report.models if model.state == ModelState.LOADING), None),
        "shelf": [model.name for model in report.models if model.state == ModelState.STORED],
        "refused": {model.name: model.reason or "" for model in report.models if model.state == ModelState.FAILED},
        "api": report.api,
    }
