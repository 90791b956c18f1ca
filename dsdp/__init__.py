"""Generate text with a DSDP cluster from synchronous code, a notebook or an event loop.

::

    import dsdp

    with dsdp.connect() as cluster:
        for text in cluster.stream("Why is the sky blue?"):
            print(text, end="", flush=True)

In asyncio and Trio coroutines, use ``async with`` and ``async for`` instead. This machine must belong to a cluster:
run ``dsdp up`` first.
"""

from dsdproto.errors import DsdpError as Error
from reference_nodes.embedded import Answer, Cluster, Usage, connect

__all__ = ["Answer", "Cluster", "Error", "Usage", "connect"]
