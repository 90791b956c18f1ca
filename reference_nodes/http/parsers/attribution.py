"""Remove Claude Code's attribution from a system prompt. It may change with each request, which defeats caching."""

from __future__ import annotations

import re

ATTRIBUTION = re.compile(r"^x-anthropic-billing-header:(?:(?: *[\w.-]+=[^;\s]*;?)+| *\S*$) *[\r\n]*", re.MULTILINE)
"""It ends with its ``name=value;`` pairs, because a gateway may append the instructions without a line break."""


def without_attribution(text: str) -> str | None:
    """Return the rest of the text, or None if the attribution was all of it."""
    rest = ATTRIBUTION.sub("", text)
    return None if text and not rest else rest
