"""The guest page in headless Chromium, against an in-process node. tests/lan/test_phone.py tests it end to end."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from dsdplab.bench.chromium import Browser, find_chromium
from dsdproto.registry import Role
from reference_nodes.http import HttpOptions, HttpSide, serve_http
from reference_nodes.http.webui import static
from reference_nodes.http.webui.guests import management
from reference_nodes.http.webui.guests.models import GuestModels
from reference_nodes.http.webui.guests.registry import GuestRegistry
from reference_nodes.node import Node, open_node
from tests.lan.programs import needs
from tests.support.guest_page import READY_TO_DRAFT, BrowserUser, write_model
from tests.support.live_nodes import LiveCluster, VerdictGate, in_trio
from tests.support.reverse_proxy import reverse_proxy

pytestmark = [
    pytest.mark.skipif(find_chromium() is None, reason="there is no Chromium: see .ci/install"),
    needs("zbarimg"),
]

STORED_CHUNKS_JS = """(async () => {
    const { openDatabase } = await import("/page/database.js");
    const database = await openDatabase("dsdp-draft", 1);
    const request = database.transaction("pieces").objectStore("pieces").getAllKeys();
    await new Promise((done) => (request.onsuccess = done));
    return request.result;
})()"""


class UserThread:
    """Drives a simulated user from a worker thread, because the node runs in the test's thread."""

    def __init__(self, person: BrowserUser) -> None:
        self._person = person

    def __getattr__(self, name: str) -> Any:
        owner = self._person if hasattr(self._person, name) else self._person.browser
        return lambda *args, **kwargs: trio.to_thread.run_sync(partial(getattr(owner, name), *args, **kwargs))


@dataclass
class Visit:
    node: Node
    server: HttpSide
    person: Any
    folder: Path

    async def read_qr_code(self) -> str:
        """Read the QR code from the owner's page in dark mode."""
        await self.person.size(1200, 800)
        await self.person.dark(True)
        await self.person.open(self.server.page)
        return str(await self.person.show_code(self.folder / "screen.png"))

    async def scan(self) -> str:
        address = await self.read_qr_code()
        await self.person.emulate_phone()
        await self.person.open(address)
        return address


@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    with Browser(str(find_chromium())) as browser:
        yield browser


@pytest.fixture
def target_ms(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Let a test change the target latency that is reported to guests."""
    latency = [1000.0]
    monkeypatch.setattr(GuestModels, "token_ms", lambda *_: latency[0])
    return latency


@asynccontextmanager
async def visit(folder: Path, browser: Browser, tiny: bool = True, public_url: str = "") -> AsyncIterator[Visit]:
    """Visit a node without a local drafter. With ``tiny`` it has a model that a browser can run; otherwise a mock."""
    model = str(write_model(folder / "model"))
    models = {"target": model, "draft": model} if tiny else {}
    async with open_node(LiveCluster.create(folder).config(Role.CLIENT, Role.LEADER, Role.VERIFIER, **models)) as node:
        options = HttpOptions(port=0, public_url=public_url or f"http://{node.address}")
        yield Visit(node, await node.nursery.start(serve_http, node, options), UserThread(BrowserUser(browser)), folder)
        await trio.to_thread.run_sync(browser.visit, "about:blank")


@pytest.mark.slow
@in_trio
async def test_a_browser_reads_the_code_and_drafts(tmp_path: Path, chromium: Browser, target_ms: list[float]) -> None:
    async with visit(tmp_path, chromium) as site:
        phone = site.person
        VerdictGate(site.node)  # each verdict waits for the tab's drafts
        await site.scan()
        await phone.sees("a draft model of 1 MB")
        assert "ticket" not in await phone.js("location.href")
        assert not site.node.guests.links and await phone.js(STORED_CHUNKS_JS) == []
        await phone.click("Download and draft")
        await phone.sees(READY_TO_DRAFT)
        await phone.ask("hello", 16, temperature=0.8, seed=5)
        text, drafted_text = await phone.answer()
        assert drafted_text and "% drafted by this device" in await phone.text()
        await phone.ask("hello", 16, temperature=0.8, seed=5, drafts=False)
        assert await phone.answer() == (text, "")
        assert await phone.js("document.documentElement.scrollWidth <= innerWidth")
        log = [event["params"]["entry"] for event in chromium.events if event["method"] == "Log.entryAdded"]
        assert [entry for entry in log if entry["level"] == "error"] == [], "the page logged errors"
        assert await phone.uncaught_errors() == []


@in_trio
async def test_owner_and_guest_pages_work_under_a_path(tmp_path, chromium, target_ms):
    with reverse_proxy(prefix="/llm/") as owner, reverse_proxy(prefix="/a/guests/") as guests:
        async with visit(tmp_path, chromium, public_url=guests.url) as site:
            owner.upstream, guests.upstream, user = site.server.address, site.node.address, site.person
            await user.size(1200, 800)
            await user.open(site.server.page.replace(f"{site.server.address}/", owner.url))
            await user.ask("hello", 4)
            assert (await user.answer())[0]
            await user.open(await user.show_code(tmp_path / "screen.png"))
            await user.click("Download and draft")
            await user.sees(READY_TO_DRAFT)
            await user.ask("hello", 4)
            assert (await user.answer())[0]
            assert (await user.js("document.getElementById('elsewhere').href")).startswith(f"{guests.url}#guest=")
            # Another node on the same origin must not get this one's key or chats.
            assert all("/a/guests/" in name for name in await user.js("Object.keys(localStorage)"))
            assert all("/a/guests/" in each["name"] for each in await user.js("indexedDB.databases()"))
        assert {*owner.outside_prefix, *guests.outside_prefix} <= {"/favicon.ico"}


@pytest.mark.slow
@in_trio
async def test_tab_does_not_draft_while_it_is_too_slow(
    tmp_path: Path, chromium: Browser, target_ms: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its first three measurements come out at a minute, as if the device were busy with something else (G-7)."""
    disturbed = b"""{
        const real = Engine.prototype.stepMs;
        let times = 0;
        Engine.prototype.stepMs = function () { return ++times <= 3 ? 60000 : Math.max(real.call(this), 1); };
    }"""
    files = static.page_files()
    monkeypatch.setitem(files, "draft-engine.js", files["draft-engine.js"] + disturbed)
    async with visit(tmp_path, chromium) as site:
        phone = site.person
        await site.scan()
        await phone.click("Download and draft")
        await phone.sees("It takes 60000 ms per token, and the server 1000 ms")
        assert not site.node.guests.links
        await phone.sees(READY_TO_DRAFT)
        target_ms[0] = 2.0
        await phone.sees("and the server 2.0 ms")
        while site.node.guests.links:
            await trio.lowlevel.checkpoint()
        target_ms[0] = 1000.0
        await phone.sees(READY_TO_DRAFT)


@pytest.mark.slow
@in_trio
async def test_stale_chunks_are_removed_and_damaged_ones_replaced(
    tmp_path: Path, chromium: Browser, target_ms: list[float]
) -> None:
    async with visit(tmp_path, chromium) as site:
        phone, store = site.person, "import('/page/draft-store.js')"
        await site.scan()
        await phone.click("Download and draft")
        await phone.sees(READY_TO_DRAFT)
        (chunk,) = await phone.js(STORED_CHUNKS_JS)
        for digest in ("0", chunk[0], "g"):
            assert await phone.js(f"{store}.then(({{ keepPiece }}) => keepPiece('{digest}', 0, new Uint8Array(4)))")
        await phone.open(f"http://{site.node.address}")
        await phone.sees(READY_TO_DRAFT)
        assert await phone.js(STORED_CHUNKS_JS) == [chunk]
        assert await phone.js(f"{store}.then(async ({{ findPiece }}) => (await findPiece(...{chunk})).length)") > 4
        # Consent applies to one model of one size.
        await phone.js("localStorage.setItem('dsdp.drafting', '0')")
        await phone.open(f"http://{site.node.address}")
        await phone.sees("Download and draft")


@pytest.mark.slow
@in_trio
async def test_without_a_draft_model_a_guest_chats(tmp_path: Path, chromium: Browser) -> None:
    async with visit(tmp_path, chromium, tiny=False) as site:
        await site.scan()
        await site.person.sees("No draft model for this model")
        assert "is not drafting" in (text := await site.person.text()) and "Download" not in text
        await site.person.ask("Count.", 8)
        assert (await site.person.answer())[0]


@pytest.fixture
def admission(monkeypatch: pytest.MonkeyPatch) -> trio.Event:
    """Delay the redemption of tickets until this event is set, as a slow network would."""
    allowed, enter = trio.Event(), GuestRegistry.enter

    async def delayed_enter(*args: Any) -> Any:
        await allowed.wait()
        return await enter(*args)

    monkeypatch.setattr(GuestRegistry, "enter", delayed_enter)
    return allowed


@pytest.mark.slow
@pytest.mark.parametrize("revoked_key", [False, True])
@in_trio
async def test_a_message_sent_while_joining_is_answered(
    tmp_path: Path, chromium: Browser, admission: trio.Event, revoked_key: bool
) -> None:
    async with visit(tmp_path, chromium, tiny=False) as site:
        address = await site.read_qr_code()
        await site.person.open(f"{address}&guest=revoked" if revoked_key else address)
        await site.person.ask("Count.", 8)
        admission.set()
        assert (await site.person.answer())[0]


@pytest.mark.slow
@in_trio
async def test_a_guest_who_scans_a_second_code_can_chat(tmp_path: Path, chromium: Browser) -> None:
    """The stored key works, so the new ticket is never redeemed."""
    async with visit(tmp_path, chromium, tiny=False) as site:
        await site.scan()
        await site.person.sees("No draft model for this model")
        await site.scan()
        await site.person.ask("Count.", 8)
        assert (await site.person.answer())[0]


@pytest.mark.slow
@in_trio
async def test_a_message_sent_while_joining_can_be_stopped(
    tmp_path: Path, chromium: Browser, admission: trio.Event
) -> None:
    async with visit(tmp_path, chromium, tiny=False) as site:
        await site.scan()
        await site.person.ask("Count.", 8)
        await site.person.click("Stop")
        assert await site.person.answer() == ("", "")
        admission.set()
        await site.person.click("Regenerate")
        assert (await site.person.answer())[0]


@pytest.mark.slow
@in_trio
async def test_a_paragraph_taller_than_the_screen_stays_in_sight(tmp_path: Path, chromium: Browser) -> None:
    async with visit(tmp_path, chromium, tiny=False) as site:
        await site.scan()
        await site.person.ask("Count.", 2000)
        await site.person.answer()
        chat = "document.getElementById('talk')"
        await site.person.until(f"{chat}.scrollTop > 0 && {chat}.scrollHeight - {chat}.scrollTop < innerHeight", 10)
        # With a slow model, each word re-creates the paragraph.
        replace_last = (
            "const last = document.querySelector('.answer .text').lastChild; last.replaceWith(last.cloneNode(true))"
        )
        assert await site.person.js(f"(() => {{ {replace_last}; return {chat}.scrollTop; }})()") > 0


@pytest.mark.slow
@in_trio
async def test_a_code_stays_on_screen_until_it_is_redeemed(tmp_path: Path, chromium: Browser) -> None:
    async with visit(tmp_path, chromium, tiny=False) as site, httpx.AsyncClient(trust_env=False) as phone:

        async def join(address: str, name: str) -> None:
            origin, _, ticket = address.partition("/#ticket=")
            response = await phone.post(f"{origin}/dsdp/guest/enter", json={"ticket": ticket, "name": name})
            response.raise_for_status()
            await site.person.until(f"document.getElementById('guests').textContent.includes('{name}')")

        code_is_visible = "document.getElementById('code').checkVisibility()"
        earlier = await site.read_qr_code()
        await site.person.click("Close")
        current = await site.person.show_code(tmp_path / "screen.png")
        await join(earlier, "Ada")
        assert await site.person.js(code_is_visible)
        await join(current, "Grace")
        await site.person.sees("Grace has joined.")
        assert not await site.person.js(code_is_visible)


@pytest.mark.slow
@in_trio
async def test_a_code_expires_and_needs_the_key(
    tmp_path: Path, chromium: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with visit(tmp_path, chromium, tiny=False) as site:
        await site.read_qr_code()
        monkeypatch.setattr(management, "VALID_SECONDS", 0)
        await site.person.click("Close")
        await site.person.click("Add a phone")
        await site.person.sees("This QR code has expired")
        monkeypatch.undo()
        await site.person.click("New QR code")
        await site.person.sees("Scan this")
        await site.person.js("sessionStorage.clear()")
        await site.person.open(site.server.address)
        await site.person.click("Add a phone")
        await site.person.sees("needs the admin key")
