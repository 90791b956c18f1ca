"""The ``coordinates`` of ROWS, which tell a pipeline stage about images (clause IM-8).

A *run* is a sequence of positions that all attend to each other, so a stage must compute them together.
"""

from __future__ import annotations

from dsdproto.wire.messages import Rows

ENTRY_BYTES = 16
"""Per position: three rotary coordinates and ``ahead``, each u32be."""


def awaited(coordinates: bytes | None) -> int:
    """Return how many positions must follow these to complete their last run."""
    return int.from_bytes((coordinates or b"")[-4:])


def continues(before: Rows, rows: Rows) -> bool:
    """Return whether ``rows`` continues the run that ``before`` left incomplete."""
    if rows.coordinates is None or rows.parents[0] != before.slots[-1]:
        return False
    return awaited(rows.coordinates[:ENTRY_BYTES]) == awaited(before.coordinates) - 1
