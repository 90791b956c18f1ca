"""Detect the type and limits of a draft server from its response bodies, and wait for one that is loading."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Literal, TypeVar

from ._http import API_KEY_VARIABLE, REQUEST_ERRORS, JsonClient, is_loading, is_unauthorized

log = logging.getLogger("dsdp.models")

LOADING_TIMEOUT_S = 600.0
POLL_INTERVAL_S = 0.5

T = TypeVar("T")


class ServerError(Exception):
    """No usable draft server responds at the URL. The message says what to do."""


@dataclass(frozen=True, slots=True)
class ServerInfo:
    kind: Literal["llama-server", "ollama", "sglang", "openai"]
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


def when_ready(url: str, attempt: Callable[[], T], report: Callable[[str], None]) -> T:
    """Repeat ``attempt`` while the server is loading, and return its result. Request errors become ServerError."""
    deadline = time.monotonic() + LOADING_TIMEOUT_S
    reported = False
    while True:
        try:
            return attempt()
        except REQUEST_ERRORS as error:
            if not is_loading(error) or time.monotonic() >= deadline:
                raise ServerError(f"the draft server {url} cannot draft: {error}; {_advice(error)}") from error
            if not reported:
                report(f"waiting up to {LOADING_TIMEOUT_S:.0f} s for the draft server {url}: {error}")
                reported = True
        time.sleep(POLL_INTERVAL_S)


def _advice(error: Exception) -> str:
    if is_loading(error):
        return f"it was not ready after {LOADING_TIMEOUT_S:.0f} s, so check its log"
    if is_unauthorized(error):
        return f"set {API_KEY_VARIABLE} to its API key"
    return "check its log, and select a text generation model with URL#MODEL if it has several"


def discover(url: str) -> ServerInfo:
    """Identify the server at ``http://HOST:PORT[/v1][#MODEL]``.

    Raises ErrorResponse if it is loading or needs a key, and otherwise ServerError.
    """
    url, _, model = url.partition("#")
    url = url.rstrip("/").removesuffix("/v1")
    errors: list[Exception] = []

    def get(path: str) -> object:
        try:
            with closing(JsonClient(url)) as client:
                return client.request(path)
        except REQUEST_ERRORS as error:
            errors.append(error)
            return None

    match props := get("/props"):
        case {"default_generation_settings": dict(settings)}:
            return ServerInfo("llama-server", url, model, _count(settings, "n_ctx"), _count(props, "total_slots") or 1)
    match get("/api/version"):
        case {"version": str()}:
            if not model:
                raise ServerError(f"{url} is Ollama, which has several models: name one, as in {url}#llama3.2")
            return ServerInfo("ollama", url, model)
    match get("/v1/models"):
        # A llama-server can list its model while it loads, or finish loading between these requests.
        case {"data": [{"owned_by": "llamacpp"}, *_]} if any(map(is_loading, errors)):
            pass
        case {"data": list(cards)}:
            return _select_model(url, model, cards)
    for error in errors:
        if is_loading(error) or is_unauthorized(error):
            raise error
    detail = f" ({errors[-1]})" if errors else ""
    raise ServerError(
        f"{url} does not respond as llama-server, Ollama or an OpenAI-compatible API{detail}; is it running?"
    )


def _select_model(url: str, model: str, cards: list[object]) -> ServerInfo:
    """Find ``model`` in an OpenAI-compatible model list. The default is the first."""
    for card in cards:
        if isinstance(card, dict) and "id" in card and model in ("", card["id"]):
            name = str(card["id"])
            if not model and len(cards) > 1:
                log.warning("%s lists %d models; using %r. Select another with %s#MODEL", url, len(cards), name, url)
            is_sglang = card.get("owned_by") == "sglang"
            return ServerInfo("sglang" if is_sglang else "openai", url, name, _count(card, "max_model_len"))
    if not model:
        raise ServerError(f"{url} lists no model; name one, as in {url}#MODEL")
    return ServerInfo("openai", url, model)


def _count(document: object, field: str) -> int | None:
    value = document.get(field) if isinstance(document, dict) else None
    return value if type(value) is int and value > 0 else None
