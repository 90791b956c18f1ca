"""Mutants (nodes with one injected bug) for caller tags.

An entry lists name, bug, violated clause, the case that must detect it, and a patch: module, old text, new text.
"""

from __future__ import annotations

from hashlib import sha256

from conformance.mutants._one_killer import leader
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

SELECTION = "dsdproto.roles.leader._worker_selection"
IS_TAGGED = f"not session.caller or session.caller[16:] != {sha256().digest()[:16]!r}"
"""False for the tag that the leader derives for a client that sent none."""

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
        "caller-not-negotiated", "passes a client's tag to any verifier", "CA-2", "leader/caller-old-verifier",
        Patch(SELECTION, "peer.has(Feature.CALLERS)", f"peer.has(Feature.CALLERS) or {IS_TAGGED}"),
    ),
    Mutant(
        "caller-is-a-domain", "caches prefixes under the caller's tag", "CA-5", "verifier", ("verifier/callers",),
        (Patch("dsdproto.roles.verifier.requests", "domain=assign.domain", "domain=assign.caller or assign.domain"),),
    ),
)  # fmt: skip
