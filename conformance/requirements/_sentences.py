"""Cuts a clause into its requirements."""

from __future__ import annotations

import re

from conformance.clauses import Clause

_CODE = re.compile(r"^```.*?^```$", re.M | re.S)
_END = re.compile(r"(?<=[^.]\.) +|\n+")
"""A full stop ends a sentence, and the dots of "1, 2, ... in their order" do not."""


def sentences(clause: Clause) -> dict[str, str]:
    """The sentences with MUST or MUST NOT, by their ids: `C-5.1`, `C-5.2`, and so on."""
    binding = [each for each in _END.split(_CODE.sub("", clause.text)) if re.search(r"\bMUST\b", each)]
    return {f"{clause.id}.{number}": text for number, text in enumerate(binding, 1)}
