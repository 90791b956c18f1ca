"""Mutants for the source of a model's files."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

SERVER = "reference_nodes.network._weights.server"


def _mutant(name: str, fault: str, clause: str, case: str, patch: Patch) -> Mutant:
    return Mutant(f"weights-{name}", fault, clause, "verifier", (f"verifier-link/weights-{case}",), (patch,))


MUTANTS: tuple[Mutant, ...] = (
    _mutant(
        "any-channel", "accepts requests on any channel", "WT-1", "connection",
        Patch("reference_nodes.network._weights._stream", "frame.channel != 0 or ", ""),
    ),
    _mutant(
        "any-model", "sends a manifest for a model that it does not serve", "WT-2", "unshared",
        Patch(SERVER, 'raise PeerError(ErrorCode.MODEL_UNAVAILABLE, "WT-2", "this node does not share that model")',
              "return _Grant()"),
    ),
    _mutant(
        "for-drafters", "sends a target's weights to drafters", "WT-3", "roles",
        Patch("dsdproto._weights", "(Role.VERIFIER, Role.STAGE)", "(Role.VERIFIER, Role.STAGE, Role.DRAFTER)"),
    ),
    _mutant(
        "short-range", "truncates a range that ends beyond its file", "WT-4", "ranges",
        Patch(SERVER, "if len(data) != request.length:", "if not data:"),
    ),
)  # fmt: skip
