"""Measure the depth and size of a JSON value without recursion. No I/O."""

from __future__ import annotations

from typing import Any

CONTAINERS = (dict, list, tuple)
ITEM_OVERHEAD_CHARS = 16
"""Characters of overhead counted for each item of an array or object."""


def deeper_than(value: Any, levels: int) -> bool:
    """Return whether objects and arrays are nested more than ``levels`` deep."""
    level = [value] if isinstance(value, CONTAINERS) else []
    while level and levels:
        inner = (node.values() if isinstance(node, dict) else node for node in level)
        level = [item for items in inner for item in items if isinstance(item, CONTAINERS)]
        levels -= 1
    return bool(level)


def size_of(value: Any, most: int) -> int:
    """Estimate a value's size in characters. Counting stops at ``most``, which bounds the time."""
    size, left = 0, [value]
    while left and size < most:
        node = left.pop()
        if isinstance(node, str):
            size += len(node)
        elif isinstance(node, CONTAINERS) and (size := size + ITEM_OVERHEAD_CHARS * len(node)) < most:
            left += [*node, *node.values()] if isinstance(node, dict) else node
    return size
