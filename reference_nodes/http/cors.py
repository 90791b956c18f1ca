"""CORS headers for the origins that the access policy allows."""

from __future__ import annotations

from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Receive, Scope, Send

from reference_nodes.http.base.access import Access
from reference_nodes.http.completion.endpoint import IGNORED, TRUNCATED


class AllowedOriginsMiddleware:
    """Applies CORS to allowed origins. Other requests reach the application, whose 403 says how to allow them."""

    def __init__(self, app: ASGIApp, access: Access) -> None:
        self._app = app
        self._access = access
        self._cors = CORSMiddleware(
            app,
            # Without a key, echo the origin and send `Vary`, so that no cache shares a response with other origins.
            allow_origins=["*"] if access.needs_key else [],
            allow_origin_regex=".*",
            allow_methods=["*"],
            allow_headers=["*"],
            allow_private_network=True,
            expose_headers=["Retry-After", "Link", IGNORED.decode(), TRUNCATED.decode()],
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        allowed = scope["type"] == "http" and self._access.allows_origin(Headers(scope=scope).get("origin"))
        await (self._cors if allowed else self._app)(scope, receive, send)
