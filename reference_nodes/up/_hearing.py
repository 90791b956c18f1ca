"""The status documents of a node's peers, kept fresh."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import trio

from dsdproto.registry import Role
from dsdproto.wire.messages import Hello
from reference_nodes.network.link import Link
from reference_nodes.running import Node
from reference_nodes.textfiles import from_json
from reference_nodes.up._facts import Facts, facts_in

EVERY = 2.0
"""Seconds."""
RATE = 20_000
"""Bytes a second that are asked of one peer at most. The document of a busy leader is long, and holds up its rounds."""
GLANCE = 0.25
"""Seconds between two looks whether a client wants something."""


@dataclass(frozen=True, slots=True)
class Peer:
    hello: Hello
    document: dict[str, Any] | None
    """None: it has not answered yet"""
    facts: Facts | None


def _believed(document: dict[str, Any], link: Link) -> dict[str, Any]:
    """A machine with limited roles speaks of these alone. It cannot name the cluster's model, claim layers that others
    would give up, or have people sent to its API.
    """
    if link.certified is None:
        return document
    sections = {"asks": Role.CLIENT, "group": Role.VERIFIER}
    return {name: document[name] for name, role in sections.items() if role in link.certified and name in document}


class Hearing:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._heard: dict[int, tuple[dict[str, Any], Facts | None]] = {}

    @property
    def peers(self) -> list[Peer]:
        """One for each node that is linked now."""
        found = {}
        for link in self._node.links_to():
            assert link.peer is not None
            found[link.peer_id] = Peer(link.peer, *self._heard.get(link.number, (None, None)))
        return list(found.values())

    async def run(self) -> None:
        """Until cancelled."""
        begun: set[int] = set()
        async with trio.open_nursery() as nursery:
            while True:
                links = self._node.links_to()
                for link in links:
                    if link.number not in begun:
                        nursery.start_soon(self._listen, link)
                begun = {link.number for link in links}
                await self._node.peers.wait_for_change()

    async def _listen(self, link: Link) -> None:
        assert link.peer is not None
        client, answered = set(link.peer.roles) == {Role.CLIENT}, 0
        try:
            while link.up:
                # A client that waits for a model asks again and again how far it is. Others are left in peace.
                if client and link.status_requests < answered + 2:
                    await trio.sleep(GLANCE)
                    continue
                answered, text = link.status_requests, await link.ask_status()
                try:
                    document = from_json(text)
                except ValueError:
                    document = {}
                document = _believed(document, link) if isinstance(document, dict) else {}
                self._heard[link.number] = document, facts_in(document)
                await trio.sleep(max(EVERY, len(text) / RATE))
                if client:
                    del self._heard[link.number]
        except trio.EndOfChannel:
            return
        finally:
            self._heard.pop(link.number, None)
