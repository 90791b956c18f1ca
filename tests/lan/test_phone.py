"""A phone scans the owner's QR code and drafts in its browser, under various faults, in network namespaces.

The target is a tiny random model padded with 300 MB of zero weights, so the browser's draft model really is faster.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from dsdplab.bench.chromium import find_chromium
from dsdpmodels.files._hub.cache import HubName, snapshot
from tests.lan.firefox import Firefox
from tests.lan.lan import why_no_namespaces
from tests.lan.phones import Home, open_home
from tests.lan.programs import needs, nginx_of_the_guide
from tests.support.guest_page import READY_TO_DRAFT, BrowserUser, write_model

pytestmark = [
    pytest.mark.slow,
    pytest.mark.alone,
    pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}"),
    pytest.mark.skipif(find_chromium() is None, reason="there is no Chromium: see .ci/install"),
    needs("zbarimg"),
]

TARGET_MLP_WIDTH, DRAFT_MLP_WIDTH = 400_008, 40_000
"""Widths of the MLPs. The first has no four-bit form, so the target is not its own draft model."""
CHUNK_BYTES = 4 << 20
"""The download chunk size. The draft model has two full chunks and a partial one."""
REAL_MODELS = ("HuggingFaceTB/SmolLM2-360M-Instruct", "HuggingFaceTB/SmolLM2-135M-Instruct")
NO_OWN_DRAFTER = "--roles leader,verifier,voter"
"""The tab shares the server's cores here, so the planner may rightly prefer a drafter of the server to it."""
SAMPLED = {"temperature": 0.8, "seed": 7}
LONG_TOKENS = 120
"""A response length, in tokens, that leaves time to inject a fault."""
COUNT_SESSIONS_JS = """window.drafted = 0;
new MutationObserver(() => (drafted += document.getElementById("device-line").textContent.includes("is drafting")))
    .observe(document.getElementById("device-line"), { childList: true })"""
"""Counts the sessions that reach the tab."""


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    folder = tmp_path_factory.mktemp("home")
    write_model(folder / "hub" / "acme" / "large", TARGET_MLP_WIDTH)
    write_model(folder / "hub" / "acme" / "small", DRAFT_MLP_WIDTH)
    with open_home(folder) as home:
        home.type("server", "dsdp pull acme/small").wait_for_exit()
        home.up(f"--model acme/large {NO_OWN_DRAFTER}")
        yield home


@contextlib.contextmanager
def new_guest(home: Home, *flags: str, preferences: Any = None) -> Iterator[BrowserUser]:
    """A new phone, which has opened a new code."""
    with home.browser("phone", *flags, preferences=preferences) as phone:
        phone.emulate_phone().open(home.new_qr_code())
        yield phone
        assert phone.uncaught_errors() == []


@contextlib.contextmanager
def drafting_guest(home: Home, *flags: str, preferences: Any = None) -> Iterator[BrowserUser]:
    with new_guest(home, *flags, preferences=preferences) as phone:
        phone.click("Download and draft")
        phone.sees(READY_TO_DRAFT)
        yield phone


def assert_drafts_losslessly(home: Home, phone: BrowserUser, question: str = "hello") -> None:
    """Greedy and sampled. The planner may have paused the tab, so its first token can take several responses."""
    drafted = ""
    for seed in range(32):
        settings = {"temperature": 0.8, "seed": seed} if seed else {}
        phone.ask(question, **settings)
        text, marked = phone.answer()
        assert text == home.ask_without_drafts(question, **settings), settings
        drafted += marked
        if drafted and seed:
            return
    raise AssertionError("no word was this device's")


def wait_for_drafters(home: Home, count: int) -> None:
    """Wait until the owner's page shows ``count`` drafting guests."""
    home.owner.browser.until(f"document.body.innerText.split('available to draft').length === {count + 1}")


def start_long_answer(phone: BrowserUser) -> None:
    phone.ask("the road", LONG_TOKENS, **SAMPLED)
    phone.browser.until("document.querySelector('.answer.open .text p')")


@pytest.fixture(scope="module")
def long_answer(home: Home) -> str:
    return home.ask_without_drafts("the road", LONG_TOKENS, **SAMPLED)


# ---------------------------------------------------------------- normal use


def test_phone_drafts_over_plain_http(home: Home) -> None:
    address = home.new_qr_code()
    assert address.startswith("http://10.77.0.1:7171/#ticket=") and "plain HTTP" in home.owner.text()
    with home.browser("phone") as phone:
        before = home.received()
        phone.emulate_phone().open(address)
        assert not phone.browser.js("isSecureContext")
        home.owner.sees(" has joined.")
        phone.sees("a draft model of 10 MB")
        phone.ask("hello", 8)
        assert phone.answer()[0] and home.received() - before < CHUNK_BYTES / 4, "chat works without a download"
        assert not any(word in phone.text() for word in ("Machines", "Add a", "tokens/s,"))
        phone.click("Download and draft")
        phone.sees(READY_TO_DRAFT)
        wait_for_drafters(home, 1)
        assert_drafts_losslessly(home, phone)

        phone.browser.js(COUNT_SESSIONS_JS)
        home.owner.ask("the owner's secret")
        home.owner.answer()
        with new_guest(home) as other:
            other.click("Chat only")
            other.ask("another guest's secret")
            other.answer()
            other.open(address.partition("#")[0])
            other.sees("is not drafting")
            assert "Download and draft" not in other.text()
        assert phone.browser.js("drafted") == 0
        phone.ask("hello")
        phone.answer()
        assert phone.browser.js("drafted") > 0


@needs("nginx", "openssl")
def test_by_https_behind_nginx_after_a_restart(home: Home) -> None:
    line, _ = nginx_of_the_guide(home.folder)
    flags = ("--host-resolver-rules=MAP llm.example.com 10.77.0.1", "--ignore-certificate-errors")
    with contextlib.closing(home.shell("server", line, {})):
        home.node.interrupt()
        home.up("--public-url https://llm.example.com")
        try:
            with drafting_guest(home, *flags) as phone:
                assert phone.browser.js("isSecureContext && location.origin") == "https://llm.example.com"
                assert home.new_qr_code().startswith("https://") and "plain HTTP" not in home.owner.text()
                assert_drafts_losslessly(home, phone)
                before = home.received()
                home.node.interrupt()
                phone.sees("is not responding")
                home.up("--forget public-url")
                phone.sees(READY_TO_DRAFT)
                phone.open("https://llm.example.com")
                phone.sees(READY_TO_DRAFT)
                assert home.received() - before < CHUNK_BYTES / 4, "the stored key and weights are reused"
                phone.ask("hello", 8)
                assert phone.answer()[0]
        finally:
            if home.node.over:
                home.up("--forget public-url")


@needs("firefox-esr")
def test_phone_drafts_in_firefox(home: Home) -> None:
    with Firefox(home.command("phone"), home.folder / "firefox") as browser:
        laptop = BrowserUser(browser)  # type: ignore[arg-type]
        laptop.open(home.new_qr_code())
        laptop.click("Download and draft")
        laptop.sees(READY_TO_DRAFT)
        assert not browser.js("isSecureContext")
        home.owner.sees("Linux computer has joined.")
        assert_drafts_losslessly(home, laptop)
        before = home.received()
        laptop.open(browser.js("location.origin"))
        laptop.sees(READY_TO_DRAFT)
        assert home.received() - before < CHUNK_BYTES / 4


@pytest.mark.campaign
@pytest.mark.skipif(
    not all(snapshot(HubName(name)) for name in REAL_MODELS), reason=f"needs dsdp pull for each of {REAL_MODELS}"
)
def test_phone_drafts_with_real_models(tmp_path_factory: pytest.TempPathFactory) -> None:
    folder = tmp_path_factory.mktemp("real")
    for name in REAL_MODELS:
        (folder / "hub" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "hub" / name).symlink_to(str(snapshot(HubName(name))))
    with open_home(folder) as home:
        home.type("server", "dsdp pull smollm2:q4").wait_for_exit()  # Only a node that drafts downloads it by itself.
        home.up(f"--model smollm2-360m {NO_OWN_DRAFTER}")
        with drafting_guest(home) as phone:
            assert_drafts_losslessly(home, phone, "Why is the sky blue?")


# ---------------------------------------------------------------- guest identity


def test_guest_is_named_remembered_and_removed(home: Home) -> None:
    with drafting_guest(home) as phone:
        unused_link = home.new_qr_code()
        phone.open(unused_link)
        phone.click(READY_TO_DRAFT)
        phone.browser.until("document.getElementById('guest-name').value.startsWith('Android phone')")
        phone.browser.js("document.getElementById('guest-name').value = '<img src=x> Ada'")
        phone.click("Rename")
        home.owner.sees("<img src=x> Ada")

        before = home.received()
        for count in (0, 1):
            phone.click("Draft on this device")
            wait_for_drafters(home, count)
        assert home.received() - before < CHUNK_BYTES / 4

        row = "[...document.querySelectorAll('#guests li')].find((row) => row.innerText.includes('Ada'))"
        start_long_answer(phone)
        for _ in ("Remove", "Confirm removal"):
            home.owner.browser.js(f"{row}.querySelector('button').click()")
        phone.sees("no longer a guest")
        home.owner.browser.until(f"!{row}")
        phone.browser.visit(unused_link)  # in the same tab, where only the fragment changes
        phone.sees(READY_TO_DRAFT)
        assert home.received() - before < CHUNK_BYTES / 4
    with home.browser("phone") as stranger:
        stranger.open(unused_link)
        stranger.sees("already used")
        stranger.open(unused_link.partition("#")[0])
        stranger.sees("This page is for guests")
        assert "Send" not in stranger.text()


def test_two_tabs_of_one_guest_take_turns(home: Home) -> None:
    """The user starts in a QR scanner app, and then opens the real browser."""
    with drafting_guest(home) as first:
        with home.browser("phone") as second:
            second.open(first.browser.js("document.getElementById('elsewhere').href"))
            second.click("Download and draft")
            first.sees("Another tab drafts")
            second.ask("hello")
            second.answer()
            second.sees(READY_TO_DRAFT)
            assert "Another tab drafts" in first.text()
            first.browser.press("Tab")
            second.sees("Another tab drafts")
            first.sees(READY_TO_DRAFT)
            second.browser.press("Tab")
            first.sees("Another tab drafts")
        first.sees(READY_TO_DRAFT)


# ---------------------------------------------------------------- faults


def test_a_hidden_tab_a_locked_screen_and_a_lost_wifi(home: Home, long_answer: str) -> None:
    @contextlib.contextmanager
    def hidden() -> Iterator[None]:
        phone.hide(True)
        yield
        phone.hide(False)

    with drafting_guest(home) as phone:
        for fault in (hidden, home.locked, home.off_the_wifi):
            wait_for_drafters(home, 1)
            start_long_answer(phone)
            with fault():
                wait_for_drafters(home, 0)
            assert phone.answer()[0] == long_answer, fault
            phone.sees(READY_TO_DRAFT)
        assert_drafts_losslessly(home, phone)


def test_a_network_that_falls_silent(home: Home, long_answer: str) -> None:
    """Packets are dropped without closing any connection."""
    with drafting_guest(home) as phone:
        start_long_answer(phone)
        with home.drop_after(0):
            phone.sees("Connection lost. Reconnecting")
        assert phone.answer()[0] == long_answer
        phone.sees(READY_TO_DRAFT)


@pytest.mark.parametrize("closed", [False, True], ids=["by itself", "at the next visit"])
def test_download_resumes(home: Home, closed: bool) -> None:
    with new_guest(home) as phone:
        phone.sees("Download and draft")
        origin = phone.browser.js("location.origin")
        with home.drop_after(CHUNK_BYTES * 3 // 2):
            phone.click("Download and draft")
            phone.browser.until("document.getElementById('loaded').value > 0.5")
            with home.off_the_wifi():
                phone.sees("will resume when the connection is back")
                if closed:
                    phone.browser.visit("about:blank")
            before = home.received()
        if closed:
            phone.open(origin)
        phone.sees(READY_TO_DRAFT)
        assert home.received() - before < 2 * CHUNK_BYTES, "the first chunk is not downloaded again"


def test_storage_that_is_refused(home: Home) -> None:
    no_site_data = {"profile": {"default_content_setting_values": {"cookies": 2}}}
    with drafting_guest(home, preferences=no_site_data) as phone:
        with pytest.raises(RuntimeError, match="SecurityError"):
            phone.browser.js("localStorage")
        phone.sees("cannot store the draft model")
        assert_drafts_losslessly(home, phone)
        phone.open(phone.browser.js("location.href"))
        phone.sees("Download and draft")


def test_storage_that_is_full(home: Home) -> None:
    fill = "for (let n = 1 << 22, i = 0; n; ) try { localStorage.setItem(i++, 'x'.repeat(n)); } catch { n >>= 1; }"
    address = home.new_qr_code()
    origin = address.partition("/#")[0]
    with home.browser("phone") as phone:
        phone.open(f"{origin}/page/style.css")
        phone.browser.js(fill)
        phone.browser.call("Storage.overrideQuotaForOrigin", origin=origin, quotaSize=1)
        phone.open(address)
        phone.click("Download and draft")
        phone.sees(READY_TO_DRAFT)
        phone.ask("hello", 8)
        assert phone.answer()[0]
        phone.sees("cannot store the draft model")
        phone.sees("cannot store the chat: its storage is full")
        assert "#guest=" in phone.browser.js("location.href") and phone.uncaught_errors() == []


def test_memory_that_is_refused(home: Home) -> None:
    """The page exhausts its process's WebAssembly memory, and then releases it."""
    take = "window.taken = []; try { for (;;) taken.push(new WebAssembly.Memory({ initial: 1 })); } catch {}"
    with new_guest(home) as phone:
        phone.browser.js(take)
        phone.click("Download and draft")
        phone.sees("MB of memory that the draft model needs")
        phone.ask("hello", 8)
        assert phone.answer()[0]
        phone.browser.js("taken = null")
        phone.browser.call("HeapProfiler.collectGarbage")
        phone.sees(READY_TO_DRAFT)


def test_browser_without_jit_can_only_chat(home: Home) -> None:
    with new_guest(home, "--js-flags=--jitless") as phone:
        phone.sees("WebAssembly SIMD is not available")
        phone.ask("hello", 8)
        assert phone.answer()[0] and "Download and draft" not in phone.text()
