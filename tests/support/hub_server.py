"""A mock Hugging Face hub on loopback, with just enough of the API to download models.

``python -m tests.support.hub_server FOLDER`` serves a folder until stdin closes, for use on other test machines.
"""

from __future__ import annotations

import hashlib
import json
import math
import mmap
import re
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import pytest

COMMIT = "0123456789abcdef0123456789abcdef01234567"
SIGNATURE = "Signature=secret"


@dataclass
class Answer:
    """A response that the hub is about to send."""

    status: int
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | memoryview = b""
    chunked: bool = False
    """omit Content-Length"""
    cut: int | None = None
    """truncate the body after this many bytes; -1 also drops the headers"""
    stalls: bool = False
    """the connection stays open after the cut, until the client gives up"""


def map_file(path: Path) -> mmap.mmap | bytes:
    """Return the content of a file of any size."""
    with path.open("rb") as file:
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) if path.stat().st_size else b""


@cache
def digest_of(path: Path, size: int, changed: int) -> str:
    """Return the SHA-256 in hex, which is also a file's name in the hub cache."""
    return path.name if re.fullmatch("[0-9a-f]{64}", path.name) else hashlib.sha256(map_file(path)).hexdigest()


def about(folder: Path) -> dict[str, Any]:
    """Return the hub's metadata for a model: its architecture, and parameter counts by type."""
    found: dict[str, Any] = {}
    if (folder / "config.json").is_file():
        config = json.loads((folder / "config.json").read_text("utf-8"))
        found["config"] = {key: config[key] for key in ("architectures", "model_type") if key in config}
    counts: Counter[str] = Counter()
    for path in folder.glob("*.safetensors"):
        data = map_file(path)
        entries = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
        for entry in (entry for name, entry in entries.items() if name != "__metadata__"):
            counts[entry["dtype"]] += math.prod(entry["shape"])
    return found | ({"safetensors": {"parameters": dict(counts), "total": counts.total()}} if counts else {})


class Hub(ThreadingHTTPServer):
    """Serves `folder`/ORG/NAME/..."""

    daemon_threads = True

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.folder = folder
        self.revisions = {COMMIT: folder}
        """older revisions remain available by commit"""
        self.pushed: dict[str, Path] = {}
        """revisions that appear right after a listing is served"""
        self.sized = True
        """whether a listing has the sizes of files; some mirrors leave them out"""
        self.about: dict[str, Any] = {}
        """overrides for a listing's `config`, `safetensors` and `gguf`"""
        self.sent: Counter[str] = Counter()
        """bytes by file"""
        self.cut: dict[str, int] = {}
        """file -> bytes after which the connection breaks, once"""
        self.gated: set[str] = set()
        self.broken = False
        self.wrong: set[str] = set()
        """files whose served content does not match their digest"""
        self.store = ""
        """URL of a second hub with the same folder, to which weight requests get a signed redirect"""
        self.signed = 0
        """the valid signature; all others have expired"""
        self.squashed: set[str] = set()
        """deleted commits; other unknown commits resolve to the newest, as on some mirrors"""
        self.requests: list[tuple[str, str, str | None]] = []
        """method, path and Authorization of each request"""
        self.response_hook: Callable[[Handler, Answer], Answer] = lambda request, answer: answer
        """a hook that may replace each response"""

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), ConnectionError):  # clients hang up on answers that they do not want
            super().handle_error(request, client_address)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"


class Handler(BaseHTTPRequestHandler):
    server: Hub
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # else each body waits 40 ms for the acknowledgement of its headers

    def log_message(self, *args: object) -> None:
        pass

    def do_GET(self) -> None:
        path = unquote(urlsplit(self.path).path)
        self.server.requests.append((self.command, path, self.headers.get("Authorization")))
        answer = self.server.response_hook(self, self._listing(path) if path.startswith("/api/") else self.file())
        body = answer.body[: answer.cut] if self.command == "GET" else b""
        if answer.cut != -1:
            length = {"Transfer-Encoding": "chunked"} if answer.chunked else {"Content-Length": str(len(answer.body))}
            self.send_response(answer.status)
            for name, value in (answer.headers | length).items():
                self.send_header(name, value)
            self.end_headers()
            if len(body) and not path.startswith("/api/"):
                self.server.sent[path.split("/", 5)[-1]] += len(body)  # before the client can go away
            if answer.chunked and len(body):
                body = b"%x\r\n%b\r\n%b" % (len(body), body, b"0\r\n\r\n" if answer.cut is None else b"")
            self.wfile.write(body)
        if answer.stalls:
            self.rfile.read(1)
        if answer.cut == -1 or (self.command == "GET" and answer.cut is not None):
            self.close_connection = True

    do_HEAD = do_GET

    def _listing(self, path: str) -> Answer:
        if not path.startswith("/api/models/"):
            return _failure(404)
        if self.server.broken:
            return _failure(500)
        name = path.removeprefix("/api/models/").removesuffix("/revision/main")
        if not (self.server.folder / name).is_dir():
            return _failure(404, "RepoNotFound")
        commit, folder = list(self.server.revisions.items())[-1]
        files = [path for path in sorted((folder / name).rglob("*")) if path.is_file()]
        siblings = [
            {"rfilename": path.relative_to(folder / name).as_posix()}
            | ({"size": path.stat().st_size} if self.server.sized else {})
            for path in files
        ]
        self.server.revisions |= self.server.pushed
        found = {"id": name, "modelId": name, "sha": commit, "siblings": siblings}
        found |= about(folder / name) | self.server.about
        return Answer(200, {"Content-Type": "application/json"}, json.dumps(found).encode())

    def file(self, revision: str = "", ranges: bool = True) -> Answer:
        """Return the response for the requested file. `revision` overrides the requested revision."""
        org, name, route, requested, file = unquote(urlsplit(self.path).path).removeprefix("/").split("/", 4)
        revision = revision or requested
        commit = revision if revision in self.server.revisions else list(self.server.revisions)[-1]
        path = self.server.revisions[commit] / org / name / file
        if f"{org}/{name}" in self.server.gated:
            return _failure(403, "GatedRepo")
        if revision in self.server.squashed and route != "store":
            return _failure(404, "RevisionNotFound")
        if not path.is_file():
            return _failure(404, "EntryNotFound" if path.parent.is_dir() else "RepoNotFound")
        data, status = memoryview(map_file(path)), path.stat()
        weights = file.endswith((".safetensors", ".gguf"))
        if weights:
            digest = digest_of(path.resolve(), status.st_size, status.st_mtime_ns)
        else:
            digest = hashlib.sha1(b"blob %d\0%b" % (len(data), data)).hexdigest()  # small files are Git blobs
        headers, signature = {"X-Repo-Commit": commit, "ETag": f'"{digest}"'}, f"{SIGNATURE}{self.server.signed}"
        if route == "store":
            if urlsplit(self.path).query != signature:
                return _failure(403)
            headers = {"ETag": f'"{digest[::-1]}"'}  # the blob store has its own ETags
        elif weights and self.server.store:
            location = f"{self.server.store}/{org}/{name}/store/{commit}/{file}?{signature}"
            linked = {"X-Linked-Etag": headers.pop("ETag"), "X-Linked-Size": str(len(data)), "Location": location}
            return Answer(302, headers | linked)
        if file in self.server.wrong:
            data = memoryview(bytes(len(data)))
        cut = self.server.cut.pop(file, None) if self.command == "GET" else None
        if not ranges or not (wanted := self.headers.get("Range")):
            return Answer(200, headers, data, cut=cut)
        first, last = wanted.removeprefix("bytes=").split("-")
        start, end = int(first), min(int(last or len(data)) + 1, len(data))
        if start >= end:
            return _failure(416)
        return Answer(
            206, headers | {"Content-Range": f"bytes {start}-{end - 1}/{len(data)}"}, data[start:end], cut=cut
        )


def _failure(status: int, code: str = "") -> Answer:
    return Answer(status, {"X-Error-Code": code})


def allow_only(monkeypatch: pytest.MonkeyPatch, url: str, *more: str) -> list[float]:
    """Point huggingface_hub at this hub. Requests to anything but `url` and `more` fail before the DNS lookup.

    Retries do not sleep. Their delays are appended to the returned list.
    """
    import huggingface_hub
    from huggingface_hub import constants

    session = huggingface_hub.get_session()
    hooks = [hook for hook in session.event_hooks["request"] if hook.__name__ != "check"]  # drop an earlier hub's hook

    def check(request: Any) -> None:
        if not str(request.url).startswith(tuple(f"{each}/" for each in (url, *more))):
            raise AssertionError(f"a test asks {request.url.host}")

    def client() -> Any:  # outlives the test; the default hook runs first and enforces offline mode
        return type(session)(
            event_hooks={"request": [*hooks, check]}, follow_redirects=True, timeout=None, trust_env=False,
            verify=False,  # no TLS here, and loading CA certificates takes longer than most tests
        )  # fmt: skip

    monkeypatch.setattr(constants, "ENDPOINT", url)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", url + "/{repo_id}/resolve/{revision}/{filename}")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 300)  # whatever the environment says
    huggingface_hub.set_client_factory(client)
    waits: list[float] = []
    monkeypatch.setattr("dsdpmodels.files._hub.client.sleep", waits.append)
    return waits


@contextmanager
def serve_hub(folder: Path) -> Iterator[Hub]:
    """A hub in a thread of its own."""
    hub = Hub(folder)
    thread = threading.Thread(target=hub.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield hub
    finally:
        hub.shutdown()
        hub.server_close()
        thread.join()


if __name__ == "__main__":
    with serve_hub(Path(sys.argv[1])) as server:
        print(server.url, flush=True)
        sys.stdin.read()
