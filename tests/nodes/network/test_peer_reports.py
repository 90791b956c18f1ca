"""State reports between nodes: which roles may send each field, and conversion from the STATUS of version 0.4.0."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock

from dsdproto._placement import authorized
from dsdproto.registry import Feature, ModelState, Role
from dsdproto.wire import messages as m
from dsdproto.wire.schema import validate
from reference_nodes.control._cluster_load import cluster_of
from reference_nodes.control._cluster_view import machines_of
from reference_nodes.control._model_register import DesiredModel
from reference_nodes.control.placement import Machine, ModelCapacity, plan
from reference_nodes.network._legacy_reports import from_status, to_facts
from reference_nodes.network._peer_reports import Peer, PeerReports
from tests.support.wire_samples import HELLO, sample

STATUS_V04 = json.loads((Path(__file__).parents[2] / "released" / "status-0.4.0.json").read_text())
DESIRED = DesiredModel(3, "m")  # version 3 of the cluster's model setting, which selects the model "m"
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3) | st.just("x" * 300),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(["stamp", "model", "whole"]), inner),
    max_leaves=4,
)


def test_each_field_needs_its_role() -> None:
    """If the sender's certificate restricts its roles, the fields of other roles are dropped from its report."""
    full = sample(m.PeerReport, full=True)
    full = replace(full, wanted=(m.ModelName(name="m"),), addresses=m.Addresses(neighbours=(sample(m.Neighbour),)))
    full = replace(full, keep_alive=(sample(m.KeepAlive),))
    assert authorized(full, None) == full
    for role, field in ((Role.DRAFTER, None), (Role.CLIENT, "wanted"), (Role.VERIFIER, "head"), (Role.LEADER, "load")):
        expected = m.PeerReport(addresses=m.Addresses(), **({field: getattr(full, field)} if field else {}))
        expected = replace(expected, keep_alive=full.keep_alive if role is Role.CLIENT else (), leaving=full.leaving)
        assert authorized(full, {role}) == expected
    assert authorized(replace(full, voter_stopped=1), {Role.VOTER}).voter_stopped == 1


def test_legacy_status_round_trips() -> None:
    report, facts = from_status(STATUS_V04), STATUS_V04["up"]["facts"]
    # The node has loaded the whole model, which is encoded as the layer range (0, 0).
    assert report.node.holds == (0, 0) and report.addresses.own == STATUS_V04["address"]
    assert {ModelState(model.state) for model in report.node.models} == {ModelState.ACTIVE, ModelState.STORED}
    assert to_facts(report.node) == facts | {"idle": dict.fromkeys(facts["idle"], 0.0)}


@given(
    st.sampled_from([(key,) for key in STATUS_V04] + [("up", "facts", key) for key in STATUS_V04["up"]["facts"]]), JSON
)
def test_malformed_status_does_not_break_placement(path: tuple[str, ...], value: object) -> None:
    document = section = json.loads(json.dumps(STATUS_V04))
    for key in path[:-1]:
        section = section[key]
    section[path[-1]] = value
    for each in (document, value):
        validate(report := from_status(each))
        cluster_of(each, "m")
        desired = DesiredModel(1, STATUS_V04["up"]["model"])
        # Layer placement must still include this machine, which permanently hosts the whole model.
        assert "me" in plan(*machines_of(Machine("me", (0, 0), keeps=True), 1, [Peer(HELLO, report)], desired))


def test_a_limited_node_cannot_change_the_number_of_layers() -> None:
    """A peer with a role-restricted certificate counts only as a stage within the model, with no spare capacity."""
    # This machine has loaded the first 8 of 16 layers, and has memory for only 8.
    me = Machine("me", (0, 8), room=ModelCapacity(False, 8, 8))
    stage = replace(sample(m.ModelOffer), role=int(Role.STAGE), name="m")
    head = m.PeerReport(head=m.HeadReport(model="m", layers=500, own=400, complete=1))
    for offered_layers, report, expected_layers in (
        ((8, 16), None, (8, 16)),
        ((8, 99), None, None),
        ((0, 16), None, None),
        (None, head, None),
    ):
        peer = Peer(replace(HELLO, models=(replace(stage, layers=offered_layers),)), report, limited=True)
        (_, other), layers = machines_of(me, 16, [peer], DESIRED)
        assert (layers, other.holds, other.room) == (16, expected_layers, ModelCapacity())


def test_a_brief_report_keeps_the_last_addresses_and_load():
    reports = PeerReports(Mock(), m.PeerReport)
    link = Mock(features=(Feature.PLACEMENT,))
    full = sample(m.PeerReport, full=True)
    assert full.addresses and full.load
    reports.take(link, full)
    reports.take(link, m.PeerReport())
    assert reports.of(link) == m.PeerReport(addresses=full.addresses, load=full.load)


@pytest.mark.parametrize(
    ("first_role", "delays_s", "waited_s", "num_reports"),
    [
        pytest.param(Role.LEADER, [3.5], 3.5, 1, id="late"),
        pytest.param(Role.LEADER, [3.5, 60], 3.5, 1, id="late and silent"),
        pytest.param(Role.LEADER, [0, 60], 1, 1, id="prompt and silent"),
        pytest.param(Role.LEADER, [60], 10, 0, id="silent"),
        pytest.param(Role.DRAFTER, [60], 1, 0, id="silent drafter"),
        pytest.param(Role.DRAFTER, [0, 3.5], 3.5, 2, id="prompt drafter and late leader"),
    ],
)
def test_gather_waits_longer_only_for_the_first_leader(first_role, delays_s, waited_s, num_reports):
    """A machine that is loading a new model can report late, while it still offers the old one."""
    hello = replace(HELLO, roles=(Role.LEADER,), features=(Feature.PLACEMENT,))
    links = [Mock(since=0.0, features=hello.features, peer=hello) for _ in delays_s]
    links[0].peer = replace(hello, roles=(first_role,))
    reports = PeerReports(Mock(links=dict(enumerate(links))), m.PeerReport)

    async def report(link, delay_s):
        await trio.sleep(delay_s)
        reports.take(link, m.PeerReport())

    async def main():
        async with trio.open_nursery() as nursery:
            for link, delay_s in zip(links, delays_s):
                nursery.start_soon(report, link, delay_s)
            peers = await reports.gather()
            assert trio.current_time() == waited_s
            assert sum(peer.report is not None for peer in peers) == num_reports

    trio.run(main, clock=MockClock(autojump_threshold=0))
