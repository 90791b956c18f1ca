"""Estimate the size of rendered Markdown, and detect source text that was lost in rendering. No I/O.

A tree is a string or ``[tag, {attributes}, *children]`` (see :mod:`~reference_nodes.http.webui.chat.trees`).
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

MAX_DEPTH = 100
"""Maximum nesting depth of elements, because trees are serialized and rendered recursively."""
NODE_BYTES = 8
"""Approximate bytes of JSON per node, excluding its text."""
SOURCE_ATTRIBUTES = ("href", "title", "value", "data-language", "mathcolor", "width", "height")
"""Attributes that contain source text."""
ENTITY = re.compile(r"&#?\w{1,32};")
"""An HTML entity. Its letters name a character and are not displayed themselves."""


def estimate_json_bytes(tree: Any) -> float:
    """Return the approximate size of a tree's JSON in bytes, or infinity if it is nested too deeply."""
    total, level = 0, [tree]
    for _ in range(MAX_DEPTH):
        below: list[Any] = []
        for node in level:
            total += NODE_BYTES
            if isinstance(node, str):
                total += len(node)
            elif not isinstance(node, int):
                below += node.values() if isinstance(node, dict) else node
        if not (level := below):
            return total
    return float("inf")


def text_fragments(tree: Any) -> Iterator[str]:
    """Yield a tree's text and its :data:`SOURCE_ATTRIBUTES`, each only once: a duplicate could mask lost text."""
    if isinstance(tree, str):
        yield tree
        return
    for child in tree[1:]:
        if not isinstance(child, dict):
            yield from text_fragments(child)
        elif "alttext" in child:  # the whole formula
            yield child["alttext"]
            return
        elif "data-label" in child:  # the URL is defined elsewhere in the source
            yield child["data-label"]
        else:
            yield from (child[name] for name in SOURCE_ATTRIBUTES if name in child)


def loses_text(shown: str, written: str) -> bool:
    """Return whether ``shown`` lacks a letter, digit or non-ASCII symbol of ``written``. Markup uses none of these."""
    missing = Counter(ENTITY.sub("", written).casefold()) - Counter(shown.casefold())
    return any(character.isalnum() or not (character.isascii() or character.isspace()) for character in missing)
