"""The ``/v1/responses`` adapter: connects request translation, response writing and stream errors."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from reference_nodes.http.apis.openai_responses.request import translate
from reference_nodes.http.apis.openai_responses.response import ResponseWriter
from reference_nodes.http.base.asgi import Sender
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.completion.adapter import TranslatingApi
from reference_nodes.http.completion.endpoint import send_response
from reference_nodes.http.completion.translation import Translation
from reference_nodes.request_error import TOO_LONG
from reference_nodes.text.request import Request
from reference_nodes.text.response.stream import ResponseStream


class Responses(TranslatingApi):
    """Adapter for one ``/v1/responses`` request."""

    takes_images = True
    api_key = ""
    previous_id: str | None = None
    save: Callable[[Request, str, Sequence[dict[str, Any]]], None] | None = None
    """Stores a response's ID and output items; None if the node stores nothing."""

    def __init__(self) -> None:
        super().__init__()
        self._request_fields: Mapping[str, Any] = {}
        self._namespaces: Mapping[str, tuple[str, str]] = {}
        self._tool_types: Mapping[str, str] = {}
        self._writer: ResponseWriter | None = None

    def translate(self, body: Translation) -> None:
        if body.fields.left.get("store", True) is not True:
            self.save = None
        self._request_fields = {**body.fields.left, "previous_response_id": self.previous_id, "store": bool(self.save)}
        self._namespaces = translate(body)
        self._tool_types = body.tool_types

    def in_stream(self, error: ApiError) -> bool:
        """Return whether to report the error as a stream event instead of an HTTP status."""
        # Codex recognizes a context overflow, and compacts the conversation, only if it arrives in the stream.
        return error.code == TOO_LONG and self._request_fields.get("stream") is True

    async def write(self, answer: ResponseStream, request: Request, sender: Sender) -> None:
        save = partial(self.save, request) if self.save else None
        applied = {name: round(getattr(request.sampling, name), 4) for name in ("temperature", "top_p")}
        settings = {**applied, **self._request_fields}  # The defaults depend on the model.
        writer = ResponseWriter(answer, settings, self._namespaces, self._tool_types, self.stream, save)
        self._writer = writer
        try:
            await send_response(answer, request, sender, writer)
        finally:
            writer.report_output()

    def keepalive(self, model: str) -> bytes:
        return ResponseWriter(None, {**self._request_fields, "model": model}, {}, stream=self.stream).keepalive()

    def broken_off(self, error: ApiError) -> bytes:
        """Return the events that end a failed stream, after its opening events if none were sent yet."""
        writer = self._writer or ResponseWriter(None, self._request_fields, {}, stream=self.stream)
        return b"".join([*writer.begin(), *writer.fail(error)])
