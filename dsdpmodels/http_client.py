"""The blocking HTTP client, for draft servers, the local node and benchmarks. It uses no proxy."""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Callable
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

from dsdpmodels.disk import from_json

REQUEST_TIMEOUT_S = 10.0
MAX_RESPONSE_BYTES = 1 << 20

REQUEST_ERRORS = (OSError, http.client.HTTPException, ValueError)
"""What a request raises. ValueError means that the server responded, but not as expected."""
OnStart = Callable[[bytes], None]


class ErrorResponse(ValueError):
    """The server responded with an error status, or with an error object."""

    def __init__(self, path: str, status: int, body: bytes) -> None:
        self.status, self.body = status, body
        self.summary = f"{path} returned {'an error' if status == HTTPStatus.OK else status}"
        super().__init__(f"{self.summary} {body[:200].decode(errors='replace')!r}")


def is_loading(error: Exception) -> bool:
    """Return whether an error means "try again later", and so says nothing about what the server supports."""
    return isinstance(error, ErrorResponse) and error.status == HTTPStatus.SERVICE_UNAVAILABLE


def is_unauthorized(error: Exception) -> bool:
    """Return whether the server wants another API key."""
    return isinstance(error, ErrorResponse) and error.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


def summarize(error: Exception) -> str:
    """Describe an error for other machines. The response body is omitted, because it may quote a prompt."""
    return error.summary if isinstance(error, ErrorResponse) else str(error)


class HttpClient:
    """Sends requests below a base URL, over one persistent connection. ``key`` is sent as a bearer token."""

    def __init__(self, url: str, timeout_s: float | None = REQUEST_TIMEOUT_S, key: str = "") -> None:
        self._url, self._key = urlsplit(url), key
        self._connection: http.client.HTTPConnection | None = None
        self.address = self._url.netloc
        self.timeout_s = timeout_s
        """applies from the next connection"""

    def request(self, path: str, body: dict[str, Any] | None = None) -> Any:
        """Like :meth:`fetch`, but return the parsed JSON."""
        document = from_json(data := self.fetch(path, body))
        if isinstance(document, dict) and document.get("error"):  # LM Studio sends these with status 200.
            raise ErrorResponse(path, HTTPStatus.OK, data)
        return document

    def fetch(self, path: str, body: dict[str, Any] | None = None, on_start: OnStart | None = None) -> bytes:
        """POST ``body`` as JSON, or GET if there is none, and return the response's body. Raises `REQUEST_ERRORS`.

        :param on_start: gets the first line as soon as it arrives.
        """
        if self._connection is not None:
            try:
                return self._send(path, body, on_start)
            except (ConnectionError, ssl.SSLEOFError):
                pass  # Servers close idle connections, which a client only notices on its next request.
        return self._send(path, body, on_start)

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    def _send(self, path: str, body: dict[str, Any] | None, on_start: OnStart | None) -> bytes:
        url = self._url
        if self._connection is None:
            kind = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
            self._connection = kind(url.hostname or "", url.port, timeout=self.timeout_s)
        headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {self._key}"} if self._key else {})
        method = "GET" if body is None else "POST"
        payload = None if body is None else json.dumps(body)
        try:
            self._connection.request(method, url.path.rstrip("/") + path, payload, headers)
            with self._connection.getresponse() as response:
                data = b""
                if on_start:
                    on_start(data := response.readline(MAX_RESPONSE_BYTES))
                data += response.read(MAX_RESPONSE_BYTES + 1)
            if response.status != HTTPStatus.OK:
                raise ErrorResponse(path, response.status, data)
            if len(data) > MAX_RESPONSE_BYTES:
                raise ValueError(f"{path} returned more than {MAX_RESPONSE_BYTES} bytes")
            return data
        except REQUEST_ERRORS:
            self.close()
            raise
