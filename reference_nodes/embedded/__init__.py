"""The Python client behind ``import dsdp``, for programs with or without an event loop.

A client node runs in a background thread. Its output arrives through a queue (``Mailbox``) that synchronous code,
asyncio and Trio can all read.

May import ``control`` and what that imports.
"""

from reference_nodes.embedded.answer import Answer, Usage
from reference_nodes.embedded.cluster import Cluster, connect

__all__ = ["Answer", "Cluster", "Usage", "connect"]
