"""Tracks test coverage per requirement, that is, per MUST sentence of the specification (SPEC.md, 2.2).

A clause may require ten things, so a case that cites it proves little. For each requirement of the core and `quorum`,
the files in ``tables/`` list one mutant per situation in which it applies. Each mutant violates only that requirement,
and ``dsdp-conformance selftest`` shows that its cases detect it::

    ["C-5.1"]
    quote = "whose node id is not the one"      # part of the sentence, so that renumbering is detected
    nodes = ["hello-any-node-id", "hello-own-node-id"]
    excused."a situation" = "Why it is not externally observable."

``excuse = "..."`` exempts the whole requirement. ``same = ["C-5.1"]`` marks a requirement that no node can violate
without also violating the listed ones. `HELD` names the documents tracked this way; `faults` lists gaps in the tables.
"""

from conformance.requirements._sentences import sentences
from conformance.requirements._tables import HELD, Requirement, Situation, excused_clauses, faults, requirements, tables

__all__ = ["HELD", "Requirement", "Situation", "excused_clauses", "faults", "requirements", "sentences", "tables"]
