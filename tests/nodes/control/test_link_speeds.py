"""Measuring the links between members, and reporting only lasting changes."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.registry import Role
from reference_nodes.cluster.placement.machines import LinkSpeed
from reference_nodes.cluster.view import id_text, links_from_wire, links_to_wire
from reference_nodes.control.link_speeds import CONFIRM_INTERVAL_S, INTERVAL_S, WINDOW, LinkSpeeds
from reference_nodes.network.weights import link_probe
from reference_nodes.node import open_node
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.members import restricted_identity

FAST, SLOW = LinkSpeed(0.002, 1e8), LinkSpeed(0.05, 1e6)


def reports(samples):
    links, found = LinkSpeeds(), []
    for sample in samples:
        links.record("peer", 1, sample, 0.0)
        found.append(links.reported()["peer"])
    return found


@given(st.lists(st.tuples(st.floats(1, 1.49), st.floats(1, 1.49)), min_size=1, max_size=30))
def test_noise_never_changes_the_report(factors):
    assert len(set(reports(LinkSpeed(FAST.rtt_s * a, FAST.bytes_per_s / b) for a, b in factors))) == 1


def test_an_improvement_counts_at_once_and_a_decline_once_it_lasts():
    assert reports([SLOW, FAST, SLOW, SLOW, SLOW]) == [SLOW, FAST, FAST, FAST, SLOW]


def test_a_link_is_measured_rarely_unless_it_has_changed():
    links = LinkSpeeds()
    for _ in range(WINDOW):
        links.record("peer", 1, FAST, 0.0)
    assert (links.due("peer", 1), links.due("peer", 2) < 0) == (INTERVAL_S, True)
    links.record("peer", 1, SLOW, 0.0)
    assert links.due("peer", 1) == CONFIRM_INTERVAL_S


@given(st.floats(0, allow_nan=False), st.none() | st.floats(1e-3, allow_nan=False))
def test_a_machine_plans_with_the_figures_that_its_peers_read(rtt_s, rate):
    sent = links_to_wire({id_text(bytes(32)): LinkSpeed(rtt_s, rate)})
    assert links_to_wire(links_from_wire(sent)) == sent


@pytest.mark.parametrize("is_restricted", [False, True])
@in_trio
async def test_a_node_that_shares_nothing_answers_the_probes_of_full_members(tmp_path, is_restricted):
    cluster = LiveCluster.create(tmp_path)
    identity = restricted_identity(cluster, Role.DRAFTER) if is_restricted else cluster.identity()
    async with open_node(cluster.config(Role.CLIENT)) as node:
        link = SimpleNamespace(address="127.0.0.1:1", dialer=False, listens=(f"127.0.0.1:{node.port}",), distance=99.0)
        rtt_s, rate = await link_probe.probe_link(link, identity)
    assert (rtt_s == link.distance, rate is None) == (is_restricted, is_restricted)


@pytest.mark.parametrize(("rtt_s", "mbps"), [(0.0002, 10_000), (0.0005, 100), (0.004, 300), (0.03, 5), (0.08, 50)])
@in_trio
async def test_the_probe_finds_the_speed_of_a_simulated_link_within_two_seconds(monkeypatch, rtt_s, mbps):
    times = []

    async def download(stream, size):
        times.append(rtt_s + 8 * size / mbps / 1e6)
        return times[-1]

    monkeypatch.setattr(link_probe, "_download", download)
    found_rtt_s, rate = await link_probe._measure(None)
    assert (found_rtt_s, 8e-6 * rate) == pytest.approx((rtt_s, mbps), rel=0.01)
    assert sum(times) < 2
