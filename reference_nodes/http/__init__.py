"""A node's HTTP server: the OpenAI-compatible API, the web UI and Prometheus metrics.

:func:`serve_http` is the only entry point. The node needs the client role; leader and verifier may be local or remote::

    config = NodeConfig(roles=(Role.CLIENT, Role.LEADER, Role.VERIFIER), target="smollm2", ...)
    async with open_node(config) as node:
        server = await node.nursery.start(serve_http, node, HttpOptions(port=7180))
        print(server.api)     # http://127.0.0.1:7180/v1
        print(server.page)    # http://127.0.0.1:7180/#key=..., the web UI with its admin key

The server stops with the node. Beyond loopback, :class:`HttpOptions` requires an API key (see :func:`find_key`).

May import ``http.apis.anthropic``, ``http.apis.ollama``, ``http.apis.openai_responses``, ``http.webui.guests`` and what
those import.
"""

from __future__ import annotations

from dataclasses import dataclass

import trio

from dsdpsystem._install import install_command
from reference_nodes.errors import ConfigError
from reference_nodes.http.base.options import HttpOptions, find_key, parse_place
from reference_nodes.running import Node

__all__ = ["HttpOptions", "HttpSide", "find_key", "parse_place", "serve_http"]


@dataclass(frozen=True, slots=True)
class HttpSide:
    """The address and admin key (``page_key``) of a running HTTP server."""

    address: str
    """``http://HOST:PORT``"""
    page_key: str

    @property
    def api(self) -> str:
        """The base URL for OpenAI clients."""
        return f"{self.address}/v1"

    @property
    def page(self) -> str:
        """The web UI's URL. It contains the admin key, so anyone who has it can change the cluster."""
        return f"{self.address}/#key={self.page_key}"


async def serve_http(
    node: Node, options: HttpOptions, *, task_status: trio.TaskStatus[HttpSide] = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve until cancelled. Reports an :class:`HttpSide` through ``task_status`` once listening.

    Raises :class:`ConfigError` if packages are missing, the port is in use or the node has no client role; ModelError
    or BackendError if a tokenizer cannot be read.
    """
    try:
        from reference_nodes.http.serving import serve
    except ModuleNotFoundError as error:
        raise ConfigError(f"HTTP needs the package {error.name}.", f"Run: {install_command()}") from error
    await serve(node, options, lambda address: task_status.started(HttpSide(address, options.page_key)))
