"""Splits a clause into its requirements: the sentences that contain MUST."""

from __future__ import annotations

import re

from conformance.clauses import Clause

_CODE = re.compile(r"^```.*?^```$", re.M | re.S)
_END = re.compile(r"(?<=[^.]\.) +|\n+")
"""A sentence boundary. The ellipsis in "1, 2, ... in their order" is not one."""


def sentences(clause: Clause) -> dict[str, str]:
    """Return the sentences with MUST or MUST NOT, keyed by requirement id: `C-5.1`, `C-5.2`, and so on."""
    binding = [each for each in _END.split(_CODE.sub("", clause.text)) if re.search(r"\bMUST\b", each)]
    return {f"{clause.id}.{number}": text for number, text in enumerate(binding, 1)}
