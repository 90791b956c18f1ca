"""Clause numbers are for those who build nodes. On a terminal they leave the sentence, and follow on a line of their
own; errors, logs and ``--json`` keep them where they are.
"""

from __future__ import annotations

import re

_CLAUSE = r"[A-Z]+(?:-[A-Z]+)?-\d+"
_CITED = re.compile(rf" \(clause ({_CLAUSE})\)|\b[A-Z_]+ \(({_CLAUSE})\): ")
"""As our own errors cite one, and as :class:`dsdproto.errors.PeerError` does."""


def in_words(text: str) -> str:
    """Without the clauses that it cites."""
    return _CITED.sub("", text)


def with_details(text: str) -> str:
    """With the clauses that it cites on a last line."""
    clauses = dict.fromkeys(ours or peers for ours, peers in _CITED.findall(text))
    return in_words(text) + (f"\n  details: clause {', '.join(clauses)} of the protocol" if clauses else "")
