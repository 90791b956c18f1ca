"""Documents what black-box testing cannot detect, and why: clauses without a case, and mutants that pass.

    python -m conformance.mutants.survivors [--check | --try [NAME ...]]        writes ``conformance/survivors.md``

``--try`` runs all cases of the role against each surviving mutant (a minute each) and prints any case that detects it.
Such an entry belongs in the mutant tables. New survivors come from :mod:`conformance.mutants.sweep`.
"""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from conformance.clauses import excused
from conformance.mutants.patching import Patch, Unchecked
from conformance.mutants.trial_runs import Order, carry_out
from conformance.requirements import requirements

PAGE = Path(__file__).parents[1] / "survivors.md"
LEADER, VOTER = "leader", "voter"


@dataclass(frozen=True)
class Survivor:
    """A patched node that no case detects. ``does`` describes the change, and ``clause`` is the relevant clause.

    :param why: the reason that no case can detect it.
    :param besides: roles that the node has in addition to ``role``.
    """

    name: str
    does: str
    clause: str
    why: str
    role: str
    patches: tuple[Patch, ...]
    besides: tuple[str, ...] = ()


def _in(module: str, old: str | Unchecked, new: str = "") -> tuple[Patch, ...]:
    return (Patch(module, old, new),)


SURVIVORS = (
    Survivor(
        "does-not-sync", "tells the disk about its promises and votes, and does not wait until they are on it", "Q-60",
        "The suite can kill a process, and what that wrote the system still writes. Only a power failure shows the difference.",
        VOTER, _in("reference_nodes.votes.journal_file", '("synchronous", "FULL")', '("synchronous", "OFF")'), (LEADER,),
    ),
    Survivor(
        "keeps-sessions-longer", "keeps a finished session for 80 minutes instead of 10", "Q-63",
        "A retention time is a node's own choice, and longer than a run of the suite.",
        VOTER, _in("dsdproto.roles.voter", "retention: float = 600.0", "retention: float = 4800.0"), (LEADER,),
    ),
    Survivor(
        "forgets-names-early", "remembers the names of 1000 forgotten sessions, not of 65536", "Q-63",
        "To see it takes more sessions than that on one voter, each of them stored: minutes for a single case.",
        VOTER, _in("dsdproto.roles.voter", "max_forgotten: int = 1 << 16", "max_forgotten: int = 1000"), (LEADER,),
    ),
    Survivor(
        "stays-patient", "waits as long after a takeover as after its own last try in vain", "Q-42",
        "How long a voter waits depends on its turn and on how often it tried, which no neighbour knows; each wait has the same bound.",
        VOTER, _in("dsdproto.roles.voter", "        seat.tries = seat.tried = 0\n", ""), (LEADER,),
    ),
    Survivor(
        "one-block-more", "has 17 blocks under way before it pauses, not 16", "Q-36",
        "The bound is the leader's own. That there is one has a case.",
        LEADER, _in("dsdproto.roles.leader.machine", "len(session.ballot.pending) >= self.config.pipeline", "len(session.ballot.pending) > self.config.pipeline"), (VOTER,),
    ),
    Survivor(
        "any-verifier", "gives every session to the first verifier that fits, however busy it is", "L-1",
        "Load is what a leader makes of the times that it measured. Which of two verifiers it prefers may have many reasons.",
        LEADER, _in("dsdproto.roles.leader.choosing", "    return fit[router.choose(candidates, _draw(session.id))]\n", "    return fit[0]\n"), (VOTER,),
    ),
    Survivor(
        "invents-times", "says that each of its forward passes took a microsecond", "V-13",
        "Nobody else knows how long they took. A leader does not let such numbers decide a token, which has a case.",
        "verifier", _in("dsdproto.roles.verifier.results", "compute_us=round(done.seconds * 1e6)", "compute_us=1"),
    ),
    Survivor(
        "owes-three", "takes a third FOLLOW before it has answered the first", "V-15",
        "Only the node knows whether it had answered when the third one came: TM-1 is computed in less time than a message takes.",
        "verifier", _in("dsdproto.roles.verifier.requests", "if len(follower.owed) >= MOST_OWED:", "if len(follower.owed) > MOST_OWED:"),
    ),
    Survivor(
        "never-full", "takes any number of sessions", "D-2",
        "How many sessions a drafter has room for is its own affair, and the suite tries 600.",
        "drafter", _in("dsdproto.roles.drafter", Unchecked("D-2", about="sessions")),
    ),
    Survivor(
        "any-number-of-guests", "gives links to any number of guests", "G-5",
        "The bound is the leader's own, and the suite brings 64. That guests take no node's place has a case.",
        LEADER, _in("reference_nodes.network._guests", "len(self.links) < MAX_GUESTS", "True"), (VOTER,),
    ),
    Survivor(
        "boasts", "gives all of its drafts the best score", "D-5",
        "A score is an opinion, and the suite does not know what the drafter's model thinks. A leader that believes too much loses time and no token.",
        "drafter", _in("dsdproto.roles.drafter", "scores=bytes([node.score for node in members])", "scores=bytes(len(members))"),
    ),
    Survivor(
        "computes-in-heaps", "expands 16 nodes in one forward pass, not 2", "D-16",
        "How a drafter divides its work is its own affair; what it sends is bounded by its credit.",
        "drafter", _in("dsdproto.roles.drafter", "expansions: int = 2", "expansions: int = 16"),
    ),
    Survivor(
        "guesses-when", "refuses with OVERLOADED and says to come back in a second, whatever is going on", "E-8",
        "When there will be room is an estimate, and nobody can tell a bad one from bad luck.",
        LEADER, _in("dsdproto.roles.leader.opening", "retry=leader.turnover.come_back(now, len(leader.sessions))", "retry=1.0"), (VOTER,),
    ),
    Survivor(
        "keeps-caches", "keeps what it computed for a session after DETACH", "ROLE-2",
        "What a node has in its memory does not show; that it says nothing more of the session has a case.",
        "drafter", _in("dsdproto.roles.drafter", "            self.cache.end(key)\n", ""),
    ),
)  # fmt: skip


def page(survivors: Iterable[Survivor] = SURVIVORS) -> str:
    """Return the Markdown text of ``survivors.md``."""
    lines = [
        "# What the suite cannot detect",
        "",
        "<!-- generated by `python -m conformance.mutants.survivors`; edit that module, requirements/tables or excused.json -->",
        "",
        "A node that passes may still have the behaviors listed here, because they are not observable on the wire.",
        "",
        "## Modified nodes that pass",
        "",
        "| what the node does | clause | why it passes |",
        "|---|---|---|",
        *(f"| {each.role}: {each.does} | {each.clause} | {each.why} |" for each in survivors),
        "",
        "## Requirements of the core and of `quorum` without a case",
        "",
        "| requirement | situation | why |",
        "|---|---|---|",
        *(
            f"| {name} | {one.name or 'any'} | {one.excuse} |"
            for name, each in requirements().items()
            for one in each.situations
            if one.excuse
        ),
        "",
        "## Clauses of other documents without a case",
        "",
        "| clause | why |",
        "|---|---|",
        *(f"| {clause} | {why} |" for clause, why in excused().items()),
    ]
    return "\n".join(lines) + "\n"


def noticed(each: Survivor, seed: int = 1) -> str:
    """Return the ids of the cases that detect the node, or a description of another problem; "" if it survives."""
    order = Order("none", each.role, each.besides, (), (), seed, 1.0, 8, each.patches, True)
    answer = carry_out(order)
    return " ".join(case for case, verdict in answer.verdicts.items() if verdict == "FAIL") or answer.trouble


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m conformance.mutants.survivors")
    parser.add_argument("--check", action="store_true", help="write nothing; exit with 1 if the page is not current")
    parser.add_argument("--try", dest="names", nargs="*", metavar="NAME", help="retest these survivors (default: all)")
    options = parser.parse_args()
    if options.names is not None:
        chosen = [each for each in SURVIVORS if not options.names or each.name in options.names]
        found = {each.name: noticed(each) for each in chosen}
        for name, case in found.items():
            print(f"{name:<24} {case or 'survives'}", flush=True)
        return int(any(found.values()))
    made = page()
    if options.check:
        return int(PAGE.read_text("utf-8") != made)
    PAGE.write_text(made, "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
