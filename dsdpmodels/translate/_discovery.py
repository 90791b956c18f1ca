"""Detect the type and limits of a draft server from its response bodies, and wait for one that is loading."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any, Literal
from urllib.parse import quote

from dsdpmodels.http_client import REQUEST_ERRORS, REQUEST_TIMEOUT_S, HttpClient, is_loading, is_unauthorized

log = logging.getLogger("dsdp.models")

LOADING_TIMEOUT_S = 600.0
POLL_INTERVAL_S = 0.5
MAX_MODELS_SHOWN = 8

API_KEY_VARIABLE = "DSDP_DRAFT_KEY"


def client_for(url: str, timeout_s: float = REQUEST_TIMEOUT_S) -> HttpClient:
    """Return a client for a draft server, with the user's key for it."""
    return HttpClient(url, timeout_s, os.environ.get(API_KEY_VARIABLE, "").strip())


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


def when_ready[T](url: str, attempt: Callable[[], T], report: Callable[[str], None]) -> T:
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
    probe = _Probe(url)
    props = probe.get("/props")
    is_router = isinstance(props, dict) and props.get("role") == "router"  # llama-server with several models
    if not is_router and (server := _llama_server(url, model, props)):
        return server
    listing = probe.get("/v1/models")
    cards = _by_name(listing, "data", "id")
    owners = [card.get("owned_by") for card in cards.values()]
    if is_router:
        model = model or _select_model(url, list(cards), _loaded_models(cards))
        props = probe.load(f"/props?model={quote(model)}")
        return _llama_server(url, model, props) or ServerInfo("llama-server", url, model)
    if "llama-swap" in owners:
        model = model or _default_model(probe, cards)
        upstream = f"/upstream/{quote(model)}"  # The only route to /detokenize, which token ids need.
        return _llama_server(url + upstream, model, probe.load(f"{upstream}/props")) or ServerInfo("openai", url, model)
    match probe.get("/api/version"):
        # Other servers have a version here too, but list their models only in OpenAI's format.
        case {"version": str()} if (tags := _by_name(probe.get("/api/tags"), "models", "name")) or not cards:
            model = model or _select_model(url, list(tags), list(_by_name(probe.get("/api/ps"), "models", "name")))
            return ServerInfo("ollama", url, model)
    match listing:
        # A llama-server can list its model while it loads, or finish loading between these requests.
        case {"data": list()} if not ("llamacpp" in owners and any(map(is_loading, probe.errors))):
            model = model or _default_model(probe, cards)
            card = cards.get(model, {})
            is_sglang = card.get("owned_by") == "sglang"
            return ServerInfo("sglang" if is_sglang else "openai", url, model, _count(card, "max_model_len"))
    for error in probe.errors:
        if is_loading(error) or is_unauthorized(error):
            raise error
    detail = f" ({probe.errors[-1]})" if probe.errors else ""
    raise ServerError(
        f"{url} does not respond as llama-server, Ollama or an OpenAI-compatible API{detail}; is it running?"
    )


class _Probe:
    """Requests paths that a server may not have, and collects the errors."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.errors: list[Exception] = []

    def get(self, path: str, timeout_s: float = REQUEST_TIMEOUT_S) -> object:
        """Return the response, or None after an error."""
        try:
            with closing(client_for(self.url, timeout_s)) as client:
                return client.request(path)
        except REQUEST_ERRORS as error:
            self.errors.append(error)
            return None

    def load(self, path: str) -> object:
        """Like :meth:`get`, for a path that makes the server load a model. Raises ErrorResponse while it loads."""
        self.errors.clear()
        response = self.get(path, LOADING_TIMEOUT_S)
        if any(map(is_loading, self.errors)):
            raise self.errors[0]
        return response


def _llama_server(url: str, model: str, props: object) -> ServerInfo | None:
    match props:
        case {"default_generation_settings": dict(settings)}:
            return ServerInfo("llama-server", url, model, _count(settings, "n_ctx"), _count(props, "total_slots") or 1)
    return None


def _default_model(probe: _Probe, cards: dict[str, dict[str, Any]]) -> str:
    """Select from an OpenAI-compatible model list. LM Studio and older llama-swap report states at other paths."""
    if len(cards) > 1 and not _loaded_models(cards):
        states = _by_name(probe.get("/api/v0/models"), "data", "id")
        states = states or _by_name(probe.get("/running"), "running", "model")
        cards = {name: card for name, card in (cards | states).items() if card.get("type") != "embeddings"}
    return _select_model(probe.url, list(cards), _loaded_models(cards))


def _loaded_models(cards: dict[str, dict[str, Any]]) -> list[str]:
    loaded = []
    for name, card in cards.items():
        match card:
            case {"status": {"value": "loaded" | "loading"}} | {"state": "loaded" | "ready" | "starting"}:
                loaded.append(name)
            case {"owned_by": "vllm" | "sglang"}:  # They list one loaded model, then its aliases and adapters.
                loaded.append(name)
    return loaded


def _select_model(url: str, names: list[str], loaded: list[str]) -> str:
    """Return the only model, or a loaded one. Any other choice could make the server load its largest."""
    if len(names) == 1:
        return names[0]
    if loaded:
        log.warning("%s has %r loaded; using it. Select another with %s#MODEL", url, loaded[0], url)
        return loaded[0]
    shown = ", ".join(map(repr, names[:MAX_MODELS_SHOWN])) + (", ..." if len(names) > MAX_MODELS_SHOWN else "")
    problem = f"lists {len(names)} models ({shown}) and reports none as loaded" if names else "lists no model"
    raise ServerError(f"{url} {problem}; name one, as in {url}#MODEL")


def _by_name(document: object, field: str, key: str) -> dict[str, dict[str, Any]]:
    """Index the objects of the list ``document[field]`` by ``key``, and ignore anything else."""
    items = document.get(field) if isinstance(document, dict) else None
    if not isinstance(items, list):
        return {}
    return {str(item[key]): item for item in items if isinstance(item, dict) and key in item}


def _count(document: object, field: str) -> int | None:
    value = document.get(field) if isinstance(document, dict) else None
    return value if type(value) is int and value > 0 else None
