"""Detect the type and limits of a draft server."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from typing import Any, Literal

from ._http import REQUEST_ERRORS, JsonClient


class ServerError(Exception):
    """No usable draft server responds at the URL. The message says what to do."""


@dataclass(frozen=True, slots=True)
class ServerInfo:
    kind: Literal["llama-server", "ollama", "openai"]
    url: str
    """without ``/v1`` and the model"""
    model: str
    max_context: int | None = None
    """tokens per prompt, if the server reports it"""
    num_slots: int = 1
    """prompts that llama-server processes at once"""

    @property
    def fields(self) -> dict[str, str]:
        """The request fields that select the model."""
        return {"model": self.model} if self.model else {}


def discover(url: str) -> ServerInfo:
    """Identify the server at ``http://HOST:PORT[/v1][#MODEL]``. Raises ServerError."""
    url, _, model = url.partition("#")
    url = url.rstrip("/").removesuffix("/v1")
    if (props := _get(url, "/props")) is not None:
        max_context = _count(props.get("default_generation_settings"), "n_ctx")
        return ServerInfo("llama-server", url, model, max_context, _count(props, "total_slots") or 1)
    if _get(url, "/api/version") is not None:
        if not model:
            raise ServerError(f"{url} is Ollama, which has several models: name one, as in {url}#llama3.2")
        return ServerInfo("ollama", url, model)
    if (listing := _get(url, "/v1/models")) is not None:
        cards = listing.get("data")
        for card in cards if isinstance(cards, list) else ():
            if isinstance(card, dict) and "id" in card and model in ("", card["id"]):
                return ServerInfo("openai", url, str(card["id"]), _count(card, "max_model_len"))
        if not model:
            raise ServerError(f"{url} lists no model; name one, as in {url}#MODEL")
        return ServerInfo("openai", url, model)
    raise ServerError(f"{url} does not respond as llama-server, Ollama or an OpenAI-compatible API; is it running?")


def _get(url: str, path: str) -> dict[str, Any] | None:
    """Return the fields of a JSON response, or None if the request fails."""
    try:
        with closing(JsonClient(url)) as client:
            response = client.request(path)
    except REQUEST_ERRORS:
        return None
    return response if isinstance(response, dict) else {}


def _count(document: object, field: str) -> int | None:
    value = document.get(field) if isinstance(document, dict) else None
    return value if type(value) is int and value > 0 else None
