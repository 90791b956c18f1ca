"""Mutants (nodes with one injected bug) for caller tags.

An entry lists name, bug, violated clause, the case that must detect it, and a patch: module, old text, new text.
"""

from __future__ import annotations

from conformance.mutants._one_killer import leader
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

SELECTION = "dsdproto.roles.leader._worker_selection"

MUTANTS: tuple[Mutant, ...] = (
    leader(
        "caller-dropped", "does not pass the caller on", "CA-2", "leader/caller-forwarded",
        Patch(SELECTION, "caller=session.caller if", "caller=None if"),
    ),
    leader(
        "caller-without-user", "passes on only the first half of a tag", "CA-2", "leader/caller-forwarded",
        Patch(SELECTION, "caller=session.caller if", "caller=session.caller and session.caller[:16] + bytes(16) if"),
    ),
    leader(
        "caller-not-negotiated", "ignores whether the verifier has the feature", "CA-2", "leader/caller-old-verifier",
        Patch(SELECTION, " if peer.has(Feature.CALLERS) else None", ""),
    ),
    Mutant(
        "caller-is-a-domain", "caches prefixes under the caller's tag", "CA-5", "verifier", ("verifier/callers",),
        (Patch("dsdproto.roles.verifier.requests", "domain=assign.domain", "domain=assign.caller or assign.domain"),),
    ),
)  # fmt: skip
