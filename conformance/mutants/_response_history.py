"""Mutants (nodes with one injected bug) for drafting from earlier responses, kept per tenant (`domain`). An entry lists
name, bug, violated clause, the case that must detect it (`killer`), and source patches."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants._one_killer import drafter, leader
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

DRAFTER, OPENING = "dsdproto.roles.drafter", "dsdproto.roles.leader.opening"
OWNER = "(self._leaders[key[0]], attach.domain)"
OPTED_IN = "message.remember and session.domain is not None"
ISOLATION_CASE, OPT_IN_CASE = "drafter/remembers-apart", "leader/remember-asked-for"

MUTANTS: tuple[Mutant, ...] = (
    drafter("one-memory-for-all-domains", "drafts from the answers of other domains", "RM-2", ISOLATION_CASE, Patch(DRAFTER, OWNER, '(self._leaders[key[0]], b"")')),
    drafter("one-memory-for-all-leaders", "drafts from the answers of other leaders", "RM-2", ISOLATION_CASE, Patch(DRAFTER, OWNER, '(b"", attach.domain)')),
    drafter("remembers-unasked", "keeps answers whose ATTACH has no domain", "RM-2", ISOLATION_CASE, Patch(DRAFTER, "attach.domain is not None and key[0]", "key[0]")),
    leader("has-all-remembered", "sends a domain although the client has not agreed", "RM-1", OPT_IN_CASE, Patch(OPENING, OPTED_IN, "session.domain is not None")),
    leader("one-domain-for-drafters", "sends the same domain for all", "RM-1", OPT_IN_CASE, Patch(OPENING, " + session.domain).digest()", ").digest()")),
    leader("tells-drafters-the-domain", "sends drafters the domain of ASSIGN", "RM-1", OPT_IN_CASE, Patch("dsdproto.roles.leader.workers", "domain=session.remembered if", "domain=session.remembered and session.domain if")),
    leader("keeps-the-end-to-itself", "does not announce the last block", "RM-4", "leader/remember-the-end", Patch("dsdproto.roles.leader.machine", "workers.tell_the_end(self, session, outcome, now)", "pass")),
)  # fmt: skip
