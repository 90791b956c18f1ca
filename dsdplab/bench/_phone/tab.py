"""The page's own draft engine and draft node in a headless Chromium, told what to do from here."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import numpy as np

from dsdplab.bench.chromium import Browser
from dsdplab.bench.stage import StageError
from dsdpmodels.base import Candidates
from dsdpmodels.browser import KINDS, Image
from dsdproto.identity import guest_id
from dsdproto.registry import GUEST_PROTOCOL
from reference_nodes.addresses import TUNNEL_PATH
from reference_nodes.http.options import LOOPBACK
from reference_nodes.http.static import page_files

CANDIDATES = 8
"""As many as a greedy drafter's scores depend on."""
SCRIPT = """
import { kinds, openEngine } from "/page/draft-engine.js";
import { DraftNode } from "/page/draft-link.js";

const bytesOf = async (part) => (await fetch(`/draft/${part}`)).arrayBuffer();
const manifest = await (await fetch("/draft/manifest")).json();
const engines = {};
for (const kind of kinds()) {
  const engine = await openEngine(manifest, bytesOf, kind);
  for (let number = 0; number * manifest.piece < manifest.bytes; number++) engine.put(number, await bytesOf(number));
  engines[kind] = { engine, computed: [] };
}

// The slot of a position is its number, so the KV cache holds one text.
function after(kind, text, count) {
  const { engine, computed } = engines[kind];
  let at = 0;
  while (at < text.length - 1 && computed[at] === text[at]) at++;
  for (; at < text.length; at += engine.rows) {
    const tokens = text.slice(at, at + engine.rows);
    engine.forward(tokens, [...Array(at + tokens.length).keys()]);
  }
  engines[kind].computed = text;
  return engine.likeliest(count, new Set(text));
}

function read(kind, text, count) {
  engines[kind].computed = [];
  after(kind, text, count);
}

function draft(kind, text, from, count) {
  for (let length = from + 1; length <= text.length; length++) after(kind, text.slice(0, length), count);
}

let node;

function join(kind, id, address, protocols) {
  engines[kind].computed = [];
  const connect = () => new WebSocket(address, protocols);
  return new Promise((done) => {
    const tell = ({ state, fault }) => (state === "ready" ? done("") : fault && done(String(fault)));
    node = new DraftNode({ model: engines[kind].engine, id, connect, tell });
    node.start();
    setTimeout(() => done("the node does not answer"), 60000);
  });
}

globalThis.bench = { kinds, after, read, draft, join, leave: () => node.stop() };
"""


class Tab:
    """Made by :func:`open_tab`. Its methods raise StageError with what the page throws."""

    def __init__(self, browser: Browser) -> None:
        self._browser = browser
        self.kinds: list[str] = self._call("kinds")
        """of the modules that this browser runs; the first is the one that the page takes"""

    def clock(self) -> float:
        """Processor time of the thread that computes, seconds."""
        metrics = self._browser.call("Performance.getMetrics")["metrics"]
        return next(float(entry["value"]) for entry in metrics if entry["name"] == "ThreadTime")

    def read(self, kind: str, prompt: Sequence[int]) -> None:
        """Compute a prompt from its first token on, and what may follow it."""
        self._call("read", kind, prompt, CANDIDATES)

    def draft(self, kind: str, text: Sequence[int], first: int) -> None:
        """Compute the tokens from position ``first`` on one by one, each with what may follow it."""
        self._call("draft", kind, text, first, CANDIDATES)

    def guess(self, text: Sequence[int]) -> Candidates:
        """What may follow a text."""
        found = sorted(self._call("after", self.kinds[0], text, CANDIDATES), key=lambda each: each["token"])
        ids, logits = [each["token"] for each in found], [each["logit"] for each in found]
        return Candidates(np.array(ids, np.int32), np.array(logits, np.float32))

    def join(self, address: str, key: str) -> str:
        """Draft for the node at HOST:PORT as its guest. Returns why it has no link; empty: it has one."""
        link, protocols = f"ws://{address}{TUNNEL_PATH}", [GUEST_PROTOCOL, f"key.{key}"]
        return str(self._call("join", self.kinds[0], guest_id(key).hex(), link, protocols))

    def leave(self) -> None:
        """Say GOODBYE to that node."""
        self._call("leave")

    def _call(self, name: str, *arguments: Any) -> Any:
        return _evaluate(self._browser, f"bench.{name}(...{json.dumps(arguments)})")


def _evaluate(browser: Browser, expression: str) -> Any:
    try:
        return browser.js(expression)
    except RuntimeError as error:
        raise StageError(f"the tab failed: {error}") from error


@contextmanager
def open_tab(chromium: str, image: Image) -> Iterator[Tab]:
    """A tab that has loaded the image with each module that it can run.

    :param chromium: the browser's path.
    """
    with Browser(chromium) as browser:
        with _served(image) as address:
            browser.visit(address)
            _evaluate(browser, "import('/bench.js').then(() => {})")
        browser.call("Performance.enable", timeDomain="threadTicks")
        yield Tab(browser)


@contextmanager
def _served(image: Image) -> Iterator[str]:
    """The page's files and the image, at the address that it gives."""
    manifest = image.manifest
    files = {f"/page/{name}": data for name, data in page_files().items()}
    files |= {f"/draft/{kind}": image.module(kind) for kind in KINDS}
    files |= {f"/draft/{number}": image.piece(number) for number in range(-(-manifest["bytes"] // manifest["piece"]))}
    files |= {"/": b"<!doctype html>", "/bench.js": SCRIPT.encode(), "/draft/manifest": json.dumps(manifest).encode()}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.path in files else 404)
            self.send_header("Content-Type", "text/javascript" if self.path.endswith(".js") else "text/html")
            self.end_headers()
            self.wfile.write(files.get(self.path, b""))

        def log_message(self, format: str, *arguments: Any) -> None:
            """Progress alone goes to stderr."""

    with ThreadingHTTPServer((LOOPBACK, 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://{LOOPBACK}:{server.server_port}/"
        finally:
            server.shutdown()
