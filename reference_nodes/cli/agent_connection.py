"""Find this machine's node, and ask it for what a coding agent must know about a model."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, Request, build_opener

from dsdproto.errors import NodeError
from reference_nodes.cli.agents import Connection
from reference_nodes.cli.url_files import ADMIN_URL_FILE, read_url
from reference_nodes.control.options import read_options
from reference_nodes.display.progress import say
from reference_nodes.http.base.options import KEY_VARIABLE, find_key
from reference_nodes.paths import no_node, node_dir

NO_KEY = "none"
"""Agents insist on a key, even if the node has none."""
SILENCE_TIMEOUT_S = 60.0
"""A node that loads a model sends keep-alives, so this does not limit the load."""


class _WrongKey(NodeError):
    pass


def connect(home: Path, name: str, model: str | None) -> Connection:
    """Load ``model``, or the default one, which determines its context length. Raises NodeError, ConfigError."""
    directory = node_dir(home, name)
    url = read_url(directory / ADMIN_URL_FILE)
    if url is None:
        raise NodeError(
            f"{no_node(name)} in {home} is serving the API.",
            "Start it with `dsdp up`. For a service, pass its data directory with --home.",
        )
    address = url.partition("/#")[0]  # An agent must not get the admin key.
    for key in _keys(directory):
        try:
            served = _request(f"{address}/api/generate", key, {"model": model})["model"]
        except _WrongKey:
            continue
        properties = _request(f"{address}/props?{urlencode({'model': served})}", key)
        context = properties["default_generation_settings"].get("n_ctx")
        if context is None:
            raise NodeError(f"no connected verifier reports the context length of {served}.", "See `dsdp status`.")
        return Connection(address, key, served, context, properties["modalities"]["vision"], home / "launch")
    raise NodeError(f"the node at {address} needs its API key.", f"Set ${KEY_VARIABLE} to it.")


def _keys(directory: Path) -> Iterator[str]:
    """Yield the keys that the node may have been started with."""
    yield NO_KEY
    if (key := os.environ.get(KEY_VARIABLE)) and key.isascii() and key.isprintable():
        yield key
    saved = read_options(directory)
    file = directory / Path(str(saved["api-key-file"])).expanduser() if "api-key-file" in saved else None
    if key := find_key(saved.get("api-key"), file, {}):
        yield str(key)


def _request(url: str, key: str, body: object = None) -> Any:
    """Return the last JSON line of the response. Raises :class:`NodeError`."""
    request = Request(url, None if body is None else json.dumps(body).encode(), {"Authorization": f"Bearer {key}"})
    try:
        try:
            response = build_opener(ProxyHandler({})).open(request, timeout=SILENCE_TIMEOUT_S)
        except HTTPError as refusal:
            response = refusal
        with response:
            document = json.loads(response.readline())
            if document.get("done") is False:
                say("waiting for the model to load")
                document = json.loads(response.read().rstrip().rpartition(b"\n")[2])
    except (OSError, HTTPException, ValueError) as failure:
        raise NodeError(f"the node did not answer at {url}: {failure}.", "See `dsdp status`.") from failure
    if error := document.get("error"):
        text = error if isinstance(error, str) else error["message"]
        raise _WrongKey(text) if response.status == 401 else NodeError(text)
    return document
