"""Requirements: the sentences of the specification that say MUST (SPEC.md, 2.2), and what holds each of them.

A clause may ask for ten things, so a case that cites it proves little. The files in ``tables/`` name for each
requirement of the core and of `quorum` the broken nodes that stand for it: one for each situation in which it holds.
Each is a mutant that breaks this requirement alone, and ``dsdp-conformance selftest`` shows that its cases find it::

    ["C-5.1"]
    quote = "whose node id is not the one"      # words of the sentence, so that a new one before it is noticed
    nodes = ["hello-any-node-id", "hello-own-node-id"]
    excused."a situation" = "Why nobody can see it from outside."

``excuse = "..."`` says that of the whole requirement. ``same = ["C-5.1"]`` is for one that no node can break without
breaking those.
"""

from conformance.requirements._sentences import sentences
from conformance.requirements._tables import HELD, Requirement, Situation, excused_clauses, faults, requirements, tables

__all__ = ["HELD", "Requirement", "Situation", "excused_clauses", "faults", "requirements", "sentences", "tables"]
