"""The web UI in Chromium."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from dsdplab.bench.chromium import Browser, find_chromium
from reference_nodes.http import HttpSide
from tests.support.guest_page import GREEDY

RESPONSE_DONE_JS = "document.querySelector('#now > li.answer:last-child:not(.open)')"


@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    path = find_chromium()
    assert path is not None
    with Browser(path) as browser:
        yield browser


@pytest.fixture
def page(server: HttpSide, chromium: Browser) -> Iterator[Browser]:
    """The web UI as a first-time visitor sees it."""
    chromium.size(1280, 800)
    chromium.visit("about:blank")
    chromium.call("Storage.clearDataForOrigin", origin=server.address, storageTypes="all")
    chromium.visit(server.page)
    chromium.until("document.getElementById('model').textContent && document.getElementById('chats').open")
    chromium.js("document.getElementById('settings').open = true")
    chromium.js(GREEDY)
    yield chromium
    log = [event["params"]["entry"] for event in chromium.events if event["method"] == "Log.entryAdded"]
    # The page itself displays these errors.
    log = [entry for entry in log if not re.search("/dsdp/(chat|text)", entry.get("url", ""))]
    assert [entry["text"] for entry in log if entry["level"] in ("warning", "error")] == []
    assert [event for event in chromium.events if event["method"] == "Runtime.exceptionThrown"] == []


def ask(page: Browser, text: str = "How do I sort?") -> None:
    page.type("#question", text)
    page.press("Enter")
    page.until(RESPONSE_DONE_JS)


def texts(page: Browser, selector: str) -> list[str]:
    return page.js(f"[...document.querySelectorAll({selector!r})].map((item) => item.textContent)")
