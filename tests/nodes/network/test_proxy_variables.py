"""Which proxy a WebSocket link uses."""

import ipaddress
import os
import random
import shutil

import pytest
import trio
from starlette.responses import Response

from dsdplab.bench.page import _as_owner
from reference_nodes.http.transport.server import open_listeners, serve_app
from reference_nodes.network.connect_errors import NoTunnel
from reference_nodes.network.websocket import _proxy_for
from tests.support.live_nodes import in_trio


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("variables", "host", "proxy"),
    [
        ({}, "llm.example.com", "all.invalid"),
        ({"HTTPS_PROXY": "https.invalid:1"}, "llm.example.com", "https.invalid"),
        ({"NO_PROXY": ".example.com"}, "llm.example.com", None),
        ({"NO_PROXY": "a/b, 10.0.0.0/8"}, "10.1.2.3", None),
        ({"NO_PROXY": "10.0.0.0/8,::/0"}, "192.0.2.3", "all.invalid"),
        ({"NO_PROXY": "localhost,::1"}, "::1", None),
        ({"NO_PROXY": "fd00::/8"}, "fd12::1", None),
    ],
)
def test_the_choice_of_proxy(monkeypatch, variables, host, proxy):
    for name, value in {"ALL_PROXY": "http://all.invalid:1", **variables}.items():
        monkeypatch.setenv(name, value)
    chosen = _proxy_for(host, 443, "https")
    assert (chosen and chosen.hostname) == proxy


def test_a_socks_proxy_is_refused_and_not_bypassed(monkeypatch):
    monkeypatch.setenv("ALL_PROXY", "socks5://all.invalid:1")
    with pytest.raises(NoTunnel, match="ALL_PROXY is not an HTTP proxy URL"):
        _proxy_for("llm.example.com", 443, "https")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl 7.86 or newer")
@in_trio
async def test_random_ranges_match_as_in_curl(monkeypatch):
    print("seed", seed := 65)
    rng, ports, routes = random.Random(seed), {}, set()
    async with trio.open_nursery() as nursery:
        for name in ("direct", "proxy"):
            listeners = await open_listeners("127.0.0.1", 0)
            ports[name] = listeners[0].socket.getsockname()[1]
            nursery.start_soon(serve_app, Response(name), listeners, _as_owner)
        monkeypatch.setenv("ALL_PROXY", f"http://127.0.0.1:{ports['proxy']}")
        for _ in range(100):
            nearby = ipaddress.ip_address(0x7F000001 ^ 1 << rng.randrange(32))
            monkeypatch.setenv("NO_PROXY", no_proxy := f"example.com, {nearby}/{rng.randint(1, 32)}")
            curl = await trio.run_process(["curl", "-qs", f"http://127.0.0.1:{ports['direct']}"], capture_stdout=True)
            assert curl.stdout == (b"proxy" if _proxy_for("127.0.0.1", 80, "http") else b"direct"), no_proxy
            routes.add(curl.stdout)
        nursery.cancel_scope.cancel()
    assert len(routes) == 2
