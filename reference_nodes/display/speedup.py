"""Read a leader's verdict on the speedup from drafts. Every display uses this, so that all of them agree."""

from __future__ import annotations

from reference_nodes.cluster.status_view import StatusView


def reported_speedup(pace: StatusView) -> float | None:
    """Return the speedup in an entry of a leader's ``paces``, or None while it cannot be told from noise.

    It exceeds 1 only if the leader has found that drafts are faster.
    """
    speedup = pace["speedup"].number
    finding = pace["finding"].text
    if not speedup or finding in ("", "unknown"):
        return None
    return speedup if finding == "faster" else min(speedup, 1.0)
