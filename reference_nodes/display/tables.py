"""Align text in columns."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from wcwidth import wcswidth


def aligned(rows: Iterable[Sequence[str]], left: int = 1, separator: str = "  ") -> list[str]:
    """Return a line for each row, with every cell padded to its column's width on a terminal.

    :param left: the number of left-aligned columns. The rest are right-aligned.
    """
    measured = [[(cell, max(wcswidth(cell), 0)) for cell in row] for row in rows]
    widths = [max(width for _, width in column) for column in zip(*measured, strict=True)]
    return [
        separator.join(
            cell + " " * (widths[i] - width) if i < left else " " * (widths[i] - width) + cell
            for i, (cell, width) in enumerate(row)
        )
        for row in measured
    ]
