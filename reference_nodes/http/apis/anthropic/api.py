"""The ``/v1/messages`` adapter: connects request translation, response writing and Anthropic's error format."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from reference_nodes.http.apis.anthropic.request import NO_THREADS, translate
from reference_nodes.http.apis.anthropic.response import MessageWriter, SilentWriter, keepalive_without_block
from reference_nodes.http.base.asgi import Sender
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.completion.adapter import TranslatingApi
from reference_nodes.http.completion.chunks import event
from reference_nodes.http.completion.endpoint import send_response
from reference_nodes.http.completion.translation import Translation
from reference_nodes.http.parsers.retention import with_retention
from reference_nodes.text.prompt.reasoning_setting import reasoning_of, with_switch
from reference_nodes.text.request import Request
from reference_nodes.text.response.stream import ResponseStream

KINDS = {
    400: "invalid_request_error", 401: "authentication_error", 403: "permission_error", 404: "not_found_error",
    413: "request_too_large", 429: "rate_limit_error", 503: "overloaded_error",
}  # fmt: skip
"""Anthropic's error type by HTTP status."""
MAX_CACHE_CONTROLS = 64
"""Bounds the work on the event loop. Anthropic allows four, with the longest ``ttl`` first."""


class Messages(TranslatingApi):
    """Adapter for one ``/v1/messages`` request."""

    takes_images = True
    _prefill_only = False
    """Whether the request wants no tokens and only prefills the prompt for later requests."""

    _ttls: Sequence[object] = ()
    _shows_thinking = False

    def translate(self, body: Translation) -> None:
        self._prefill_only = body.fields.left.get("max_tokens") == 0
        if self._prefill_only:
            body.fields.take("max_tokens", int)
            body.put("max_tokens", 1, "max_tokens")
        self._ttls = translate(body)

    def read(self, document: object) -> Request:
        request = super().read(document)
        for ttl in self._ttls[:MAX_CACHE_CONTROLS]:
            request = with_retention(request, "cache_control.ttl", ttl)
        # Reasoning is opt-in here, and clients that did not ask for it expect text in the first block.
        adaptive = isinstance(document, dict) and document.get("thinking")
        if not (adaptive or (request.prefix and not request.prefix.text)):
            request = with_switch(request, default=False)
        self._shows_thinking = reasoning_of(request).enabled is not False
        return request

    async def write(self, answer: ResponseStream, request: Request, sender: Sender) -> None:
        kind = SilentWriter if self._prefill_only else MessageWriter
        await send_response(answer, request, sender, kind(answer, bool(self._ttls), self._shows_thinking, self.stream))

    def keepalive(self, model: str) -> bytes:
        return keepalive_without_block(self.stream, model)

    def refusal(self, error: ApiError) -> dict[str, Any]:
        kind = KINDS.get(error.status, "api_error" if error.status >= 500 else KINDS[400])
        details = {"details": {"error_code": NO_THREADS, "unsupported": []}} if error.code == NO_THREADS else {}
        return {"type": "error", "error": {"type": kind, "message": error.message, **details}, "request_id": None}

    def broken_off(self, error: ApiError) -> bytes:
        return event(self.refusal(error), "error")
