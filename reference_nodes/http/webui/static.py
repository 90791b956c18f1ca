"""Serve the web UI's static files from ``page/``."""

from __future__ import annotations

import hashlib
from functools import cache
from importlib import resources

from starlette.requests import Request as Http
from starlette.responses import PlainTextResponse, Response

from reference_nodes.callers.caller import Permission
from reference_nodes.http.base.routes import Route

KINDS = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; style-src 'self'; "
    "img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}
OLLAMA_PROBE_REPLY = "Ollama is running"
"""Many clients of Ollama connect only if ``GET /`` returns exactly this."""


@cache
def page_files() -> dict[str, bytes]:
    """Return the files' contents by name, cached from the first call."""
    found = (resources.files(__package__) / "page").iterdir()
    return {item.name: item.read_bytes() for item in found if item.name.rpartition(".")[2] in KINDS}


@cache
def page_version() -> str:
    """Return a digest of the files, by which an open web UI detects that its server was upgraded."""
    return hashlib.sha256(b"".join(name.encode() + data for name, data in sorted(page_files().items()))).hexdigest()[
        :16
    ]


def page_routes() -> list[Route]:
    """Return the routes for ``/`` and its assets. They need no key, since the files contain nothing secret."""
    files = page_files()

    def route(path: str, name: str) -> Route:
        body, kind = files[name], KINDS[name.rpartition(".")[2]]

        async def send(http: Http) -> Response:
            return Response(body, media_type=kind, headers=HEADERS)

        return Route(path, send, Permission.PUBLIC)

    async def root(http: Http) -> Response:
        headers = {**HEADERS, "Vary": "Accept"}
        if "text/html" in http.headers.get("accept", "").lower():
            return Response(files["index.html"], media_type=KINDS["html"], headers=headers)
        return PlainTextResponse(OLLAMA_PROBE_REPLY, headers=headers)

    return [Route("/", root, Permission.PUBLIC), *(route(f"/page/{name}", name) for name in files)]
