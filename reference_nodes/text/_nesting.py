"""How deep JSON is, found without recursion. No I/O."""

from __future__ import annotations

from typing import Any

HOLDERS = (dict, list, tuple)


def deeper_than(value: Any, levels: int) -> bool:
    """Whether more than so many objects and arrays lie within each other."""
    level = [value] if isinstance(value, HOLDERS) else []
    while level and levels:
        inner = (node.values() if isinstance(node, dict) else node for node in level)
        level = [item for items in inner for item in items if isinstance(item, HOLDERS)]
        levels -= 1
    return bool(level)
