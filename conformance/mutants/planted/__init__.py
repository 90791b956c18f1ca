"""Bugs injected into the Go and Node.js examples, which share no code with the reference implementation.

Each mutant of :mod:`conformance.mutants` changes one line, and was written with knowledge of the cases. These bugs are
typical of otherwise working nodes: wrong behavior after a restart, a takeover, a change of verifier or drafter or a
failed session, and leaked state or channels. The list predates the referee. Half of it (:func:`kept_aside`) is a
held-out set, which is only measured and never inspected while rules are written.

:data:`DRAWN` has thirty more bugs, for randomly sampled requirements. :data:`DIMENSIONS` has those that show
only in one dimension of the suite, such as wide counters or changes of state. :data:`PRESSURE` has those for stalls,
reuse and refusals.

``python -m conformance.mutants.planted`` reports which of them the suite detects.
"""

from conformance.mutants.planted._dimensions import DIMENSIONS
from conformance.mutants.planted._drawn import DRAWN
from conformance.mutants.planted._pressure import PRESSURE
from conformance.mutants.planted.errors import Edit, Planted, kept_aside
from conformance.mutants.planted.in_go import IN_GO
from conformance.mutants.planted.in_node import IN_NODE

PLANTED = {planted.name: planted for planted in (*IN_GO, *IN_NODE)}

__all__ = ["DIMENSIONS", "DRAWN", "PLANTED", "PRESSURE", "Edit", "Planted", "kept_aside"]
