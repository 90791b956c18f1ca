"""Guests: browsers that joined by scanning a QR code. They chat, and draft for themselves (docs/guides/phone.md).

::

    owner's web UI --> Reception --> one-time ticket --> GuestRegistry.enter --> guest key
    node's port    --> GuestDispatcher --> the guest's own ASGI app: its chat, and the draft model chosen by GuestModels

A guest never reaches the application that serves the API. Its drafting link is handled by the node, not here.

May import ``http.transport``, ``http.webui``, ``http.webui.chat`` and what those import.
"""

from reference_nodes.http.webui.guests.management import GuestManager

__all__ = ["GuestManager"]
