"""Dispatch HTTP requests on the node's own port to the sending guest's application, and limit their concurrency.

A guest is a browser that redeemed the one-time ticket in a QR code for a key, which it sends with each request.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import trio
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import Request as Http
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from dsdproto.identity import guest_id
from reference_nodes.callers.caller import GUEST_NAME, Caller
from reference_nodes.http.base.access import key_of
from reference_nodes.http.base.asgi import ClientGone, Sender, error_response
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.base.routes import CALLER, Route
from reference_nodes.http.base.service import Service

MAX_GUEST_REQUESTS = 8
"""Maximum concurrent requests per guest. Requests without a key are limited by the server, which evicts by address."""
ANONYMOUS_TIMEOUT_S = 10.0
"""Timeout for a request without a key. Such requests only load the small web UI files or redeem a ticket."""


@dataclass(eq=False)
class Visitor:
    """The application and limits for one guest, or for all callers without a key."""

    app: Starlette
    most: float = MAX_GUEST_REQUESTS  # limit on concurrent requests
    seconds: float = math.inf
    """Timeout for each request."""
    under_way: set[trio.CancelScope] = field(default_factory=set)

    def cancel_requests(self) -> None:
        """Cancel all requests in progress."""
        for scope in self.under_way:
            scope.cancel()


def guest_visitor(routes: Sequence[Route], service: Service) -> Visitor:
    """Return the application and limits for one guest. Unknown URLs get 404."""
    return Visitor(_app(routes, service, ApiError(404, "Guests can only use the chat.", code="unknown_url")))


def anonymous_visitor(routes: Sequence[Route], service: Service) -> Visitor:
    """Return the application and limits that all callers without a valid key share. Unknown URLs get 401."""
    no_route = ApiError(401, "Guest access needs a QR code. Ask the owner for a new one.", code="guest_key_needed")
    return Visitor(_app(routes, service, no_route), math.inf, ANONYMOUS_TIMEOUT_S)


def _app(routes: Sequence[Route], service: Service, no_route: ApiError) -> Starlette:
    """Build an application that responds with the error ``no_route`` if no route matches."""

    async def refuse(http: Http, error: Exception) -> Response:
        return error_response(error if isinstance(error, ApiError) else no_route)

    app = Starlette(routes=routes, exception_handlers=dict.fromkeys((ApiError, HTTPException, ClientGone), refuse))
    app.router.redirect_slashes = False
    app.state.service = service
    return app


class GuestDispatcher:
    """An ASGI application that dispatches each request to its sender's application."""

    def __init__(self, anonymous: Visitor, guests: Mapping[bytes, Visitor]) -> None:
        self._anonymous, self._guests = anonymous, guests

    async def identify(self, scope: Scope, source: str) -> Caller:
        """Return the guest whose key a request carries, or an anonymous caller."""
        guest = guest_id(key_of(Headers(scope=scope)))
        return Caller("guest", guest, GUEST_NAME) if guest in self._guests else Caller("anonymous", source)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        visitor = self._guests.get(scope[CALLER].key, self._anonymous)
        sender = Sender(send)
        # The node's port inspects only a connection's first request, and a proxy might reuse it for a WebSocket.
        sender.headers.append((b"connection", b"close"))
        if len(visitor.under_way) >= visitor.most:
            text = f"{visitor.most} requests are already in progress. Try again."
            return await error_response(ApiError(429, text, code="too_many_requests", retry=1))(scope, receive, sender)

        async def send_unless_cancelled(message: Message) -> None:
            await (trio.lowlevel.checkpoint() if cancel_scope.cancel_called else sender(message))

        with trio.move_on_after(visitor.seconds) as cancel_scope:
            visitor.under_way.add(cancel_scope)
            try:
                await visitor.app(scope, receive, send_unless_cancelled)
            finally:
                visitor.under_way.remove(cancel_scope)
        if cancel_scope.cancelled_caught and not sender.begun:
            await error_response(ApiError(408, "This request was cancelled.", code="timeout"))(scope, receive, sender)
