"""Mutants for prefixes on disk and for checkpoints."""

from __future__ import annotations

from conformance.mutants._one_killer import leader
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

OPENING = "dsdproto.roles.leader.opening"
SELECTION = "dsdproto.roles.leader._worker_selection"
UPLOADS = "dsdproto.roles.verifier._prefix_cache.uploads"

MUTANTS: tuple[Mutant, ...] = (
    leader(
        "disk-refusal-ignored", "takes `disk` 0 for consent", "DK-1", "leader/disk-consent",
        Patch(OPENING, "message.disk and", "message.disk is not None and"),
    ),
    leader(
        "disk-without-domain", "asks to store a prefix that must not be cached", "DK-1", "leader/disk-consent",
        Patch(OPENING, "message.disk and session.domain", "message.disk"),
    ),
    leader(
        "disk-not-negotiated", "ignores whether a verifier has the feature", "DK-5", "leader/disk-old-verifier",
        Patch(SELECTION, " and peer.has(Feature.DISK)", ""),
    ),
    leader(
        "branches-not-negotiated", "ignores whether a verifier has the feature", "CP-3", "leader/branches",
        Patch(SELECTION, " if peer.has(Feature.CHECKPOINTS) else None", ""),
    ),
    leader(
        "names-no-client", "puts the domain into `client`", "DK-8", "leader/names-the-client",
        Patch(OPENING, "opened_by = client", "opened_by = session.domain"),
    ),
    Mutant(
        "clear-spares-memory", "keeps a cleared prefix in memory", "DK-9", "verifier", ("verifier/clear",),
        (Patch("dsdproto.roles.verifier._prefix_cache.tiers", "if entry.client in selected", "if False"),),
    ),
    Mutant(
        "disk-across-domains", "keeps all stored prefixes in one domain", "DK-2", "verifier", ("verifier/disk",),
        (Patch("dsdproto.roles.verifier.requests", "domain=assign.domain",
               "domain=bytes(32) if assign.disk else assign.domain"),),
    ),
    Mutant(
        "blocks-for-a-checkpoint", "ignores `checkpoint` of FETCH", "CP-2", "verifier", ("verifier/checkpoint-absent",),
        (Patch(UPLOADS, "self._check_share(key[0])", "message = replace(message, checkpoint=None)"),),
    ),
)  # fmt: skip
