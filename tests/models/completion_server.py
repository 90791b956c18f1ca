"""A mock server that drafts text."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


@contextmanager
def server(routes: dict[str, Any], key: str = "", close: bool = False) -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """Serve these responses by path, each a body or (status, body). Yield (URL, recorded requests)."""
    requests: list[dict[str, Any]] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            self._answer()

        def do_POST(self) -> None:
            requests.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self._answer()

        def _answer(self) -> None:
            known = not key or self.headers["Authorization"] == f"Bearer {key}"
            answer = routes.get(self.path) if known else (401, {"error": "Invalid API Key"})
            if callable(answer):
                answer = answer(requests[-1])
            status = 404 if answer is None else 200
            if isinstance(answer, tuple):
                status, answer = answer
            data = json.dumps(answer).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)
            self.close_connection = close

        def log_message(self, format: str, *args: object) -> None:
            """Suppress logging."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as running:
        thread = threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{running.server_port}", requests
        finally:
            running.shutdown()
            thread.join()
