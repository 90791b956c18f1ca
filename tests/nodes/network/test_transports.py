"""Connecting to a node: address formats, WebSockets, proxies, multi-address hosts and choosing the nearest leader."""

from __future__ import annotations

import argparse
import base64
import random
import socket
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st
from wsproto import ConnectionType, WSConnection, events

from dsdplab.bench.delay import SlowRelay
from dsdproto.registry import Role
from reference_nodes.addresses import address_text, from_token, into_token, peer_address
from reference_nodes.cli.advertise import add_advertise, advertised
from reference_nodes.network import lookup, tls, websocket
from reference_nodes.network.connect_errors import NoTunnel
from reference_nodes.node import open_node
from reference_nodes.text.response.generation import generate
from tests.support.live_nodes import LiveCluster, contract, in_trio, target_only


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@pytest.mark.parametrize(
    ("text", "parsed"),
    [
        ("wss://example.org", ("wss://example.org", 443)),
        ("WS://example.org/dsdp/link", ("ws://example.org", 80)),
        ("wss://[fd00::7]:8443/", ("wss://[fd00::7]", 8443)),
        ("dns:leaders.dsdp:7171", ("dns:leaders.dsdp", 7171)),
        ("dns:7171", ("dns", 7171)),
        *((bad, None) for bad in ("dns:name", "wss://", "wss://a:0", "wss://a/b", "wss://me@a", "https://a:443")),
    ],
)
def test_forms_of_a_peer(text: str, parsed: tuple[str, int] | None) -> None:
    assert peer_address(text) == parsed


@given(
    st.lists(st.sampled_from(["wss://", "ws://", "dns:", "a.b", "[", "]", "::1", ":", "443", "/", "٣"])).map("".join)
)
def test_address_round_trips(text: str) -> None:
    if (parsed := peer_address(text)) is not None and "[" not in text.partition("//")[0] and "]" not in parsed[0][-1:]:
        again = address_text(*parsed)
        assert peer_address(again) is not None and peer_address(again)[1] == parsed[1]
        assert from_token(into_token(again)) == again


def test_advertised_address_formats(capsys: pytest.CaptureFixture[str]) -> None:
    parser = argparse.ArgumentParser()
    add_advertise(parser)
    good = ["203.0.113.5", "a.example:443", "fd00::7", "[fd00::7]:9", "wss://a.example"]
    given = parser.parse_args([word for each in good for word in ("--advertise", each)]).advertise
    wanted = "203.0.113.5:7171 a.example:443 [fd00::7]:7171 [fd00::7]:9 wss://a.example:443"
    assert advertised(given, 7171) == tuple(wanted.split())
    for bad in (
        "",
        "0.0.0.0",
        "::",
        "a:0",
        "a:70000",
        "a b",
        "https://a",
        "dns:a:1",
        "wss://[fd00::7]",
        "bücher.example",
    ):
        with pytest.raises(SystemExit):
            parser.parse_args(["--advertise", bad])
        assert "--advertise" in capsys.readouterr().err


async def proxy(seen: bytearray, login: bytes, visitor: trio.SocketStream) -> None:
    """A CONNECT proxy that requires a login and records all traffic."""
    head = await visitor.receive_some()
    if base64.b64encode(login) not in head:
        return await visitor.send_all(b"HTTP/1.1 407 Who\r\nContent-Length: 0\r\n\r\n")
    far = await trio.open_tcp_stream("127.0.0.1", int(head.split()[1].rpartition(b":")[2]))
    await visitor.send_all(b"HTTP/1.1 200 OK\r\n\r\n")

    async def pump(source: trio.SocketStream, sink: trio.SocketStream) -> None:
        try:
            async for data in source:
                seen.extend(data)
                await sink.send_all(data)
        except trio.BrokenResourceError:
            pass
        nursery.cancel_scope.cancel()

    async with far, trio.open_nursery() as nursery:
        nursery.start_soon(pump, visitor, far)
        nursery.start_soon(pump, far, visitor)


@in_trio
async def test_response_through_an_opaque_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    testbed, seen = LiveCluster.create(tmp_path), bytearray()
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as cloud, trio.open_nursery() as nursery:
        serve = partial(trio.serve_tcp, partial(proxy, seen, b"me:p@ss"), 0, host="127.0.0.1")
        port = (await nursery.start(serve))[0].socket.getsockname()[1]
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{port}")
        with pytest.raises(NoTunnel, match=r"status 407.*USER:PASSWORD"):
            await tls.connect("ws://localhost", cloud.port or 0, testbed.identity())
        monkeypatch.setenv("http_proxy", f"http://me:p%40ss@127.0.0.1:{port}")
        async with open_node(testbed.config(Role.CLIENT, peers=(f"ws://localhost:{cloud.port}",))) as laptop:
            assert tuple((await generate(laptop, contract())).tokens) == target_only(contract())
            (link,) = cloud.links_to()
            assert link._place() != "", "a peer behind a local proxy is not local"
        assert b"dsdp.tls.1" in seen and b"tm-1" not in seen and cloud.node_id not in seen
        before = len(seen)
        monkeypatch.setenv("no_proxy", "localhost")
        await (await tls.connect("ws://localhost", cloud.port or 0, testbed.identity())).aclose()
        assert b"GET" not in seen[before:]
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.setenv("http_proxy", "socks5://me:secret@127.0.0.1:1")
        with pytest.raises(NoTunnel, match="is not an HTTP proxy URL") as refused:
            await tls.connect("ws://localhost", cloud.port or 0, testbed.identity())
        assert "secret" not in str(refused.value)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", range(4))
@in_trio
async def test_websocket_reassembles_fragments_and_ends_at_a_text_frame(seed: int) -> None:
    rng, (near, far) = random.Random(seed), trio.testing.memory_stream_pair()
    client, data = WSConnection(ConnectionType.CLIENT), rng.randbytes(200_000)
    request = events.Request("a", "/dsdp/link", [], [(b"X-Forwarded-For", b"1.1.1.1, 2.2.2.2")], ["x", "dsdp.tls.1"])
    stream, visitor = await websocket.accept(far, client.send(request), "test")
    client.receive_data(await near.receive_some())
    assert isinstance(next(client.events()), events.AcceptConnection) and visitor == "2.2.2.2"
    cuts = [0, *sorted(rng.choices(range(len(data)), k=9)), len(data)]
    for begin, end in pairwise(cuts):
        finished = end == len(data) or rng.random() < 0.5
        await near.send_all(
            client.send(events.Ping()) + client.send(events.BytesMessage(data[begin:end], True, finished))
        )
    await near.send_all(client.send(events.TextMessage("hello")) + client.send(events.BytesMessage(b"more")))
    got = b""
    while piece := await stream.receive_some(rng.randrange(1, 30_000)):
        got += piece
    assert got == data


@in_trio
async def test_each_address_of_a_name_gets_a_link_as_the_name_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    testbed, records = LiveCluster.create(tmp_path), list[tuple[str, int]]()

    async def resolve(name: str, port: int) -> list[tuple[str, int]]:
        if not records:
            raise socket.gaierror(socket.EAI_NONAME, "not known")
        return list(records)

    monkeypatch.setattr(lookup, "addresses_of", resolve)
    monkeypatch.setattr(lookup, "LOOKUP_INTERVAL_S", 0.01)
    async with (
        open_node(testbed.config(Role.LEADER, peers=("dns:pods:1",))) as leader,
        open_node(testbed.config(Role.VERIFIER)) as one,
        open_node(testbed.config(Role.VERIFIER)) as two,
    ):
        assert [(each["peer"], "no such host" in each["error"]) for each in leader.peers.dialing()] == [
            ("dns:pods:1", True)
        ]
        records += [("127.0.0.1", node.port or 0) for node in (leader, one)]
        await leader.wait_for(Role.VERIFIER)
        records[1] = "127.0.0.1", two.port or 0
        await leader.wait_for(Role.VERIFIER, 2)  # A link outlives its record.
        assert [entry.addresses for entry in leader.peers._dialed.values()] == [[each] for each in records]
        assert leader.peers.dialing() == [] and "itself" not in caplog.text


@in_trio
async def test_a_client_takes_the_near_leader_though_the_far_one_came_first(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    async with open_node(testbed.config(Role.LEADER)) as far, open_node(testbed.config(Role.LEADER)) as near:
        with SlowRelay(far.port or 0, rtt=0.02) as relay:
            async with open_node(testbed.config(Role.CLIENT, peers=(f"127.0.0.1:{relay.port}",))) as client:
                (slow,) = await client.wait_for(Role.LEADER)
                assert slow.distance > 0.005, "the handshake measures the latency"
                client.peers.dial_static("127.0.0.1", near.port or 0)
                _, quick = await client.wait_for(Role.LEADER, 2)
                for seconds, taken in ((0.080, quick), (0.003, slow)):  # Similar RTTs count as equal.
                    slow._greeted, slow._connection.rtt, quick._greeted = seconds, None, 0.001
                    assert await client.leader_link(None, 1) == taken.number
