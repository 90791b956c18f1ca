"""Supply a cluster's draft tokens to an engine with its own decoding loop, such as vLLM, without blocking it.

::

    engine's worker                        node subprocess
    Drafts.step(...)  -- sampled tokens --> leader, verifier proxy --- TLS --> draft nodes
                      <-- the Board ------  the best draft chain of each session, published in advance

The engine holds a :class:`Drafts`. Each step sends the sampled tokens, reads the chains that are already published, and
returns within microseconds, whatever the cluster does. If the subprocess is slow, full or dead, there are no drafts and
the engine decodes normally.

Engines in other languages get the same drafts over HTTP, from ``dsdp sidecar`` (``sidecar``).

May import ``http.parsers``, ``http.transport`` and what those import.
"""

from __future__ import annotations

from reference_nodes.engine.drafts import Drafts, Request

__all__ = ["Drafts", "Request"]
