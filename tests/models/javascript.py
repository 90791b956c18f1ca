"""Run the browser's draft engine in Node.js, the JavaScriptCore shell and Firefox."""

from __future__ import annotations

import json
import queue
import shutil
import subprocess
import threading
from collections.abc import Sequence
from functools import cache, partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import resources
from pathlib import Path
from typing import Any

import pytest

from dsdpmodels.browser import KINDS, Image
from tests.support.processes import spawn

Call = tuple[Any, ...]
"""A method of `engine_calls.js`, and its arguments."""
TIMEOUT_S = 150  # timeout for a hung program
OFFLINE = {"network.dns.disabled": True, "network.captive-portal-service.enabled": False, "network.proxy.type": 0}


def write_browser_files(folder: Path, image: Image) -> list[Call]:
    """Write the files that a browser would download. Return the calls that load all chunks, in reverse order."""
    folder.mkdir(exist_ok=True)
    shutil.copy(str(resources.files("reference_nodes.http.webui") / "page" / "draft-engine.js"), folder)
    shutil.copy(Path(__file__).with_name("engine_calls.js"), folder)
    (folder / "package.json").write_text('{"type": "module"}')
    for kind in KINDS:
        (folder / kind).write_bytes(image.module(kind))
    numbers = range(-(-image.manifest["bytes"] // image.manifest["piece"]))
    for number in numbers:
        (folder / str(number)).write_bytes(image.piece(number))
    return [("put", number, str(number)) for number in reversed(numbers)]


def write_job(folder: Path, manifest: Any, calls: Sequence[Call], kind: str | None = None) -> Path:
    """Write the calls to run. `kind` selects the WebAssembly build, and None leaves the choice to the engine."""
    (folder / "job").write_text(json.dumps({"manifest": manifest, "kind": kind, "calls": calls}))
    return folder


def _program(*names: str) -> str:
    return next(filter(None, map(shutil.which, names)), None) or pytest.skip(f"{names[0]} is not installed")


def _run_script(folder: Path, script: str, *command: str) -> Any:
    (folder / "main.js").write_text(f'import {{ play }} from "./engine_calls.js";\n{script}')
    done = subprocess.run([*command, "main.js"], cwd=folder, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


@cache
def _node() -> tuple[str, ...]:
    """Before version 21 relaxed SIMD needs a flag, which later ones may refuse."""
    node = _program("node")
    version = subprocess.run([node, "--version"], capture_output=True, text=True, check=True).stdout
    return (node, "--experimental-wasm-relaxed-simd") if int(version[1:].partition(".")[0]) < 21 else (node,)


def in_node(folder: Path) -> Any:
    """Run the folder's job in Node.js, and return the report of `play`."""
    script = 'import { readFile } from "node:fs/promises";\nconsole.log(JSON.stringify(await play(readFile)));'
    return _run_script(folder, script, *_node())


def in_jsc(folder: Path, *options: str) -> Any:
    """Run the folder's job in JavaScriptCore, Safari's engine."""
    script = 'print(JSON.stringify(await play(async (name) => readFile(name, "binary"))));'
    return _run_script(folder, script, _program("jsc"), *options, "-m")


def in_firefox(folder: Path) -> Any:
    """Run the folder's job in a Firefox worker."""
    firefox, reports = _program("firefox", "firefox-esr"), queue.Queue[bytes]()

    class Handler(SimpleHTTPRequestHandler):
        def do_POST(self) -> None:
            reports.put(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

    (folder / "index.html").write_text('<script>const worker = new Worker("main.js", { type: "module" });</script>')
    (folder / "main.js").write_text("""import { play } from "./engine_calls.js";
        const read = async (name) => new Uint8Array(await (await fetch(name)).arrayBuffer());
        const send = (report) => fetch("report", { method: "POST", body: JSON.stringify(report) });
        play(read).catch(String).then(send);""")
    (profile := folder / "profile").mkdir(exist_ok=True)
    (profile / "user.js").write_text("".join(f'user_pref("{key}", {json.dumps(to)});\n' for key, to in OFFLINE.items()))
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=str(folder))) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}/"
        with spawn([firefox, "--headless", "--no-remote", "--profile", profile, address], graceful=True, stdout=None):
            try:
                return json.loads(reports.get(timeout=TIMEOUT_S))
            finally:
                server.shutdown()
