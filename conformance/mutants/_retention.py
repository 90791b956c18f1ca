"""Mutants (nodes with one injected bug) for longer cache retention.

An entry lists name, bug, violated clause, the case that must detect it, and a patch: module, old text, new text.
"""

from __future__ import annotations

from conformance.mutants._one_killer import drafter, leader
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

OPENING = "dsdproto.roles.leader.opening"
CONSENT_CASE = "leader/retention-consent"

MUTANTS: tuple[Mutant, ...] = (
    leader(
        "retention-unrequested", "asks for longer retention although the client did not", "RT-1", CONSENT_CASE,
        Patch(OPENING, "message.retention_s", "(message.retention_s or 3600)"),
    ),
    leader(
        "retention-extended", "asks for longer retention than the client did", "RT-1", CONSENT_CASE,
        Patch(OPENING, "message.retention_s", "(message.retention_s and 86400)"),
    ),
    leader(
        "retention-without-domain", "asks to retain a prefix that must not be cached", "RT-1", CONSENT_CASE,
        Patch(OPENING, "message.retention_s if session.domain else None", "message.retention_s"),
    ),
    leader(
        "retention-not-negotiated", "ignores whether workers have the feature", "RT-3", "leader/retention-old-workers",
        Patch("dsdproto.roles.leader.session", " if Feature.RETENTION in features else None", ""),
    ),
    drafter(
        "retention-refused", "refuses a session that asks for over an hour", "RT-3", "drafter/retention",
        Patch("dsdproto.roles.drafter", "if not self.admission.arrive(session):",
              "if not self.admission.arrive(session) or (attach.retention_s or 0) > 3600:"),
    ),
    Mutant(
        "retention-across-domains", "keeps all retained prefixes in one domain", "RT-2", "verifier",
        ("verifier/retention",),
        (Patch("dsdproto.roles.verifier.requests", "domain=assign.domain",
               "domain=bytes(32) if assign.retention_s else assign.domain"),),
    ),
)  # fmt: skip
