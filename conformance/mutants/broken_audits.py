"""Mutants (nodes with one injected bug) for verifiers that audit the tokens of others (V-25). An entry lists name, bug,
violated clause, role, the cases that must detect it, and patches (`Unchecked` disables an `if`)."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch, Unchecked

REQUESTS = "dsdproto.roles.verifier.requests"
FOLLOWERS = "dsdproto.roles.verifier.followers"
CHECKS = "dsdproto.roles.verifier.checks"

MUTANTS = (
    Mutant("judge-approves-of-everything", "reports every audited token as correct", "V-25", "verifier", ("verifier/audit",),
           (Patch(FOLLOWERS, "                yield key, follower.owed.pop(0), follower.differs\n", "                yield key, follower.session.chain.position, None\n                follower.owed.clear()\n"),)),
    Mutant("judge-leaves-out-the-end", "does not audit the last token", "V-25", "verifier", ("verifier/audit",),
           (Patch(FOLLOWERS, "            follower.check = at if at < position else None\n", "            follower.check = at if at < position - 17 else None\n            session.cached = position\n"),)),
    Mutant("judge-goes-on-by-itself", "treats an audited text as an active session", "V-25", "verifier", ("verifier/audit-and-verify",),
           (Patch(REQUESTS, "    session.ended = session.invited = True\n", "    session.invited = True\n"),)),
    Mutant("judge-takes-any-place", "accepts an audit start in the prompt or past the end", "V-25", "verifier", ("verifier/audit-of-the-prompt", "verifier/audit-of-nothing"),
           (Patch(CHECKS, Unchecked("V-25", about="start")),)),
)  # fmt: skip
