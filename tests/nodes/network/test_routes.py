"""Ranking routes, and naming them. tests/lan/test_routes.py has real networks."""

import sys
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from dsdproto.registry import MAX_ENDPOINTS, Medium, MessageType
from dsdproto.wire.messages import Addresses, Endpoint, PeerReport
from dsdpsystem import _adapters
from reference_nodes.cluster.status_view import StatusView
from reference_nodes.control.addresses import listens
from reference_nodes.display.routes import route_lines
from reference_nodes.lifecycle.route_selection import RouteSelector
from reference_nodes.network import routes
from reference_nodes.network.interfaces import _TUNNEL, Interface
from reference_nodes.network.meter import Traffic
from reference_nodes.network.routes import Route, RouteTable, own_endpoints

INTERFACES = [
    Interface("tailscale0", 1, ("100.64.0.1",), (), _TUNNEL),
    Interface("wlp3s0", 2, ("10.0.0.1",), tuple(f"2001:db8::{number}" for number in range(1, 10))),
    Interface("enp1s0", 3, ("10.1.0.1",), ()),
    Interface("thunderbolt0", 4, ("169.254.0.1",), ()),
]
VPN, WIFI, ETHERNET, THUNDERBOLT = "100.64.0.2", "10.0.0.2", "10.1.0.2", "169.254.0.2"


@pytest.fixture
def network(monkeypatch, tmp_path):
    """Four networks, in each of which this machine's address ends in 1."""
    (tmp_path / "enp1s0").mkdir()
    (tmp_path / "enp1s0/speed").write_text("2500\n")
    monkeypatch.setattr(_adapters, "SYSFS", tmp_path)
    monkeypatch.setattr(_adapters, "sys", SimpleNamespace(platform="linux"))
    monkeypatch.setattr(routes, "list_interfaces", lambda: INTERFACES)
    monkeypatch.setattr(routes, "_source_address", lambda host: host[:-1] + "1")
    own_endpoints.cache_clear()
    yield
    own_endpoints.cache_clear()


def endpoint(host, medium=Medium.UNKNOWN, mbps=None):
    return Endpoint(address=f"{host}:7171", medium=int(medium), mbps=mbps)


def test_the_faster_cable_comes_first_and_the_vpn_last(network):
    ranked = RouteTable().best_first((host, 7171) for host in (VPN, WIFI, ETHERNET, THUNDERBOLT))
    assert [host for host, _ in ranked] == [THUNDERBOLT, ETHERNET, WIFI, VPN]


@pytest.mark.parametrize(
    ("far", "expected"),
    [
        (endpoint(ETHERNET, Medium.WIRELESS), Route(Medium.WIRELESS, 0, "enp1s0")),
        (endpoint(ETHERNET, Medium.WIRED, 100), Route(Medium.WIRED, 100, "enp1s0")),
        (endpoint(ETHERNET, Medium.LOCAL), Route(Medium.WIRED, 2500, "enp1s0")),
        (endpoint(ETHERNET, 999), Route(Medium.WIRED, 2500, "enp1s0")),
        (endpoint(WIFI, Medium.WIRED, 10_000), Route(Medium.WIRELESS, 0, "wlp3s0")),
    ],
)
def test_a_route_is_as_good_as_its_worse_end(network, far, expected):
    assert RouteTable().route(far.address.partition(":")[0], [far]) == expected


def test_many_addresses_of_one_interface_do_not_displace_the_vpn(network):
    endpoints = own_endpoints(tuple(host for each in INTERFACES for host in each.addresses), 7171)
    assert len(endpoints) == MAX_ENDPOINTS
    assert endpoints[0] == endpoint("169.254.0.1", Medium.WIRED, 10_000)
    assert endpoints[-1] == endpoint("100.64.0.1", Medium.TUNNEL)


def test_further_addresses_are_remembered_only_of_an_unrestricted_peer():
    others = [f"{VPN}:7171", "example.org:7171", "127.0.0.1:7171"]
    assert listens(f"{WIFI}:7171", True, f"{WIFI}:7171", True, others) == (f"{WIFI}:7171", f"{VPN}:7171")
    assert listens(f"{WIFI}:7171", True, f"{WIFI}:7171", False, others) == (f"{WIFI}:7171",)


@pytest.mark.parametrize(
    ("platform", "name", "description", "expected"),
    [
        ("darwin", "en0", "", ("wireless", 0)),
        ("darwin", "bridge0", "", ("wired", 10_000)),
        ("darwin", "en5", "", ("wired", 0)),
        ("win32", "WLAN", "Intel(R) Wi-Fi 6 AX201 160MHz", ("wireless", 0)),
        ("win32", "Ethernet 2", "Realtek PCIe GbE Family Controller", ("wired", 0)),
    ],
)
def test_adapters_of_other_systems(monkeypatch, tmp_path, platform, name, description, expected):
    ports = {"en0": "Wi-Fi", "bridge0": "Thunderbolt Bridge", "en5": "USB 10/100/1000 LAN"}
    listing = "".join(f"\nHardware Port: {port}\nDevice: {key}\nEthernet Address: N/A\n" for key, port in ports.items())
    monkeypatch.setattr(_adapters, "sys", SimpleNamespace(platform=platform))
    monkeypatch.setattr(_adapters, "SYSFS", tmp_path)
    monkeypatch.setattr(_adapters, "_output_lines", lambda *command: listing.splitlines())
    monkeypatch.setitem(sys.modules, "psutil", SimpleNamespace(net_if_stats=dict))
    monkeypatch.setattr(_adapters, "_hardware_port", _adapters._hardware_port.__wrapped__)
    assert _adapters.describe(name, description) == expected


class MockLink:
    def __init__(self, **fields):
        vars(self).update(up=True, peer_id=b"5", address=f"{WIFI}:7171", dialer=True, certified=None, traffic=Traffic())
        vars(self).update(fields)


def reroutes(link, node_id=b"9", busy_until=0, traffic_until=0):
    """Return the times and addresses of a node's attempts to move a Wi-Fi link, in one minute. None succeeds."""
    attempts = []
    report = PeerReport(addresses=Addresses(endpoints=tuple(map(endpoint, (VPN, WIFI, ETHERNET)))))

    async def reroute(link, addresses, is_idle):
        attempts.append((trio.current_time(), [host for host, _ in addresses]))

    node = SimpleNamespace(
        node_id=node_id,
        requests=(),
        links_to=lambda: [link],
        has_active_sessions=lambda: trio.current_time() < busy_until,
        reports=SimpleNamespace(of=lambda link: report, wait_for_report=trio.sleep_forever),
        peers=SimpleNamespace(reroute=reroute, set_alternates=lambda *_: None),
    )

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(RouteSelector(node).run)
            while (now := trio.current_time()) < 60:
                link.traffic.sent.messages[MessageType.ROWS if now < traffic_until else MessageType.PING] += 1
                await trio.sleep(0.1)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    return attempts


@pytest.mark.parametrize("activity", ["busy_until", "traffic_until"])
def test_a_link_moves_only_when_it_is_idle_and_backs_off(network, activity):
    attempts = reroutes(MockLink(), **{activity: 20})
    assert 20 <= attempts[0][0] <= 21
    assert [hosts for _, hosts in attempts] == [[ETHERNET]] * 6


def test_a_link_is_moved_only_by_an_end_whose_connection_would_be_kept(network):
    assert reroutes(MockLink(dialer=False), node_id=b"1")
    assert not reroutes(MockLink(dialer=False), node_id=b"9")


def test_a_restricted_peer_cannot_have_other_hosts_dialed(network):
    assert not reroutes(MockLink(certified=frozenset()))


def test_status_names_each_route_once():
    def link(node, *route):
        return {"node": node, "machine": node, "roles": ["stage"], "route": Route(*route).document()}

    cable = Medium.WIRED, 2500, "eth0"
    links = [link("b", *cable), link("c", *cable), link("d", Medium.TUNNEL, 0, "wg0"), link("e", Medium.LOCAL)]
    links.append(link("f", Medium.WIRELESS, 0, "eth0", True))
    documents = [
        {"node": "a", "machine_name": "a", "leader": {"finished": 0}, "links": links},
        {"node": "b", "machine_name": "b", "verifier": {"sessions": 0}, "links": [link("a", *cable)]},
    ]
    assert route_lines([*map(StatusView, documents)]) == [
        "Link from a to b, c: cable (eth0, 2.5 Gbit/s).",
        "Link from a to d: VPN (wg0).",
        "Link from a to f: Wi-Fi.",
    ]
