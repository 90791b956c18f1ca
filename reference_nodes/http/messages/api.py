"""The ``/v1/messages`` adapter: connects request translation, response writing and Anthropic's error format."""

from __future__ import annotations

from typing import Any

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


def _has_cache_control(value: object, depth: int = 4) -> bool:
    """Return whether ``cache_control`` occurs in the body, a tool, or a block of the system prompt or a message."""
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    found = isinstance(value, dict) and "cache_control" in value
    return found or (depth > 0 and any(_has_cache_control(each, depth - 1) for each in inner))


class Messages(Translated):
    """Adapter for one ``/v1/messages`` request."""

    _warms = False
    """Whether the request wants no tokens and only prefills the prompt for later requests."""

    _caches = False

    def translate(self, body: Translation) -> None:
        self._caches = _has_cache_control(dict(body.fields.left))
        self._warms = body.fields.left.get("max_tokens") == 0
        if self._warms:
            body.fields.take("max_tokens", int)
            body.put("max_tokens", 1, "max_tokens")
        translate(body)

    async def write(self, answer: Answer, request: Request, sender: Sender) -> None:
        await tell(answer, request, sender, (SilentWriter if self._warms else MessageWriter)(answer, self._caches))

    def refusal(self, error: ApiError) -> dict[str, Any]:
        kind = KINDS.get(error.status, "api_error" if error.status >= 500 else KINDS[400])
        # Claude Code matches on these words and then compacts the conversation.
        said = "prompt is too long: " if error.code == "context_length_exceeded" else ""
        details = {"details": {"error_code": NO_THREADS, "unsupported": []}} if error.code == NO_THREADS else {}
        return {"type": "error", "error": {"type": kind, "message": said + error.text, **details}}

    def broken_off(self, error: ApiError) -> bytes:
        return event(self.refusal(error), "error")
