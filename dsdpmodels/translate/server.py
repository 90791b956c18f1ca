"""Generate draft text with a running server: llama-server, Ollama, or any server with OpenAI's completions API."""

from __future__ import annotations

import logging
import time
from collections.abc import Hashable
from typing import Any

from dsdpmodels.http_client import REQUEST_ERRORS, REQUEST_TIMEOUT_S, summarize

from ._discovery import ServerInfo, client_for, discover, when_ready

log = logging.getLogger("dsdp.models")

RETRY_DELAY_S = 5.0
"""Seconds to wait after a failed request before sending another."""
MAX_CONTEXT = 1 << 18
"""Nominal context length. The server enforces its real limit by rejecting longer prompts."""

PROBE_TEXT = "One, two, three"
"""A prompt that any model continues."""


class ServerWriter:
    """A text generator that requests greedy completions with ``POST path``.

    :param body: the request fields other than the prompt and the length.
    :param length: the name of the field for the number of tokens to generate.
    """

    max_context = MAX_CONTEXT

    def __init__(self, url: str, path: str, length: str, body: dict[str, Any]) -> None:
        self._client = client_for(url)
        self.name = self._client.address
        self._path = path
        self._length = length
        self._body = body
        self._retry_at = 0.0
        self.failure: str | None = None
        """why the last request failed, if it did"""

    def write(self, key: Hashable, text: str, tokens: int) -> str:
        """Continue ``text`` by up to ``tokens`` tokens. After a failure, log a warning and return "" for a while."""
        if time.monotonic() < self._retry_at:
            return ""
        try:
            continuation = self._complete(text, tokens)
        except REQUEST_ERRORS as error:
            log.warning("the draft request to %s failed: %s", self.name, error)
            self.failure = summarize(error)
            self._retry_at = time.monotonic() + RETRY_DELAY_S
            return ""
        self.failure = None
        return continuation

    def probe(self, timeout_s: float) -> None:
        """Request one draft. Raises like :meth:`ask`, and ValueError if the response has no completion."""
        self._client.timeout_s = timeout_s
        try:
            self._complete(PROBE_TEXT, 1)
        finally:
            self._client.close()
            self._client.timeout_s = REQUEST_TIMEOUT_S

    def _complete(self, text: str, tokens: int) -> str:
        match self.ask({**self._body, "prompt": text, self._length: tokens}):
            case {"choices": [{"text": str(answer)}, *_]} | {"content": str(answer)} | {"response": str(answer)}:
                return answer
        raise ValueError(f"{self._path} returned no completion")

    def ask(self, body: dict[str, Any]) -> dict[str, Any]:
        """Send one request. Raises OSError, HTTPException, or ValueError unless it gets JSON with status 200."""
        response = self._client.request(self._path, body)
        if not isinstance(response, dict):
            raise ValueError(f"{self._path} did not return a JSON object")
        return response

    def release(self, key: Hashable) -> None:
        """Do nothing: the server manages its own cache."""


def connect(url: str) -> ServerWriter:
    """Detect the server type at ``http://HOST:PORT[/v1][#MODEL]`` and return a client. MODEL selects a model.

    Waits for a server that is loading its model. Raises :class:`ServerError`.
    """
    return writer_for(when_ready(url, lambda: discover(url), log.info))


def writer_for(server: ServerInfo) -> ServerWriter:
    """Return the completion client for a detected server."""
    body: dict[str, Any] = {**server.fields, "stream": False}
    if server.kind == "ollama":
        # The draft model's reasoning would not match the target's text.
        return _Ollama(server.url, "/api/generate", "num_predict", {**body, "raw": True, "think": False})
    body["temperature"] = 0
    if server.kind == "llama-server":
        return ServerWriter(server.url, "/completion", "n_predict", {**body, "cache_prompt": True})
    return ServerWriter(server.url, "/v1/completions", "max_tokens", body)


class _Ollama(ServerWriter):
    """A client for Ollama, which takes sampling parameters in a nested ``options`` object."""

    def ask(self, body: dict[str, Any]) -> dict[str, Any]:
        options = {"temperature": 0, self._length: body.pop(self._length)}
        return super().ask({**body, "options": options})
