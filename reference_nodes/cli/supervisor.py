"""Restart a node after an internal error, and its HTTP server while the port is in use."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING

import trio

from dsdproto._durations import backoff
from dsdproto.errors import NodeError
from reference_nodes.problems import Problem

if TYPE_CHECKING:
    from reference_nodes.http import HttpOptions, HttpSide
    from reference_nodes.node import Node

log = logging.getLogger("dsdp.serve")

STABLE_S = 3600.0
"""Seconds for which a restart is reported as a problem. After that, the backoff starts over."""
HTTP_PROBLEM = "http-not-listening"


class NodeCrashed(Exception):
    """A running node has ended because of an internal error, which is ``__cause__``."""


def supervise(run: Callable[[bool], int]) -> int:
    """Call ``run(restarted)`` until it returns an exit code or raises something other than :class:`NodeCrashed`."""
    from reference_nodes.control.loaded_models import collect

    crashes = 0
    while True:
        began = time.monotonic()
        try:
            return run(crashes > 0)
        except NodeCrashed as crash:
            crashes = 1 if time.monotonic() > began + STABLE_S else crashes + 1
            log.error("restarting the node in %.0f s", backoff(crashes), exc_info=crash.__cause__)
        collect()
        time.sleep(backoff(crashes))


async def report_restart(node: Node) -> None:
    node.problems["restarted"] = Problem("this node restarted after an internal error.", "Its log has the details.")
    await trio.sleep(STABLE_S)
    del node.problems["restarted"]


async def start_http(node: Node, options: HttpOptions, listening: Callable[[HttpSide], None]) -> HttpSide | None:
    """Start the HTTP server, and call ``listening``. Raises what :func:`~reference_nodes.http.serve_http` raises.

    With ``retries_listening``, return None if the address is unavailable, and retry in the background.
    """
    from reference_nodes.http import serve_http

    async def attempt() -> HttpSide | None:
        try:
            server: HttpSide = await node.nursery.start(serve_http, node, options)
        except NodeError as error:
            if not (node.config.retries_listening and isinstance(error.__cause__, OSError)):
                raise
            if HTTP_PROBLEM not in node.problems:
                log.warning("%s The node keeps trying.", error.text)
            node.problems[HTTP_PROBLEM] = Problem(error.text)
            return None
        if node.problems.pop(HTTP_PROBLEM, None):
            log.warning("now serving HTTP at %s", server.address)
        listening(server)
        return server

    async def retry() -> None:
        for failures in count(1):
            await trio.sleep(backoff(failures))
            if await attempt():
                return

    if (server := await attempt()) is None:
        node.nursery.start_soon(retry)
    return server
