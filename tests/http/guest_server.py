"""A server that admits guests."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any

import httpx
import trio
import trio.testing
from wsproto import ConnectionType, WSConnection, events

from dsdproto._testing import hello
from dsdproto.identity import guest_id
from dsdproto.registry import GUEST_PROTOCOL, Role
from dsdproto.wire.messages import ModelOffer
from reference_nodes.config import NodeConfig
from reference_nodes.http import HttpOptions, HttpSide, serve_http
from reference_nodes.network.transport import Opened, WireCount
from reference_nodes.network.websocket import WebSocketStream
from reference_nodes.node import Node, open_node
from tests.support.live_nodes import ScriptedPeer, vocabulary

PUBLIC = "https://chat.example"


@dataclass
class GuestServer:
    """A node with its web UI, and an HTTP client for each way to reach it."""

    node: Node
    http: HttpSide
    stack: AsyncExitStack

    async def client(self, key: str | None = None, *, at_page: bool = False) -> httpx.AsyncClient:
        """Return a client for the node's guest port, or with ``at_page`` for the port of the API and web UI."""
        base = self.http.address if at_page else f"http://{self.node.address}"
        headers = {} if key is None else {"Authorization": f"Bearer {key}"}
        client = httpx.AsyncClient(base_url=base, headers=headers, trust_env=False, verify=False, timeout=None)
        return await self.stack.enter_async_context(client)

    async def owner(self) -> httpx.AsyncClient:
        return await self.client(self.http.page_key, at_page=True)

    async def enter(self, ticket: str, name: str = "phone") -> httpx.Response:
        """Redeem an invitation ticket for a guest key."""
        return await (await self.client()).post("/dsdp/guest/enter", json={"ticket": ticket, "name": name})

    async def ticket(self) -> str:
        return (await (await self.owner()).post("/dsdp/guests", json={})).json()["address"].partition("#ticket=")[2]

    async def key(self, name: str = "phone") -> str:
        """Invite a new guest, and return its API key."""
        return (await self.enter(await self.ticket(), name)).json()["key"]

    async def link(self, key: str, *roles: Role, target: str | None = None) -> ScriptedPeer | int:
        """Open a guest link up to READY. Return it, or the HTTP status of the rejection."""
        transport = await self.stack.enter_async_context(await trio.open_tcp_stream("127.0.0.1", self.node.port or 0))
        stream = WebSocketStream(transport, WSConnection(ConnectionType.CLIENT))
        await stream.send_event(events.Request("node", "/dsdp/link", subprotocols=[GUEST_PROTOCOL, f"key.{key}"]))
        if isinstance(answer := await stream.next_event(), events.RejectConnection):
            return answer.status_code
        size, digest = vocabulary(target) if target else vocabulary()
        offer = ModelOffer(
            role=Role.DRAFTER, name="tab", vocabulary_size=size, vocabulary_digest=digest, max_context=99
        )
        greeting = hello("", roles or [Role.DRAFTER], [offer], node_id=guest_id(key), cluster=self.node.hello.cluster)
        greeting = replace(greeting, limits=replace(greeting.limits, heartbeat_ms=60_000))
        tab = ScriptedPeer(None, Opened(stream, WireCount(), None, None), greeting)
        await tab.event()
        return tab


@asynccontextmanager
async def guest_server(config: NodeConfig, **options: Any) -> AsyncIterator[GuestServer]:
    async with open_node(config) as node, AsyncExitStack() as stack:
        http = await node.nursery.start(serve_http, node, HttpOptions(port=0, **{"public_url": PUBLIC, **options}))
        yield GuestServer(node, http, stack)


async def chat(client: httpx.AsyncClient, text: str, **more: Any) -> dict[str, Any]:
    """Return all events of a chat response, merged into one dict."""
    body = {"messages": [{"role": "user", "content": text}], "max_tokens": 4, "temperature": 0, **more}
    response = await client.post("/dsdp/chat", json=body)
    lines = re.findall("^data: (.*)$", response.text, re.MULTILINE) or [response.text]
    return {name: value for line in lines for name, value in json.loads(line).items()}
