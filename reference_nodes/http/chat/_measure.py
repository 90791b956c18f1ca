"""What a tree (see :mod:`~reference_nodes.http.chat.trees`) weighs, and whether it has all that was written. No I/O."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

DEEPEST = 100
"""Elements within each other. Whoever writes or builds a tree does so by recursion."""
NODE = 8
"""Bytes of JSON that a node takes besides its text, about."""
WRITTEN = ("href", "title", "value", "data-language", "mathcolor", "width", "height")
"""Attributes that hold something of the source."""
ENTITY = re.compile(r"&#?\w{1,32};")
"""Its letters are the name of what is shown."""


def weight(tree: Any) -> float:
    """About the bytes of its JSON; infinite where it is nested too deeply."""
    total, level = 0, [tree]
    for _ in range(DEEPEST):
        below: list[Any] = []
        for node in level:
            total += NODE
            if isinstance(node, str):
                total += len(node)
            elif not isinstance(node, int):
                below += node.values() if isinstance(node, dict) else node
        if not (level := below):
            return total
    return float("inf")


def said(tree: Any) -> Iterator[str]:
    """Its text, and its attributes of :data:`WRITTEN`. Nothing comes twice: that could make up for what is lost."""
    if isinstance(tree, str):
        yield tree
        return
    for child in tree[1:]:
        if not isinstance(child, dict):
            yield from said(child)
        elif "alttext" in child:  # all of a formula
            yield child["alttext"]
            return
        elif "data-label" in child:  # the address is written elsewhere
            yield child["data-label"]
        else:
            yield from (child[name] for name in WRITTEN if name in child)


def lacks(shown: str, written: str) -> bool:
    """Whether a letter, a digit or a sign beyond ASCII was written more often than it is shown. Markup has none."""
    missing = Counter(ENTITY.sub("", written).casefold()) - Counter(shown.casefold())
    return any(sign.isalnum() or not (sign.isascii() or sign.isspace()) for sign in missing)
