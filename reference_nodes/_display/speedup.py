"""Read a leader's verdict on the speedup from drafts. Every display uses this, so that all of them agree."""

from __future__ import annotations

from reference_nodes._display.status_view import StatusView

MIN_REPORTED_SPEEDUP = 1.05
"""The smallest speedup that is reported as one."""


def reported_speedup(pace: StatusView) -> float | None:
    """Return the speedup in an entry of a leader's ``paces``, or None while it cannot be told from noise.

    It exceeds 1 only if the leader has found that drafts are faster.
    """
    speedup = pace["speedup"].number
    # Nodes up to 0.5.0 report no finding.
    finding = pace["finding"].text or ("faster" if speedup >= MIN_REPORTED_SPEEDUP else "no_gain")
    if not speedup or finding == "unknown":
        return None
    return speedup if finding == "faster" else min(speedup, 1.0)
