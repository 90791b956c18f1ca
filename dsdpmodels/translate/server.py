"""Use a running server as a `Writer`: llama-server, Ollama, or any server with OpenAI's completions API."""

from __future__ import annotations

import http.client
import json
import logging
import os
import ssl
import time
from collections.abc import Hashable
from typing import Any
from urllib.parse import urlsplit

from dsdpmodels.disk import from_json

log = logging.getLogger("dsdp.models")

SECONDS = 10.0
"""Request timeout in seconds. A later draft would be useless."""
PAUSE = 5.0
"""Seconds to wait after a failed request before sending another."""
MAX_CONTEXT = 1 << 18
"""Nominal context length. The server enforces its real limit by rejecting longer prompts."""
MAX_ANSWER = 1 << 20
"""Maximum bytes to read of a response."""
KEY = "DSDP_DRAFT_KEY"
"""Environment variable with the draft server's API key."""


class ServerError(Exception):
    """No usable draft server responds at the URL. The message says what to do."""


class ServerWriter:
    """A `Writer` that requests greedy completions with ``POST path``.

    :param body: the request fields other than the prompt and the length.
    :param length: the name of the field for the number of tokens to generate.
    """

    max_context = MAX_CONTEXT

    def __init__(self, url: str, path: str, length: str, body: dict[str, Any]) -> None:
        self.name = urlsplit(url).netloc
        self._url, self._path, self._length, self._body = url, path, length, body
        self._connection: http.client.HTTPConnection | None = None
        self._silent_until = 0.0

    def write(self, key: Hashable, text: str, tokens: int) -> str:
        """See `Writer`. After a failure, log a warning and send no requests for a while."""
        if time.monotonic() < self._silent_until:
            return ""
        try:
            found = self.ask({**self._body, "prompt": text, self._length: tokens})
        except (OSError, http.client.HTTPException, ValueError) as error:
            log.warning("the draft request to %s failed: %s", self.name, error)
            self._disconnect()
            self._silent_until = time.monotonic() + PAUSE
            return ""
        match found:
            case {"choices": [{"text": str(answer)}, *_]} | {"content": str(answer)} | {"response": str(answer)}:
                return answer
        return ""

    def ask(self, body: dict[str, Any]) -> dict[str, Any]:
        """Send one request. Raises OSError, HTTPException, or ValueError unless it gets JSON with status 200."""
        if self._connection is not None:
            try:
                return self._post(body)
            except (ConnectionError, ssl.SSLEOFError):
                # Servers close idle connections, which a client only notices on its next request.
                self._disconnect()
        return self._post(body)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    def _post(self, body: dict[str, Any]) -> dict[str, Any]:
        if self._connection is None:
            self._connection = _connection(self._url)
        prefix = urlsplit(self._url).path.rstrip("/")
        headers = {"Content-Type": "application/json", **_key()}
        self._connection.request("POST", prefix + self._path, json.dumps(body), headers)
        response = self._connection.getresponse()
        data = response.read(MAX_ANSWER)
        if response.status != 200:
            raise ValueError(f"{self._path} returned {response.status} {data[:200].decode(errors='replace')}")
        found = from_json(data)
        if not isinstance(found, dict):
            raise ValueError(f"{self._path} did not return a JSON object")
        return found

    def release(self, key: Hashable) -> None:
        """Do nothing: the server manages its own cache."""


def connect(url: str) -> ServerWriter:
    """Detect the server type at ``http://HOST:PORT[/v1][#MODEL]`` and return its writer. MODEL selects a model.

    Raises :class:`ServerError`.
    """
    url, _, model = url.partition("#")
    url = url.rstrip("/").removesuffix("/v1")
    body: dict[str, Any] = {"temperature": 0, "stream": False} | ({"model": model} if model else {})
    if _answers(url, "/props"):
        return ServerWriter(url, "/completion", "n_predict", {**body, "cache_prompt": True})
    if _answers(url, "/api/version"):
        if not model:
            raise ServerError(f"{url} is Ollama, which has several models: name one, as in {url}#llama3.2")
        more = {"raw": True, "think": False}  # the draft model's reasoning would not match the target's text
        return _Ollama(url, "/api/generate", "num_predict", {"model": model, "stream": False, **more})
    if _answers(url, "/v1/models"):
        return ServerWriter(url, "/v1/completions", "max_tokens", {**body, "model": model or _first_model(url)})
    raise ServerError(f"{url} does not respond as llama-server, Ollama or an OpenAI-compatible API; is it running?")


class _Ollama(ServerWriter):
    """A writer for Ollama, which takes sampling parameters in a nested ``options`` object."""

    def ask(self, body: dict[str, Any]) -> dict[str, Any]:
        options = {"temperature": 0, self._length: body.pop(self._length)}
        return super().ask({**body, "options": options})


def _connection(url: str) -> http.client.HTTPConnection:
    parts = urlsplit(url)
    kind = http.client.HTTPSConnection if parts.scheme == "https" else http.client.HTTPConnection
    return kind(parts.hostname or "", parts.port, timeout=SECONDS)


def _key() -> dict[str, str]:
    """Return the Authorization header for the draft server, if an API key is set."""
    key = os.environ.get(KEY, "").strip()
    return {"Authorization": f"Bearer {key}"} if key else {}


def _get(url: str, path: str) -> tuple[int, bytes]:
    connection = _connection(url)
    try:
        connection.request("GET", urlsplit(url).path.rstrip("/") + path, headers=_key())
        response = connection.getresponse()
        return response.status, response.read(MAX_ANSWER)
    finally:
        connection.close()


def _answers(url: str, path: str) -> bool:
    try:
        return _get(url, path)[0] == 200
    except (OSError, http.client.HTTPException, ValueError):
        return False


def _first_model(url: str) -> str:
    try:
        return str(from_json(_get(url, "/v1/models")[1])["data"][0]["id"])
    except (OSError, http.client.HTTPException, ValueError, LookupError, TypeError) as error:
        raise ServerError(f"{url} lists no model; name one, as in {url}#MODEL") from error
