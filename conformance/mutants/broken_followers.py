"""Mutation tests for hot standby verifiers (SPEC.md, 14, 15).

A standby follows a session: the leader sends it the verified tokens in FOLLOW messages, so that its KV cache is ready
for a failover. Each entry lists name, injected bug, violated clause, role, the cases that must detect it, and source
patches. A patch replaces old text with new text, or disables an `if` (`Unchecked`).
"""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch, Unchecked

VERIFIER = "dsdproto.roles.verifier.machine"
REQUESTS = "dsdproto.roles.verifier.requests"
CHECKS = "dsdproto.roles.verifier.checks"
OPENING = "dsdproto.roles.leader.opening"
FOLLOWERS = "dsdproto.roles.leader._followers"
FAILOVER = "dsdproto.roles.leader._failover"
WORKER_SELECTION = "dsdproto.roles.leader._worker_selection"

MUTANTS = (
    Mutant("follower-any-base", "accepts FOLLOW from any prefix", "V-14", "verifier",
           ("verifier/follow-other-base", "verifier/follow-other-position"),
           (Patch(CHECKS, Unchecked("V-14", about="base")),)),
    Mutant("follower-beyond-the-end", "follows a stream to its end and beyond", "V-14", "verifier", ("verifier/follow-to-the-end",),
           (Patch(CHECKS, "        finish = finish_at(session.contract, position, token, max_context)\n", "        finish = None\n"),)),
    Mutant("follower-forgets-the-last", "drops the last token of each FOLLOW", "V-14", "verifier", ("verifier/follow",),
           (Patch(REQUESTS, "    session.chain.extend(follow.tokens)\n", "    session.chain.extend(follow.tokens[:-1])\n"),)),
    Mutant("follower-says-nothing", "follows, and does not report when it has computed everything", "V-15", "verifier", ("verifier/follow",),
           (Patch(VERIFIER, "            self.out.append(Send(*key, Followed(position=position, differs=differs, token=token, margin=margin)))\n", "            del key\n"),)),
    Mutant("follower-counts-anew", "begins with round 1 again when it has followed", "V-2", "verifier", ("verifier/follow-again",),
           (Patch(REQUESTS, "    follower = verifier.followers.heard(key)\n", "    follower = verifier.followers.heard(key)\n    session.round = 0\n"),)),
    Mutant("leader-loses-what-is-missing", "continues at a follower without sending it what it lacks", "L-16", "leader", ("leader/follower-takes-over",),
           (Patch(FAILOVER, Unchecked(within="catch_up")),)),
    Mutant("leader-asks-followers-too", "has followers verify as well", "L-10", "leader", ("leader/follower-takes-over",),
           (Patch(FOLLOWERS, "    leader.out.append(follow_up(session, seat))\n    seat.owed, seat.told_at = 1, now\n",
                  "    leader.out.append(follow_up(session, seat))\n    seat.owed, seat.told_at, seat.round = 1, now, seat.round + 1\n"
                  "    leader.out.append(Send(*seat.key, Verify(round=seat.round, position=session.chain.position, base=session.chain.short, tokens=())))\n"),
            Patch(FOLLOWERS, "from dsdproto.wire.messages import ", "from dsdproto.wire.messages import Verify, "))),
    Mutant("leader-unasked-followers", "has a session followed whose client did not allow it", "ROLE-1", "leader", ("leader/followers-as-allowed",),
           (Patch(OPENING, "min(message.followers or 0, leader.config.max_followers)", "1"),)),
    Mutant("leader-shuns-a-full-follower", "treats a follower without capacity as one that failed", "L-9", "leader", ("leader/follower-refuses",),
           (Patch(FOLLOWERS, Unchecked(within="failed", about="follows")),)),
    Mutant("leader-follower-of-any-profile", "has a session followed by a target of another numeric profile", "L-5", "leader",
           ("leader/follower-of-another-profile",),
           (Patch(FOLLOWERS, "            check_assigned(session, message, leader.links[seat.key[0]].offers(Role.VERIFIER))\n", ""),)),
    Mutant("leader-assigns-to-who-leaves", "assigns sessions to a draining verifier", "L-17", "leader", ("leader/verifier-is-to-leave",),
           (Patch(WORKER_SELECTION, "            avoided = neighbour.leaves or link in session.doubted_verifiers\n", "            avoided = not neighbour.leaves\n"),)),
)  # fmt: skip
