"""Errors planted in the Go and Node.js examples, which share no code with the reference.

The mutants of :mod:`conformance.mutants` are broken in one line each, by who knows the cases. These errors are of the
sort that a working node has: in what it does after a restart, a takeover, a change of verifier or drafter, a session
that failed; in what it keeps and leaves open. The list was drawn up before there was a referee, and half of it
(:func:`kept_aside`) is only measured, never looked at while rules are written.

:data:`DRAWN` has thirty more, for requirements that were drawn at random.

``python -m conformance.mutants.planted`` says which of them a run finds.
"""

from conformance.mutants.planted._drawn import DRAWN
from conformance.mutants.planted.errors import Edit, Planted, kept_aside
from conformance.mutants.planted.in_go import IN_GO
from conformance.mutants.planted.in_node import IN_NODE

PLANTED = {planted.name: planted for planted in (*IN_GO, *IN_NODE)}

__all__ = ["DRAWN", "PLANTED", "Edit", "Planted", "kept_aside"]
