"""Move references to clauses of the specification, such as C-12, out of messages for the terminal.

They matter only to implementers, so they get a line of their own. Exceptions, logs and ``--json`` keep them inline.
"""

from __future__ import annotations

import re

_CLAUSE = r"[A-Z]+(?:-[A-Z]+)?-\d+"
_CITED = re.compile(rf" \(clause ({_CLAUSE})\)|\b[A-Z_]+ \(({_CLAUSE})\): ")
"""A clause reference in a local error message, or in a :class:`dsdproto.errors.PeerError`."""


def without_clauses(text: str) -> str:
    """Return the text without its clause references."""
    return _CITED.sub("", text)


def with_details(text: str) -> str:
    """Return the text with its clause references moved to a last line."""
    clauses = dict.fromkeys(ours or peers for ours, peers in _CITED.findall(text))
    return without_clauses(text) + (f"\n  details: clause {', '.join(clauses)} of the protocol" if clauses else "")
