"""Drive the web UI's draft engine and draft node in headless Chromium."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import numpy as np

from dsdplab.bench._simulated_cluster import StageError
from dsdplab.bench.chromium import Browser
from dsdpmodels.base import Candidates
from dsdpmodels.browser import KINDS, Image
from dsdproto.identity import guest_id
from dsdproto.registry import GUEST_PROTOCOL
from reference_nodes.addresses import TUNNEL_PATH
from reference_nodes.http.base.options import LOOPBACK
from reference_nodes.http.webui.static import page_files

CANDIDATES = 8
"""The number of top candidates that a greedy drafter's scores depend on."""
# Runs in the tab and loads one engine per WebAssembly build (`kind`). `after` returns the top candidates for the next
# token, and `read` prefills from an empty KV cache.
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
    """A browser tab, created by :func:`open_tab`. Its methods raise StageError for JavaScript exceptions."""

    def __init__(self, browser: Browser) -> None:
        self._browser = browser
        self.kinds: list[str] = self._call("kinds")
        """The kinds of WebAssembly module that this browser can run. The web UI uses the first."""

    def clock(self) -> float:
        """Return the CPU time of the tab's compute thread, in seconds."""
        metrics = self._browser.call("Performance.getMetrics")["metrics"]
        return next(float(entry["value"]) for entry in metrics if entry["name"] == "ThreadTime")

    def prefill(self, kind: str, prompt: Sequence[int]) -> None:
        """Prefill a prompt from scratch, and compute the candidates for the next token."""
        self._call("read", kind, prompt, CANDIDATES)

    def draft(self, kind: str, text: Sequence[int], first: int) -> None:
        """Decode one token at a time from position ``first``, computing the candidates after each."""
        self._call("draft", kind, text, first, CANDIDATES)

    def candidates(self, text: Sequence[int]) -> Candidates:
        """Return the candidates for the token after ``text``."""
        found = sorted(self._call("after", self.kinds[0], text, CANDIDATES), key=lambda each: each["token"])
        ids, logits = [each["token"] for each in found], [each["logit"] for each in found]
        return Candidates(np.array(ids, np.int32), np.array(logits, np.float32))

    def join(self, address: str, key: str) -> str:
        """Connect to the node at HOST:PORT as a guest drafter. Return the error, or "" on success."""
        link, protocols = f"ws://{address}{TUNNEL_PATH}", [GUEST_PROTOCOL, f"key.{key}"]
        return str(self._call("join", self.kinds[0], guest_id(key).hex(), link, protocols))

    def leave(self) -> None:
        """Send GOODBYE to the node."""
        self._call("leave")

    def _call(self, name: str, *arguments: Any) -> Any:
        return _evaluate(self._browser, f"bench.{name}(...{json.dumps(arguments)})")


def _evaluate(browser: Browser, expression: str) -> Any:
    try:
        return browser.js(expression)
    except RuntimeError as error:
        raise StageError(f"the browser tab failed: {error}") from error


@contextmanager
def open_tab(chromium: str, image: Image) -> Iterator[Tab]:
    """Open a tab and load the model image into every module that the browser can run.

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
    """Serve the web UI's files and the model image, and yield the URL."""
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
            """Suppress request logs, to keep stderr for progress output."""

    with ThreadingHTTPServer((LOOPBACK, 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://{LOOPBACK}:{server.server_port}/"
        finally:
            server.shutdown()
