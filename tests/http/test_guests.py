"""HTTP access for guests (invited browsers that are not cluster members): admission, endpoints and limits."""

from __future__ import annotations

import io
import json
import random
import re
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest
import segno
import trio
import trio.testing
from starlette.routing import Route

from dsdproto.identity import guest_id
from dsdproto.registry import GUEST_PROTOCOL, Role
from dsdproto.roles.leader.totals import Share
from dsdproto.wire.messages import Attach, Status, StatusRequest
from reference_nodes.cli.main import main
from reference_nodes.cli.qr_command import BLOCKS, MARGIN
from reference_nodes.cli.up_phone import GUEST_URL_FILE, GuestUrls
from reference_nodes.errors import ConfigError
from reference_nodes.http import HttpOptions
from reference_nodes.http.app import make_app
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.base.options import Invitation
from reference_nodes.http.webui.guests import app, dispatch
from reference_nodes.http.webui.guests import registry as _registry
from reference_nodes.local.pid_file import hold_pid_file
from reference_nodes.status import status_document
from tests.http.guest_server import PUBLIC, chat, guest_server
from tests.nodes.cli.status_text import overview_text
from tests.support.live_nodes import LiveCluster, ScriptedPeer, VerdictGate, in_trio
from tests.support.tiny_hf import write_folder, write_tokenizer

ROLES = (Role.CLIENT, Role.LEADER, Role.VERIFIER)
TEMPLATE = "{% for message in messages %}{{ message.content }}\n{% endfor %}"


@pytest.fixture
def testbed(tmp_path: Path) -> LiveCluster:
    return LiveCluster.create(tmp_path)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(write_tokenizer(write_folder(tmp_path_factory.mktemp("tiny")), {"chat_template": TEMPLATE}))


async def watch(client: httpx.AsyncClient, condition: Any = lambda event: True) -> dict[str, Any]:
    """Return the first status stream event that satisfies ``condition``."""
    async with client.stream("GET", "/dsdp/cluster") as response:
        lines = response.aiter_lines()
        while not ((line := await anext(lines)).startswith("data: ") and condition(found := json.loads(line[6:]))):
            continue
        await lines.aclose()
    return found


def code_of(response: httpx.Response) -> tuple[int, str]:
    return response.status_code, response.json()["error"]["code"]


# ---------------------------------------------------------------- admission and removal


@in_trio
async def test_ticket_is_single_use_and_its_key_digest_persists(testbed: LiveCluster) -> None:
    config = testbed.config(*ROLES)
    async with guest_server(config) as first:
        assert (await (await first.client()).get("/")).status_code == 400, "before any invitation there is no page"
        assert code_of(await (await first.client(at_page=True)).post("/dsdp/guests")) == (403, "page_key_needed")
        ticket = await first.ticket()
        assert "<title>" in (await (await first.client()).get("/", headers={"Accept": "text/html"})).text
        assert code_of(await first.enter(ticket, "\x1b[2J")) == (400, "invalid_value"), "the ticket stays valid"
        key = (await first.enter(ticket, " Ada's\n<b>phone</b> ")).json()["key"]
        assert code_of(await first.enter(ticket)) == code_of(await first.enter("\ufffd")) == (403, "bad_ticket")
        await first.key("Ada's <b>phone</b>")
        unused = await first.ticket()
    stored = (config.identity.directory / _registry.FILE).read_text()
    assert guest_id(key).hex() in stored and key not in stored
    async with guest_server(config) as second:
        assert code_of(await second.enter(unused)) == (403, "bad_ticket")
        assert (await (await second.client(key)).post("/dsdp/guest", json={"name": "Ada"})).status_code == 204
        assert isinstance(await second.link(key), ScriptedPeer)
        listed = (await watch(await second.owner(), lambda event: event["guests"][0]["linked"]))["guests"]
        assert [(each["name"], each["linked"]) for each in listed] == [("Ada", True), ("Ada's <b>phone</b> 2", False)]
        assert (await watch(await second.client(at_page=True)))["guests"] is None


def test_tickets_expire_and_the_guest_list_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refusal(registry: _registry.GuestRegistry, ticket: str) -> str | None:
        with pytest.raises(ApiError) as raised:
            await registry.enter(ticket, "phone")
        return raised.value.code

    async def main() -> None:
        registry = _registry.GuestRegistry(tmp_path / "node")
        standing, late = registry.ticket(), registry.ticket(600)
        clock.jump(601)
        assert await refusal(registry, late) == "bad_ticket"
        oldest = registry.ticket(599)
        for _ in range(_registry.MAX_TICKETS):
            newest = registry.ticket(600)
        assert await refusal(registry, oldest) == "bad_ticket"
        (tmp_path / "node").write_text("no folder")
        assert await refusal(registry, standing) == "not_stored" and not registry.guests
        (tmp_path / "node").unlink()
        (tmp_path / "node").mkdir()
        guest, _ = await registry.enter(standing, "phone")
        monkeypatch.setattr(_registry, "MAX_GUESTS", 1)
        assert await refusal(registry, newest) == "too_many_guests"
        await registry.remove(guest.id)
        await registry.enter(newest, "phone")

    trio.run(main, clock=(clock := trio.testing.MockClock()))


@pytest.mark.parametrize("text", ["", "[]", '{"guests": 1}', '{"guests": [{"id": "x", "name": "", "since": 1}]}'])
def test_a_broken_list_of_guests_is_named_and_kept(tmp_path: Path, text: str) -> None:
    (tmp_path / _registry.FILE).write_text(text)
    with pytest.raises(ConfigError, match=f"{_registry.FILE} is not a valid guest list.*delete it"):
        _registry.GuestRegistry(tmp_path)


@pytest.mark.parametrize("blank", ["\u200b", "\u202e", "\u3164", "\ufe0f", "\u2800"])
@in_trio
async def test_invisible_characters_make_no_name(tmp_path: Path, blank: str) -> None:
    registry = _registry.GuestRegistry(tmp_path)
    with pytest.raises(ApiError, match="visible"):
        await registry.enter(registry.ticket(), blank)
    names = [(await registry.enter(registry.ticket(), name))[0].name for name in ("Ada", f"Ada{blank}", "👩\u200d💻")]
    assert names == ["Ada", f"Ada{blank} 2", "👩\u200d💻"]


@in_trio
async def test_removed_guest_loses_all_access_immediately(testbed: LiveCluster) -> None:
    config = testbed.config(*ROLES)
    async with guest_server(config) as site:
        key, other = await site.key(), await site.key()
        tab, phone, gate = await site.link(key), await site.client(key), VerdictGate(site.node, wait_for_drafts=False)
        gate.stop(0)
        async with trio.open_nursery() as nursery:

            async def ask() -> None:
                with pytest.raises(httpx.RemoteProtocolError):
                    await chat(phone, "1 2 3")

            nursery.start_soon(ask)
            await gate.stopped()
            path = f"/dsdp/guests/{guest_id(key).hex()}"
            assert code_of(await phone.delete(path)) == (404, "unknown_url")
            assert (await (await site.owner()).delete(path)).status_code == 204
        await gate.until(lambda: not gate.leader.sessions)
        gate.resume()
        assert "left" in await tab.end() and await site.link(key) == 403
        assert code_of(await phone.get("/dsdp/cluster")) == (401, "guest_key_needed")
    assert list(_registry.GuestRegistry(config.identity.directory).guests) == [guest_id(other)]


@pytest.mark.parametrize(
    ("advertised", "roles", "wanted"),
    [
        (("wss://chat.example:443",), ROLES, "https://chat.example/#ticket="),
        (("ws://chat.example:8080",), ROLES, "http://chat.example:8080/#ticket="),
        (("[fd00::7]:7171",), ROLES, "http://[fd00::7]:7171/#ticket="),
        ((), ROLES, "not_reachable"),
        (("203.0.113.5:7171",), (Role.CLIENT,), "not_leading"),
    ],
)
@in_trio
async def test_qr_code_address(testbed: LiveCluster, advertised: tuple[str, ...], roles: Any, wanted: str) -> None:
    async with guest_server(testbed.config(*roles, advertised=advertised), public_url=None) as site:
        body = (await (await site.owner()).post("/dsdp/guests")).json()
        assert (body.get("address") or body["error"]["code"]).startswith(wanted)


@pytest.mark.parametrize("url", ["chat.example", "https://chat.example/a?b", "wss://a", "https://me@a", "http://"])
def test_a_malformed_public_url_is_refused(url: str) -> None:
    with pytest.raises(ConfigError, match="not a valid public URL"):
        HttpOptions(port=0, public_url=url)


def qr(testbed, identity, encoding="utf-8"):
    """Run `dsdp qr` on a terminal, and return its exit code and output."""
    terminal = io.TextIOWrapper(io.BytesIO(), encoding, write_through=True)
    terminal.isatty = lambda: True
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdout", terminal)
        patch.setenv("TERM", "xterm")
        code = main(["qr", "--home", str(testbed.home), "--name", identity.name])
    return code, terminal.buffer.getvalue().decode()


@in_trio
async def test_dsdp_qr_shows_the_current_guest_url(testbed: LiveCluster, capsys: pytest.CaptureFixture[str]) -> None:
    config = testbed.config(*ROLES)
    urls = GuestUrls(config.identity.directory, as_json=False)
    options = urls.attach(HttpOptions(port=0))
    with hold_pid_file(config.identity.directory):
        async with guest_server(config, on_code=options.on_code, on_guest=options.on_guest) as site:
            code, shown = qr(testbed, config.identity)
            assert code == 0 and shown.split()[-1] == urls.first
            lines = re.findall("\x1b\\[30;107m(.*)\x1b", shown)
            rows = [[BLOCKS.index(each) >> half & 1 for each in line] for line in lines for half in (0, 1)]
            matrix = [*map(list, segno.make_qr(urls.first).matrix)]
            assert [row[MARGIN:-MARGIN] for row in rows[MARGIN : -MARGIN - 1]] == matrix
            assert (await site.enter(urls.first.partition("=")[2], "Ada")).is_success
            next_url = qr(testbed, config.identity)[1].split()[-1]
            assert capsys.readouterr().out == "guest    Ada joined\n"
            assert (await site.enter(next_url.partition("=")[2])).is_success


def test_the_guest_url_is_private_and_expires_with_the_node(testbed: LiveCluster) -> None:
    identity = testbed.identity()
    urls, file = GuestUrls(identity.directory, as_json=False), identity.directory / GUEST_URL_FILE
    with hold_pid_file(identity.directory):
        assert qr(testbed, identity) == (1, "")
        urls.attach(HttpOptions(port=0)).on_code(Invitation(PUBLIC, [[1]]))
        assert qr(testbed, identity, "cp1252")[1].split() == [PUBLIC], "this terminal has no block characters"
    assert sys.platform == "win32" or file.stat().st_mode & 0o077 == 0
    assert qr(testbed, identity) == (1, "")
    urls.close()
    assert not file.exists()


# ---------------------------------------------------------------- guest permissions


@in_trio
async def test_a_guest_reaches_the_chat_and_nothing_else(testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    apps = []
    monkeypatch.setattr("reference_nodes.http.serving.make_app", lambda *args: apps.append(make_app(*args)) or apps[0])
    async with guest_server(testbed.config(*ROLES), api_key="secret") as site:
        key = await site.key()
        phone, at_page, owner = await site.client(key), await site.client(key, at_page=True), await site.owner()
        routes = [route for route in apps[0].routes if isinstance(route, Route) and route.path != "/"]
        shared = ("/dsdp/chat", "/dsdp/markdown", "/dsdp/text", "/dsdp/cluster", "/page/")
        others = [route for route in routes if not route.path.startswith(shared)]
        assert {"/metrics", "/v1/models", "/dsdp/tokens", "/dsdp/guests"} < {route.path for route in others}
        for route in others:
            assert (await phone.request(min(route.methods), route.path)).status_code == 404, route.path
        for path in ("/metrics", "/v1/models", "/dsdp/cluster"):
            assert (await at_page.get(path)).status_code == 401
        for theirs in ("secret", site.http.page_key):
            assert code_of(await (await site.client(theirs)).get("/dsdp/cluster")) == (401, "guest_key_needed")
        seen = await watch(phone)
        assert (seen["cluster"], seen["offered"], seen["up"], seen["guest"]["id"]) == (
            None,
            [],
            None,
            guest_id(key).hex(),
        )
        assert (await chat(phone, "1", model="other"))["error"]["code"] == "model_not_found"
        for reader, writer in ((phone, owner), (await site.client(await site.key()), phone)):
            path = f"/dsdp/chat/{(await chat(writer, '1 2'))['answer']}"
            await reader.delete(path)
            assert code_of(await reader.get(path)) == (404, "answer_gone") and (await writer.get(path)).is_success


@in_trio
async def test_guest_drafts_only_its_own_requests_and_shares_no_cache(testbed: LiveCluster, model: str) -> None:
    async with guest_server(testbed.config(*ROLES, target=model)) as site:
        key, text = await site.key(), "the same long question " * 4
        tab, phone, owner = await site.link(key, target=model), await site.client(key), await site.owner()
        callers = [(owner, None), (owner, guest_id(key).hex()), (await site.client(await site.key()), None)]
        for client, salt in [*callers, (phone, None)]:
            assert (await chat(client, text, cache_salt=salt, seed=int(client is phone)))["done"]["timings"][
                "cache_n"
            ] == 0
        assert (await chat(phone, text))["done"]["timings"]["cache_n"] > 0
        assert (await tab.message(Attach)).message.contract.sampling.seed == 1, "a guest gets only its own session"
        cached = site.node.host.machine.roles[Role.VERIFIER].memory.cache.kept
        assert len({each.domain for each in cached if each.until > each.fresh_until}) == 2, "only the owner's last long"


@in_trio
async def test_a_guest_has_one_link_as_a_drafter_and_is_no_member(testbed: LiveCluster) -> None:
    async with guest_server(testbed.config(*ROLES)) as site:
        key = await site.key()
        assert await site.link("0" * 32) == 403
        assert "G-3" in await (await site.link(key, Role.CLIENT, Role.DRAFTER)).end()
        older, tab = await site.link(key), await site.link(key)
        assert "left" in await older.end()
        assert (tab.connection.peer.roles, tab.connection.peer.models) == ((Role.LEADER,), ())
        await tab.send(0, StatusRequest())
        assert (await tab.message(Status)).message.document == "{}"
        assert status_document(site.node)["links"] == []


@in_trio
async def test_status_names_a_guest_that_has_drafted(testbed: LiveCluster) -> None:
    async with guest_server(testbed.config(*ROLES)) as site:
        key = await site.key("laptop")
        totals = site.node.host.machine.roles[Role.LEADER].totals
        totals.tokens, totals.drafters[guest_id(key)] = 10, Share("tab", drafted=9, accepted=4)
        assert "guest laptop  drafts for its own requests: 40 %" in overview_text([status_document(site.node)])


@in_trio
async def test_a_guest_has_limits_of_its_own(testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "GUEST_MAX_CONTEXT", 16)
    async with guest_server(testbed.config(*ROLES)) as site:
        phone, other = await site.client(await site.key()), await site.client(await site.key())
        assert (await chat(phone, "x", max_tokens=999))["done"]["usage"]["total_tokens"] == 16
        error = (await chat(phone, "x" * 20))["error"]
        assert error["code"] == "context_length_exceeded" and "--max-context" not in error["message"]
        assert "done" in await chat(await site.owner(), "x" * 20)

        first, second = await chat(phone, "x"), await chat(phone, "y")
        assert [(await phone.get(f"/dsdp/chat/{each['answer']}")).status_code for each in (first, second)] == [404, 200]

        for _ in range(dispatch.MAX_GUEST_REQUESTS):
            assert (await site.stack.enter_async_context(phone.stream("POST", "/dsdp/cluster"))).is_success
        refused = await phone.get("/dsdp/cluster")
        assert code_of(refused) == (429, "too_many_requests") and refused.headers["Retry-After"] == "1"
        assert "done" in await chat(other, "x") and (await (await site.client()).get("/")).is_success


@in_trio
async def test_the_draft_model_is_served_where_there_is_one(
    testbed: LiveCluster, model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reference_nodes.http.webui.status_stream.LOOK_SECONDS", 0.02)
    async with guest_server(testbed.config(*ROLES)) as site:
        seen = await watch(await site.client(await site.key()), lambda event: event["guest"]["why"])
        assert seen["guest"]["draft"] is None and "small enough" in seen["guest"]["why"]
    async with guest_server(testbed.config(*ROLES, Role.DRAFTER, target=model, draft=f"{model}:q4")) as site:
        phone = await site.client(await site.key())
        await chat(phone, "the")
        seen = (await watch(phone, lambda event: event["guest"]["draft"]))["guest"]
        assert seen["target_ms"] > 0 and model not in json.dumps(seen), "guests must not see model paths"
        base = f"/dsdp/guest/draft/{seen['draft']['digest']}"
        assert len((await phone.get(f"{base}/0")).content) == (await phone.get(f"{base}/manifest")).json()["bytes"]
        for wrong in (f"{base}/1", f"{base}/-1", f"{base}/{'9' * 5000}", f"{base}0/0"):
            assert (await phone.get(wrong)).status_code == 404
        assert (await (await site.client()).get(f"{base}/0")).status_code == 401


@in_trio
async def test_no_guest_request_causes_a_server_error(testbed: LiveCluster, caplog: pytest.LogCaptureFixture) -> None:
    print("seed", seed := 49)
    rng = random.Random(seed)
    async with guest_server(testbed.config(*ROLES)) as site:
        key = await site.key()
        upgrade = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: a2V5"
        good = [
            f"GET /dsdp/link HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n"
            f"Sec-WebSocket-Protocol: {GUEST_PROTOCOL}, key.{key}\r\n\r\n",
            'POST /dsdp/guest/enter HTTP/1.1\r\nHost: a\r\nContent-Length: 15\r\n\r\n{"ticket":"abc"}',
            f"POST /dsdp/guest HTTP/1.1\r\nHost: a\r\nX-Api-Key: {key}\r\n"
            'Content-Length: 17\r\n\r\n{"name":"\\ud800"}',
        ]
        for _ in range(200):
            data = bytearray(rng.choice(good).encode())
            for _ in range(rng.randrange(3)):
                at = rng.randrange(len(data))
                data[at : at + rng.randrange(4)] = rng.randbytes(rng.randrange(3))
            async with await trio.open_tcp_stream("127.0.0.1", site.node.port) as stream:
                await stream.send_all(data)
                await stream.send_eof()
                answer = b"".join([part async for part in stream])
            assert not answer.startswith(b"HTTP/1.1 5"), data
    assert "bug" not in caplog.text
