"""The ``/v1/messages`` adapter: connects request translation, response writing and Anthropic's error format."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from reference_nodes.http._retention import ttl_of, with_retention
from reference_nodes.http.answering import tell
from reference_nodes.http.api import Translated
from reference_nodes.http.exchange import Sender
from reference_nodes.http.forms import event
from reference_nodes.http.messages.reading import NO_THREADS, translate
from reference_nodes.http.messages.writing import MessageWriter, SilentWriter
from reference_nodes.http.refusals import ApiError
from reference_nodes.http.translation import Translation
from reference_nodes.text.answer import Answer
from reference_nodes.text.request import Request

KINDS = {
    400: "invalid_request_error", 401: "authentication_error", 403: "permission_error", 404: "not_found_error",
    413: "request_too_large", 429: "rate_limit_error", 503: "overloaded_error",
}  # fmt: skip
"""Anthropic's error type by HTTP status."""
MAX_CACHE_CONTROLS = 64
"""Bounds the work on the event loop. Anthropic allows four, with the longest ``ttl`` first."""


def _cache_controls(value: object, depth: int = 4) -> Iterator[object]:
    """Yield each ``cache_control`` of the body, its tools, and the blocks of its system prompt and messages."""
    if isinstance(value, dict):
        if "cache_control" in value:
            yield value["cache_control"]
        value = list(value.values())
    if isinstance(value, list) and depth > 0:
        for each in value:
            yield from _cache_controls(each, depth - 1)


class Messages(Translated):
    """Adapter for one ``/v1/messages`` request."""

    _warms = False
    """Whether the request wants no tokens and only prefills the prompt for later requests."""

    _controls: tuple[object, ...] = ()

    def translate(self, body: Translation) -> None:
        self._controls = tuple(_cache_controls(dict(body.fields.left)))
        self._warms = body.fields.left.get("max_tokens") == 0
        if self._warms:
            body.fields.take("max_tokens", int)
            body.put("max_tokens", 1, "max_tokens")
        translate(body)

    def read(self, document: object) -> Request:
        request = super().read(document)
        for control in self._controls[:MAX_CACHE_CONTROLS]:
            request = with_retention(request, "cache_control.ttl", ttl_of(control))
        return request

    async def write(self, answer: Answer, request: Request, sender: Sender) -> None:
        writer = SilentWriter if self._warms else MessageWriter
        await tell(answer, request, sender, writer(answer, bool(self._controls)))

    def refusal(self, error: ApiError) -> dict[str, Any]:
        kind = KINDS.get(error.status, "api_error" if error.status >= 500 else KINDS[400])
        # Claude Code matches on these words and then compacts the conversation.
        said = "prompt is too long: " if error.code == "context_length_exceeded" else ""
        details = {"details": {"error_code": NO_THREADS, "unsupported": []}} if error.code == NO_THREADS else {}
        return {"type": "error", "error": {"type": kind, "message": said + error.text, **details}}

    def broken_off(self, error: ApiError) -> bytes:
        return event(self.refusal(error), "error")
