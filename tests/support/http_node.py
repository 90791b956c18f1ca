"""Run a node and its HTTP server in a background thread, shared by a file of tests with blocking clients."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio
from hypothesis import strategies as st

from dsdpmodels.base import ModelError
from dsdproto.registry import Role
from reference_nodes.http import HttpOptions, HttpSide, serve_http
from reference_nodes.node import Node, open_node
from tests.support.live_nodes import LiveCluster
from tests.support.scripted_model import write_scripted_model

PIECES = [
    "I ",
    "look",
    " now.",
    "<tool_call>",
    '{"name": "weather", ',
    '"arguments": {"city": "Oslo"}}',
    "</tool_call>",
]
"""Fixed model output that is a tool call if the request defines the tool."""
JSON: Any = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=6,
)
"""Arbitrary values for a request field."""
CONTEXT_LENGTH = 4096
"""The model's context length in tokens."""


def write_tool_model(directory: Path, pieces: list[str]) -> Path:
    """Write a fixed-response model with a long context and a template that supports tools."""
    model = write_scripted_model(directory, pieces)
    config = json.loads((model / "config.json").read_text("utf-8"))
    (model / "config.json").write_text(json.dumps(config | {"max_position_embeddings": CONTEXT_LENGTH}), "utf-8")
    return model


@dataclass
class ControllerStub:
    """A stub for the ``dsdp up`` controller, which reports preset state and records requests."""

    model: str | None
    loadable: list[str] = field(default_factory=list)
    apis: dict[str, object] = field(default_factory=dict)
    """by machine"""
    doing: str | None = None
    """the operation in progress"""
    trouble: str | None = None
    """the current error"""
    safe: bool = False
    """whether responses survive the loss of any one machine"""

    def document(self) -> dict[str, Any]:
        text = "An answer outlives any one machine." if self.safe else "No other machine has the model."
        return {
            "model": self.model, "why": "", "doing": self.doing, "trouble": self.trouble, "placement": {},
            "survival": {"safe": self.safe, "text": text}, "loadable": list(self.loadable),
            "elsewhere": [{"node": name, "machine": name, "api": api} for name, api in self.apis.items()],
        }  # fmt: skip

    async def wish(self, model: str) -> None:
        """Request a change of the cluster's model."""
        if model not in self.loadable:
            raise ModelError(f"{model} is on no disk")
        self.model, self.doing = model, f"loading {model}"


@contextmanager
def http_server(home: Path, target: str, **options: Any) -> Iterator[HttpSide]:
    """Run a node within the block, and yield its HTTP server."""
    with run_http_node(home, target, **options) as (_, _, server):
        yield server


@contextmanager
def run_http_node(home: Path, target: str, **options: Any) -> Iterator[tuple[LiveCluster, Node, HttpSide]]:
    """Like :func:`http_server`, and also yield the cluster and the node."""
    testbed = LiveCluster.create(home)
    started, found = threading.Event(), {}

    async def serve() -> None:
        config = testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER, target=target)
        async with open_node(config) as node:
            found["side"] = await node.nursery.start(serve_http, node, HttpOptions(port=0, **options))
            found["node"] = node
            found["token"] = trio.lowlevel.current_trio_token()
            found["over"] = stop = trio.Event()
            started.set()
            await stop.wait()

    def run() -> None:
        try:
            trio.run(serve)
        finally:
            started.set()

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    started.wait()
    assert "side" in found, "the node did not start; its traceback is above"
    try:
        yield testbed, found["node"], found["side"]
    finally:
        found["token"].run_sync_soon(found["over"].set)
        thread.join()
