"""Delete a client's cached prompts when it asks for that with CLEAR (clauses DK-9 and DK-10)."""

from __future__ import annotations

import trio

from dsdproto.registry import NODE_ID_BYTES, Role
from dsdproto.wire.messages import Clear, Cleared
from reference_nodes.lifecycle.stores import NODE_STORES
from reference_nodes.network.link import Link
from reference_nodes.running import Node
from reference_nodes.trust.limits import parent_node


class CacheClearing:
    """Serves the requests one at a time, since each reads the end of every file."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._lock = trio.Lock()
        self._requesters: set[bytes] = set()

    async def serve(self, link: Link, request: Clear) -> None:
        """Clear the cache, and send CLEARED."""
        clients = [request.clients[at : at + NODE_ID_BYTES] for at in range(0, len(request.clients), NODE_ID_BYTES)]
        if error := self._refusal(link, clients):
            link.send(0, Cleared(freed=0, error=error))
            return
        self._requesters.add(link.peer_id)
        async with self._lock:
            began = trio.current_time()
            link.send(0, await self._clear(clients))
            self._requesters.remove(link.peer_id)
            await trio.sleep(trio.current_time() - began)  # Leave sessions at least half of the disk's time.

    def _refusal(self, link: Link, clients: list[bytes]) -> str:
        if len(clients[-1]) != NODE_ID_BYTES:
            return f"each node id must have {NODE_ID_BYTES} bytes"
        if link.certificate is not None and link.certified is not None:
            allowed = {link.peer_id, parent_node(link.certificate)}
            if Role.CLIENT not in link.certified or not allowed.issuperset(clients):
                return "a member with restricted roles can clear only its own prompts"
        return "an earlier request is still running" if link.peer_id in self._requesters else ""

    async def _clear(self, clients: list[bytes]) -> Cleared:
        try:
            return Cleared(freed=sum([await clear(self._node, clients) for clear in NODE_STORES]))
        except OSError as error:
            return Cleared(freed=0, error=f"cannot delete a file: {error.strerror}")
