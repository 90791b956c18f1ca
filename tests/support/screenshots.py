"""Makes the manual's pictures of the page: ``python -m tests.support.screenshots [DIRECTORY]`` (default: docs).

A cluster on this machine, a question to it, and a headless Chromium that looks at the page: wide, and as on a phone in
the dark. Then a node without a drafter of its own, and a guest's phone that drafts for it.
"""

from __future__ import annotations

import logging
import sys
import tempfile
from pathlib import Path

import httpx
import trio

from dsdplab.bench.chromium import Browser, found
from dsdproto.registry import Role
from reference_nodes.cli.local import members_for, open_local
from reference_nodes.http import HttpOptions, HttpSide, serve_http
from reference_nodes.node import open_node
from tests.live import Town
from tests.support.guest_page import DRAFTS, Person

MODEL, DRAFTER = "smollm2-1.7b", "smollm2:q4"
QUESTION = "Write a Python function that says whether a year is a leap year, then give the rule in three points."


async def main(directory: Path) -> None:
    path = found()
    if path is None:
        raise SystemExit("there is no Chromium: see .ci/install")
    logs = Path(tempfile.mkdtemp(prefix="dsdp-"))
    async with open_local(MODEL, members_for(MODEL, [DRAFTER]), print, logs=logs, mdns=False) as cluster:
        side = await cluster.node.nursery.start(serve_http, cluster.node, HttpOptions(port=0))
        await trio.to_thread.run_sync(photograph, path, side.page, directory)
    config = Town.found(logs).config(Role.CLIENT, Role.LEADER, Role.VERIFIER, target=MODEL, draft=DRAFTER)
    async with open_node(config) as node:
        side = await node.nursery.start(serve_http, node, HttpOptions(port=0, public_url=f"http://{node.address}"))
        await trio.to_thread.run_sync(photograph_guest, path, side, directory)


def photograph(path: str, address: str, directory: Path) -> None:
    """Ask, wait for the answer, take both pictures."""
    with Browser(path) as browser:
        browser.size(1280, 800)
        browser.visit(address)
        browser.until("document.querySelectorAll('#nodes li').length > 1")
        browser.js("document.getElementById('longest').value = 260")
        browser.js("document.getElementById('colours').click()")
        browser.type("#question", QUESTION)
        browser.press("Enter")
        browser.until("document.querySelector('.answer:not(.open)')", 300)
        browser.until("!document.getElementById('fast-text').textContent.startsWith('not')")
        browser.picture(directory / "page.png")
        browser.dark(True)
        browser.size(390, 780, mobile=True)
        browser.picture(directory / "page-phone.png")


def photograph_guest(path: str, side: HttpSide, directory: Path) -> None:
    key = {"Authorization": f"Bearer {side.page_key}"}
    with httpx.Client(base_url=side.address, headers=key, trust_env=False) as owner, Browser(path) as browser:
        phone = Person(browser)
        browser.size(390, 780)
        phone.open(owner.post("/dsdp/guests", json={}).json()["address"])
        phone.click("Download and draft")
        phone.sees(DRAFTS)
        browser.js("document.getElementById('colours').click()")
        phone.ask("Why is the sky blue? Answer in two sentences.", 120)
        phone.answer(300)
        browser.picture(directory / "phone.png")


if __name__ == "__main__":
    logging.basicConfig(level="WARNING")
    trio.run(main, Path(sys.argv[1] if len(sys.argv) > 1 else "docs"))
