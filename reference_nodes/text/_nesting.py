"""How deep and how large JSON is, found without recursion. No I/O."""

from __future__ import annotations

from typing import Any

HOLDERS = (dict, list, tuple)
VALUE = 16
"""Characters that a value counts as, beside its text."""


def deeper_than(value: Any, levels: int) -> bool:
    """Whether more than so many objects and arrays lie within each other."""
    level = [value] if isinstance(value, HOLDERS) else []
    while level and levels:
        inner = (node.values() if isinstance(node, dict) else node for node in level)
        level = [item for items in inner for item in items if isinstance(item, HOLDERS)]
        levels -= 1
    return bool(level)


def size_of(value: Any, most: int) -> int:
    """About how many characters it has. The count ends at ``most``, so it takes no longer for more."""
    size, left = 0, [value]
    while left and size < most:
        node = left.pop()
        if isinstance(node, str):
            size += len(node)
        elif isinstance(node, HOLDERS) and (size := size + VALUE * len(node)) < most:
            left += [*node, *node.values()] if isinstance(node, dict) else node
    return size
