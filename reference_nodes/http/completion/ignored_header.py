"""Report unread request fields for the routes that do not report or reject them themselves."""

from __future__ import annotations

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from reference_nodes.http.completion.endpoint import IGNORED, _ignored_header
from reference_nodes.http.parsers.tracking import unread_at_root
from reference_nodes.http.parsers.unsupported_fields import LABELS


class IgnoredFieldsMiddleware:
    """Adds ``dsdp-ignored`` to a successful response if its route left fields of ``read_json`` unread."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        unread: dict[str, None] = {}

        async def send_with_header(message: Message) -> None:
            if message["type"] == "http.response.start" and message["status"] < 300:
                headers = list(message.get("headers", ()))
                names = _ignored_header(name for name in unread if name not in LABELS)
                if names and IGNORED not in dict(headers):
                    message = {**message, "headers": [*headers, (IGNORED, names)]}
            await send(message)

        token = unread_at_root.set(unread)
        try:
            await self._app(scope, receive, send_with_header)
        finally:
            unread_at_root.reset(token)
