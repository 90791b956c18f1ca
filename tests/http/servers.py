"""HTTP servers on live nodes with the test model."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import openai
import trio
import trio.testing

from dsdproto.registry import Role
from dsdproto.sampling import SamplingParameters
from reference_nodes.client import make_contract
from reference_nodes.http import HttpOptions, HttpSide, serve_http
from reference_nodes.node import Node, open_node
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.live_nodes import TARGET, LiveCluster, target_only

STANDALONE_ROLES = (Role.CLIENT, Role.LEADER, Role.VERIFIER)
MESSAGES: Any = [{"role": "system", "content": "Count."}, {"role": "user", "content": "From one."}]


async def start_http(node: Node, **options: Any) -> HttpSide:
    return await node.nursery.start(serve_http, node, HttpOptions(port=0, **options))


@asynccontextmanager
async def serve_node(testbed: LiveCluster, **options: Any) -> AsyncIterator[tuple[Node, HttpSide]]:
    """Run a standalone node with its HTTP server."""
    async with open_node(testbed.config(*STANDALONE_ROLES)) as node:
        yield node, await start_http(node, **options)


def client_of(http: HttpSide, key: str = "none") -> openai.AsyncOpenAI:
    return openai.AsyncOpenAI(base_url=http.api, api_key=key, max_retries=0, timeout=60)


def expected_text(max_tokens: int, temperature: float = 0.0, seed: int = 0, messages: Any = MESSAGES) -> str:
    """Return the target-only output. The test model renders tokens as their ids."""
    vocabulary = Vocabulary(TARGET)
    contract = make_contract(
        (vocabulary.size, vocabulary.digest),
        vocabulary.encode_chat(messages),
        max_tokens=max_tokens,
        sampling=SamplingParameters.from_floats(temperature),
        seed=seed,
        stop_tokens=vocabulary.stop_tokens,
    )
    return " ".join(map(str, target_only(contract)))


async def first_of(*waits: Callable[[], Awaitable[None]]) -> None:
    """Wait until the first of them completes."""
    async with trio.open_nursery() as nursery:

        async def wait(until: Callable[[], Awaitable[None]]) -> None:
            await until()
            nursery.cancel_scope.cancel()

        for until in waits:
            nursery.start_soon(wait, until)
