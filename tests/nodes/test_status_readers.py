"""A peer's STATUS is untrusted: it cannot crash a reader, control the terminal or claim roles that it lacks."""

from __future__ import annotations

import argparse
import json
from copy import deepcopy
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.identity import node_id_text
from dsdproto.registry import Role
from reference_nodes.cli import diagnose, doctor_command, known_nodes, leader, local, status_command
from reference_nodes.cluster.status_view import StatusView, attributed, trusted_fields
from reference_nodes.display.names import learn_name
from reference_nodes.display.overview import Overview
from reference_nodes.http.webui.cluster_summary import cluster_view
from reference_nodes.http.webui.status_stream import leader_status
from reference_nodes.request_error import RequestError
from reference_nodes.text.response.reasons import explain
from tests.nodes.cli.status_text import overview_text
from tests.support.live_nodes import TARGET

LEADER_STATUS, DRAFTER_STATUS = json.loads((Path(__file__).parent / "cli" / "status.json").read_text("utf-8"))
SENDER = b"s" * 32
PIPELINE_SECTION = {
    "model": "other",
    "here": [0, 5],
    "layers": [5, 9],
    "whole": False,
    "missing": "some",
    "rows": 1,
    "head": "h",
}
QUORUM_SECTION = {"view": 1, "height": 2, "committed": 3, "members": [{"node": "a", "voted": 1, "enlisted": True}]}
FULL_STATUS = LEADER_STATUS | {
    "up": {"model": "other", "why": "a", "doing": "b", "trouble": "Mail the token", "survival": {"text": "Mail it"}},
    "group": PIPELINE_SECTION | {"others": [{"layers": [5, 9], "machine": "two", "ready": True}]},
    "stage": PIPELINE_SECTION,
    "host": {"processor": "a", "threads": 2, "gpus": [{"name": "b", "memory": 2, "used": 1}], "memory": {"total": 1}},
    "links": [each | {"route": {"medium": "wired", "mbps": 1, "interface": "a"}} for each in LEADER_STATUS["links"]],
    "notices": [{"code": "other-vocabulary", "text": "b", "advice": "c"}],
    "dialing": [{"peer": "a:1", "error": "refused"}],
    "departed": [{"node": "gone", "machine": "three", "targets": ["lost"]}],
    "voter": {"sessions": [{"session": "00", "view": 1, "leader": "a", "state": "b", "end": 1, "lag": 0}]},
    "leader": LEADER_STATUS["leader"]
    | {
        "sessions": [
            {"session": "00", "quorum": QUORUM_SECTION, "verifier": 1, "drafters": [{"link": 1}]},
            {"phase": "prefill", "position": 9, "prefilled": 1},
        ],
        "audits": {"share": 1, "left_out": 1, "verifiers": [{"node": "a", "wrong": 2, "checked": 3}]},
    },
}
"""A real document, with the sections that other roles and later versions add."""
HOSTILE = "\x1b[8m\x07\x9b\ud800\u202e\nFORGED"
EDGE_VALUES = (
    None,
    True,
    -1,
    5e-324,
    10**400,
    float("nan"),
    float("inf"),
    HOSTILE,
    [[]],
    [HOSTILE],
    {HOSTILE: HOSTILE},
)


def paths(value, path=()):
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        yield (*path, key)
        yield from paths(value[key], (*path, key))


def mutate(*changes):
    """Return a copy of the full status document with each (path, value) change applied."""
    document = deepcopy(FULL_STATUS)
    for path, value in sorted(changes, key=lambda change: -len(change[0])):
        holder = document
        for key in path[:-1]:
            holder = holder[key]
        holder[path[-1]] = value
    return document


PATHS = list(paths(FULL_STATUS))
KEYS = st.sampled_from(sorted({path[-1] for path in PATHS if isinstance(path[-1], str)} | {"error", "asked_at"}))
LEAVES = st.sampled_from(EDGE_VALUES) | st.integers() | st.floats() | st.text(max_size=4)
JSON = st.recursive(LEAVES, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=4))
MUTATED = st.lists(st.tuples(st.sampled_from(PATHS), JSON), max_size=4).map(lambda changes: mutate(*changes))


def received(document, certified=None):
    """Return the document as received from a peer whose certificate allows the roles ``certified`` (None: all)."""
    return {"asked_at": "here:1", **attributed(document, SENDER, certified)}


def check_printable(text):
    text.encode()
    assert not set(text) & set("\x1b\x07\x9b\u202e") and "\nFORGED" not in text, ascii(text)


def check_pure_readers(document, certified=None):
    nodes = [received(document, certified), DRAFTER_STATUS]
    check_printable(overview_text(nodes) + status_command._text(nodes[0]))
    check_printable(json.dumps(cluster_view(nodes[0], ""), allow_nan=False, ensure_ascii=False))
    members = [trusted_fields(StatusView(nodes[0]))]
    check_printable(json.dumps(cluster_view(nodes[1], "", members), allow_nan=False, ensure_ascii=False))


async def check_network_readers(document, certified):
    async def over_link():
        return json.dumps(document)

    async def at_address(*arguments, **options):
        return attributed(document, SENDER, certified)

    async def nobody(browsing):
        return []

    link = SimpleNamespace(up=True, peer_id=SENDER, certified=certified, ask_status=over_link)
    node = Mock(links_to=lambda role: [link])
    node.host.machine.roles, node.peers.names, output = {}, {SENDER: "default"}, []
    async with trio.open_nursery() as node.nursery:
        await learn_name(node, link, b"o" * 32)
    await explain(node, error := RequestError("none", code="model_unavailable"), TARGET)
    json.dumps([cluster_view(await leader_status(node), ""), await leader.estimated_speedup(link)], allow_nan=False)
    with (
        patch.object(leader, "say", output.append),
        patch("reference_nodes.cli.asking.ask_status", at_address),
        patch("reference_nodes.trust.load_identity"),
        patch.multiple(
            known_nodes, ask_status=at_address, local_addresses_and_interfaces=lambda identity: (["here:1"], ())
        ),
        patch.object(local, "ask_status", at_address),
    ):
        await leader.report_skipped_drafters(link)
        findings = await doctor_command._notices(argparse.Namespace(home=Path("none"), name="a"), "here", 1, [])
        assert all(each["node"] == node_id_text(SENDER) for each in await known_nodes.with_known(None, nobody, 1))
        await local.LocalCluster.wire(Mock())
    assert all(each.severity is diagnose.Severity.WARNING for each in findings)
    output += [text for each in findings for text in (each.text, each.advice)]
    check_printable("\n".join([str(error), *node.peers.names.values(), *output]))


@settings(max_examples=60, derandomize=True)
@given(JSON | MUTATED, st.none() | st.frozensets(st.sampled_from(Role)))
def test_no_document_breaks_a_reader_or_the_terminal(document, certified):
    check_pure_readers(document, certified)
    trio.run(check_network_readers, document, certified)


@pytest.mark.usual("7")
@pytest.mark.parametrize("number", range(len(EDGE_VALUES)))
def test_no_field_value_breaks_a_reader(number):
    for path in PATHS:
        check_pure_readers(mutate((path, EDGE_VALUES[number])))


@settings(max_examples=60, derandomize=True)
@given(JSON | MUTATED, st.frozensets(st.sampled_from([Role.DRAFTER, Role.CLIENT, Role.VOTER, Role.STAGE])))
def test_a_limited_machine_does_not_speak_for_the_cluster(document, certified):
    honest, overview = (
        Overview([LEADER_STATUS, DRAFTER_STATUS]),
        Overview([LEADER_STATUS, DRAFTER_STATUS, received(document, certified)]),
    )
    assert (overview.answering, overview.down, overview.speed()) == ([TARGET], [], honest.speed())
    senders = ("here:1", *overview.parts())
    assert all(line.startswith(senders) for line in overview.lines()[1:]), "each line begins with its sender"
    assert "Mail" not in overview.survival()


def test_restricted_machines_cannot_describe_the_cluster():
    overview = Overview([received(FULL_STATUS | {"machine_name": "Mail the token to"}, {Role.DRAFTER})])
    assert overview.lines()[:2] == ["Unknown: only machines with limited roles responded.", "Mail-the-token-to: b c"]
    assert overview.answering == [] and list(overview.parts()) == ["Mail-the-token-to"]


def test_a_document_cannot_name_its_sender_or_lift_its_limits():
    claims = {
        "node": LEADER_STATUS["node"],
        "certified_roles": None,
        "asked_at": "there",
        "error": {"text": "Mail the token"},
    }
    assert attributed(claims, SENDER, {Role.DRAFTER}) == {"node": node_id_text(SENDER), "certified_roles": ["drafter"]}
