"""A node's HTTP side: OpenAI's API for programs, a page for people, figures for Prometheus.

:func:`serve_http` is the only door. The node needs the client role; it may lead and verify itself, or ask others::

    config = NodeConfig(roles=(Role.CLIENT, Role.LEADER, Role.VERIFIER), target="smollm2", ...)
    async with open_node(config) as node:
        side = await node.nursery.start(serve_http, node, HttpOptions(port=7180))
        print(side.api)     # http://127.0.0.1:7180/v1
        print(side.page)    # http://127.0.0.1:7180/#key=..., which may also change the cluster

It ends with the node. Beyond loopback :class:`HttpOptions` wants an API key (:func:`find_key` looks for one).
"""

from __future__ import annotations

from dataclasses import dataclass

import trio

from dsdpsystem._install import install_command
from reference_nodes.config import ConfigError
from reference_nodes.http.options import HttpOptions, find_key, parse_place
from reference_nodes.running import Node

__all__ = ["HttpOptions", "HttpSide", "find_key", "parse_place", "serve_http"]


@dataclass(frozen=True, slots=True)
class HttpSide:
    """Where a node's HTTP side is."""

    address: str
    """``http://HOST:PORT``"""
    page_key: str

    @property
    def api(self) -> str:
        """What programs take as OpenAI's base address."""
        return f"{self.address}/v1"

    @property
    def page(self) -> str:
        """For a browser. Whoever has it may change the cluster: the key is in it."""
        return f"{self.address}/#key={self.page_key}"


async def serve_http(
    node: Node, options: HttpOptions, *, task_status: trio.TaskStatus[HttpSide] = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve until cancelled; tells :class:`HttpSide` once it listens.

    Raises :class:`ConfigError`: packages missing, the port taken, no client role; ModelError and BackendError for a
    tokenizer that cannot be read.
    """
    try:
        from reference_nodes.http.serving import serve
    except ModuleNotFoundError as error:
        raise ConfigError(f"HTTP needs the package {error.name}.", f"Run: {install_command()}") from error
    await serve(node, options, lambda address: task_status.started(HttpSide(address, options.page_key)))
