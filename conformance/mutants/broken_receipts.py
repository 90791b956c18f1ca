"""Mutants (nodes with one injected bug) for receipts, the verifiers' signatures on a stream (S-24, V-24). An entry
lists name, bug, violated clause, role, the cases that must detect it, and source patches."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

SESSION = "dsdproto.roles.verifier.session"
REQUESTS = "dsdproto.roles.verifier.requests"
RECEIPTS = "dsdproto.roles.leader.receipts"

MUTANTS = (
    Mutant("verifier-signs-another-stream", "signs the text without its last token", "V-24", "verifier", ("verifier/receipt",),
           (Patch(SESSION, "start, chain.position, chain.digest))", "start, chain.position, chain.digest_at(chain.position - 1)))"),)),
    Mutant("verifier-signs-for-others", "signs tokens that another verifier generated in between", "V-24", "verifier", ("verifier/receipt-after-others",),
           (Patch(REQUESTS, "    session.verifies_from = None\n", ""),)),
    Mutant("leader-forgets-signatures", "forwards what the last verifier signed, and not what one before it did", "S-24", "leader", ("leader/receipt",),
           (Patch(RECEIPTS, "    return stretches if", "    return stretches[-1:] if"),)),
    Mutant("leader-takes-any-signature", "accepts signatures that nobody asked for", "S-24", "leader", ("leader/verdict-signed-unasked",),
           (Patch(RECEIPTS, "    if any((part is not None) != session.receipt for part in there):", "    if False:"),)),
)  # fmt: skip
