"""Mutants (nodes with one injected bug) for leaders, views, clients and RESUME under `quorum`. An entry lists name,
bug, violated clause, the case that must detect it, and source patches."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch, Unchecked

BALLOT, LEDGER, QUORUM = "dsdproto.commit.ballot", "dsdproto.commit.ledger", "dsdproto.commit.quorum"
COMMIT, ENDING, OPENING = (
    "dsdproto.roles.leader.commit",
    "dsdproto.roles.leader.ending",
    "dsdproto.roles.leader.opening",
)
LEADER, WORKERS, SELECTION = (
    "dsdproto.roles.leader.machine",
    "dsdproto.roles.leader.workers",
    "dsdproto.roles.leader._worker_selection",
)
VOTER, READERS, CLIENT = "dsdproto.roles.voter", "dsdproto.roles.readers", "dsdproto.roles.client"
GROUPS, CONFIG, CONNECTION = "dsdproto.wire.groups", "dsdproto.roles.leader.config", "dsdproto.connection"
OTHER_ROLES = {"leader": ("voter",), "voter": ("leader",)}


def _mutant(name: str, bug: str, clause: str, case_id: str, *patches: Patch) -> Mutant:
    """Return a mutant whose role is the family of its ``case_id`` case."""
    role = case_id.partition("/")[0]
    return Mutant(name, bug, clause, role, (case_id,), patches, OTHER_ROLES.get(role, ()))


def _after(module: str, old: str, more: str) -> Patch:
    return Patch(module, old, old + more)


def _before(module: str, old: str, more: str) -> Patch:
    return Patch(module, old, more + old)


def _skips_takeover_timer(where: str) -> Patch:
    """Make the voter drop its leader at this call without starting the takeover timer."""
    return _after(VOTER, where, "; effects[:] = [e for e in effects if not isinstance(e, SetTimer)]")


def _resigns_for(condition: str) -> Patch:
    return Patch(COMMIT, "if message.code == ErrorCode.VIEW_STALE and", f"if ({condition}) and")


def _fails_for(condition: str) -> Patch:
    """Make the client fail its stream instead of resuming it if ``condition`` holds."""
    return Patch(
        CLIENT, "if self.group and not refuted and", f"if self.group and not ({condition}) and not refuted and"
    )


def _dismisses(reason: str) -> Patch:
    return Patch(ENDING, "said = DismissReason.RESIGNED if lacks_end else reason", f"said = {reason}")


def _ranks_logs_by(key: str) -> Patch:
    return Patch(BALLOT, "key=lambda pair: (pair[1].view, pair[1].height)", f"key=lambda pair: {key}")


def _catches_up_from(position: str) -> Patch:
    return _before(
        BALLOT,
        "        return Prepare(\n",
        f"        report = __import__('dataclasses').replace(report, committed={position})\n",
    )


def _skips_digest_check(condition: str) -> Patch:
    return Patch(
        READERS,
        "if not ledger.chain.names(reader.position, reader.digest):",
        f"if not ledger.chain.names(reader.position, reader.digest) and not ({condition}):",
    )


def _waits_if(condition: str) -> Patch:
    return Patch(READERS, "if ledger.committed < reader.position:", f"if {condition}:")


def _drops_readers_if(condition: str) -> Patch:
    return Patch(VOTER, "if (message.model, message.profile) != (ledger.model, ledger.profile):", f"if {condition}:")


def _enlists(field: str, old: str, new: str) -> Patch:
    """Make the leader send the expression ``new`` in this field of ENLIST."""
    return Patch(COMMIT, f"            {field}={old},\n", f"            {field}={new},\n")


ALLOW_EVEN_GROUP = Patch(GROUPS, " or len(members) % 2 == 0", "")
ALLOW_DUPLICATE_ID = Patch(GROUPS, Unchecked(about="set"))
NO_TIMER = Patch(COMMIT, 'leader.out.append(SetTimer(("gather", session.id), due))', "pass")
LONG_BATCH_DELAY = Patch(CONFIG, "gather_for: float = 0.1", "gather_for: float = 1.5")
# Source fragments that the mutants replace or extend.
REPORTED = "        member.report, member.waiting = report, None\n"
AFTER_CATCH_UP = "    # Votes that came on an earlier channel"
ADOPTED = "    if rest or finish is not None:\n        session.finish"
CAUGHT_UP = "    prepare = ballot.catch_up(member, session.chain, session.finish)\n"
HAS_MAJORITY = "len(self.enlisted) >= self.majority - 1"
BATCHING_CHECK = "if session.finish is None and now + session.pace < due:"
CLOSES = "if session.ballot is None or not session.opened:\n            ending.end"
RESIGNS = "    ending.drop(leader, session, DismissReason.RESIGNED if begun else DismissReason.SESSION_ENDED)\n"
NO_QUORUM = "ErrorCode.QUORUM_LOST if session.opened else ErrorCode.QUORUM_UNAVAILABLE"
STALE = '_error(ErrorCode.VIEW_STALE, "Q-43", message.text)'
COMMIT_CHECK = "if not held or not self.chain.names(commit.position, commit.digest):"
DISMISSED = "        else:\n            self._leader_gone(key, now, effects)"
ENDED_WHILE_EMPTY = "if message.reason == DismissReason.SESSION_ENDED and seat.ledger.empty:"
IGNORE_LIVE_LEADER = Patch(
    VOTER, "elif seat.leader is None and not seat.ledger.finished:", "elif not seat.ledger.finished:"
)
STORING = _after(VOTER, "        seat.tries = seat.tried = 0\n", "        seat.tried = -now\n")
"""Records when the voter starts to store a block, so that a mutant can pretend that this takes half a second."""
RESUMES = "message = Resume(session=self.session, position=self.chain.position, digest=self.chain.digest)"
ENDS_READER = "        digest = reader.digest or ledger.chain.digest_at(reader.position)\n"

MUTANTS = (
    # ---------------------------------------------------------------- the group
    _mutant("group-leader-last", "names itself last in the group", "Q-1", "leader/quorum",
       Patch(COMMIT, "    return group\n", "    return group[::-1]\n")),
    _mutant("group-of-four", "makes a group of an even number where there are enough voters", "Q-1", "leader/quorum-many-voters",
       Patch(COMMIT, "[:size]", "[:size + 1]"), ALLOW_EVEN_GROUP),
    _mutant("group-of-eleven", "makes a group of more than nine where there are enough voters", "Q-1", "leader/quorum-many-voters",
       Patch(COMMIT, "[:size]", "[:11 if len(here) > 9 else size]"), Patch("dsdproto.registry", "MAX_GROUP = 9", "MAX_GROUP = 11")),
    _mutant("group-names-one-twice", "names a voter that was lost and came back twice", "Q-1", "leader/quorum-lost-last",
       Patch(COMMIT, " if node_id not in here]", "]"),
       _enlists("group", "join_group(tuple(ballot.members))", "join_group((*ballot.members, [*ballot.members][-1])[:3])"), ALLOW_DUPLICATE_ID),
    _mutant("group-three-for-five", "makes a group of three where it is set to five and has met four", "Q-1", "chaos/four-of-five",
       _before(COMMIT, "    group = (own.node_id,", "    size = size if len(ranked) >= size - 1 else 3\n")),
    _mutant("group-other-order-opened", "names the members in another order in OPENED than in ENLIST", "Q-1", "leader/quorum-many-voters",
       Patch(WORKERS, "join_group(tuple(ballot.members))", "join_group((ballot.own, *[*ballot.members][:0:-1]))")),
    _mutant("group-other-order-later", "changes the order of the others when it takes over", "Q-1", "voter/takeover",
       Patch(OPENING, "event.view, event.group, now", "event.view, event.group[::-1], now")),
    _mutant("group-member-replaced", "puts a newcomer in the place of a member that was lost", "Q-1", "leader/quorum-voter-returns",
       _before(COMMIT, "    for member in ballot.to_ask():\n",
               "    new = [each.node_id for each in leader.links.values() if each.does(Role.VOTER) and each.node_id not in ballot.members]\n"
               "    for gone, node in zip([m for m in ballot.to_ask() if _link_to(leader, m.node_id, ballot.own) is None], new):\n"
               "        ballot.members[node] = Member(node)\n        del ballot.members[gone.node_id]\n")),
    _mutant("group-even-at-voter", "accepts an ENLIST with an even number of ids", "Q-1", "voter/enlist-group-wrong", ALLOW_EVEN_GROUP),
    _mutant("group-twice-at-voter", "accepts an ENLIST that has an id twice", "Q-1", "voter/enlist-group-wrong", ALLOW_DUPLICATE_ID),
    _mutant("group-cut-at-voter", "accepts an ENLIST whose last id is cut short", "Q-1", "voter/enlist-group-wrong", Patch(GROUPS, "len(group) % NODE_ID_BYTES or ", "")),
    _mutant("group-wrong-other-code", "rejects an ENLIST with an invalid group as LEDGER_MISMATCH", "Q-1", "voter/enlist-group-wrong",
       Patch("dsdproto.wire.checks", '_group("group", enlist.group)', "pass")),
    _mutant("group-even-at-client", "accepts an OPENED with an even number of ids", "Q-1", "client/group-even", ALLOW_EVEN_GROUP),
    _mutant("group-twice-at-client", "accepts an OPENED that has an id twice", "Q-1", "client/group-even", ALLOW_DUPLICATE_ID),
    _mutant("view-next-whoever", "asks for the view after the promised one, whoever leads it", "Q-2", "voter/takeover-own-later-view",
       Patch(QUORUM, "return promised + distance(promised, number, n)", "return promised + 1")),
    _mutant("view-next-on-second-try", "asks for the view after its own when it tries again", "Q-2", "voter/takeover-again",
       Patch(VOTER, "view=seat.tried,", "view=seat.tried + (seat.tries > 1),")),
    _mutant("view-founded-later", "creates a session in its second view", "Q-2", "leader/quorum",
       Patch(OPENING, "commit.begin(leader, session, 0, group, now)", "commit.begin(leader, session, len(group), group, now)")),
    _mutant("no-voter-other-code", "has no voter, and refuses `quorum` as a profile that it does not know", "Q-3", "chaos/leader-without-voter",
       Patch(COMMIT, 'ErrorCode.QUORUM_UNAVAILABLE, "Q-3"', 'ErrorCode.COMMIT_PROFILE_UNSUPPORTED, "Q-3"')),
    _mutant("no-voter-founds", "has no voter, and creates a session with the others", "Q-3", "chaos/leader-without-voter",
       Patch(COMMIT, Unchecked("Q-3")), Patch(COMMIT, "here.pop(own.node_id)", "here.pop(own.node_id, None)"),
       Patch(BALLOT, Unchecked(within="to_ask")), Patch(BALLOT, " and self.members[self.own].enlisted", "")),
    _mutant("own-voter-not-told", "sends its own voter no COMMIT before the end", "Q-3", "leader/quorum-own-voter",
       Patch(COMMIT, "if commit is not None and member.key is not None:", "if commit is not None and member.key is not None and (member.node_id != ballot.own or session.finish is not None):")),
    _mutant("own-voter-deposes", "promises a higher view while the leader of its own node leads", "Q-3", "leader/quorum-own-voter",
       Patch(VOTER, "if message.view > ledger.promised and seat.leader is not None:", "if message.view > ledger.promised and seat.leader is not None and self._peers[seat.leader[0]] != self.node_id:")),
    _mutant("voter-needs-own-leader", "takes no part where its node lacks the role leader", "Q-3", "chaos/voter-alone-restarts",
       _after(VOTER, "                self._peers[event.link] = event.peer.node_id\n",
              "                if event.peer.node_id == self.node_id and Role.LEADER not in event.peer.roles:\n                    self.node_id = b''\n")),
    _mutant("names-voters-as-they-came", "does not name voters first that can lead", "Q-4", "leader/quorum-many-voters",
       Patch(COMMIT, "*_leaders_first(here.values())", "*here.values()")),
    _mutant("names-who-does-not-vote", "names a node that leads and does not vote", "Q-4", "leader/quorum-many-voters",
       Patch(COMMIT, "for each in links.values() if each.does(Role.VOTER)}", "for each in links.values() if each.does(Role.VOTER) or each.does(Role.LEADER)}")),
    _mutant("names-lost-before-connected", "names a lost voter that can lead before a connected one that cannot", "Q-4", "leader/quorum-member-before-lost",
       Patch(COMMIT, "[*_leaders_first(here.values()), *_leaders_first(away)]", "_leaders_first([*here.values(), *away])")),
    _mutant("names-lost-as-they-went", "does not name lost voters first that can lead", "Q-4", "leader/quorum-lost-last", Patch(COMMIT, "*_leaders_first(away)", "*away")),
    _mutant("names-lost-first", "names the voter that it lost first", "Q-4", "leader/quorum-lost-last", Patch(COMMIT, "reversed([*met.items()])", "met.items()")),
    _mutant("names-met-last", "names the lost voter that it met last, not the one that it lost last", "Q-4", "leader/quorum-lost-last",
       Patch(LEADER, Unchecked(within="_link_down", about="met"))),
    _mutant("names-former-voter", "names a lost node whose last HELLO lacked the role voter", "Q-4", "leader/quorum-lost-last",
       Patch(COMMIT, "    met.pop(hello.node_id, None)\n    if Role.VOTER in hello.roles:\n", "    if Role.VOTER in hello.roles:\n        met.pop(hello.node_id, None)\n")),
    _mutant("names-made-up-member", "fills a group up with an id that nobody has", "Q-4", "chaos/four-of-five",
       Patch(COMMIT, "for hello in ranked))[:size]", "for hello in ranked), bytes(32))[:size]")),
    _mutant("founds-without-majority", "accepts an OPEN though no majority is connected", "Q-4", "leader/quorum-majority-away", Patch(COMMIT, " or 1 + len(here) < majority(size)", "")),
    _mutant("founds-only-with-all", "refuses an OPEN where just a majority is connected", "Q-4", "leader/quorum-member-away", Patch(COMMIT, "1 + len(here) < majority(size)", "1 + len(here) < size")),
    _mutant("away-never-enlisted", "does not enlist a member that was away when the session began", "Q-4", "leader/quorum-lost-last",
       Patch(COMMIT, "        if link is None:\n            continue\n", "        if link is None or member.sent < 0:\n            member.sent = -1\n            continue\n")),
    _mutant("away-is-waited-for", "does not begin before a member that is away has promised", "Q-4", "leader/quorum-member-away",
       Patch(BALLOT, "len(self.enlisted) >= self.majority and", "len(self.enlisted) == len(self.members) and")),
    # ---------------------------------------------------------------- the start of a view
    _mutant("asks-just-a-majority", "creates a session without asking the last member", "Q-30", "leader/quorum",
       Patch(BALLOT, "for member in self.members.values() if member.key is None and", "for member in [*self.members.values()][:-1] if member.key is None and")),
    _mutant("asks-not-the-old-leader", "does not ask the leader of the view before", "Q-30", "voter/takeover-same-log",
       Patch(BALLOT, "for member in self.members.values() if member.key is None and", "for member in [*self.members.values()][1:] if member.key is None and")),
    _mutant("own-voter-first", "asks its own voter before anybody has answered", "Q-30", "voter/takeover-unsupported", Patch(BALLOT, HAS_MAJORITY, "True")),
    _mutant("own-voter-second-of-five", "asks its own voter after one answer in a group of five", "Q-30", "voter/takeover-unsupported", Patch(BALLOT, HAS_MAJORITY, "len(self.enlisted) >= 1")),
    _mutant("own-voter-after-all", "asks its own voter only when all others have answered", "Q-30", "leader/quorum-one-silent", Patch(BALLOT, HAS_MAJORITY, "len(self.enlisted) >= len(self.members) - 1")),
    _mutant("opened-before-promises", "sends OPENED before a majority has answered", "Q-30", "leader/quorum-not-founded", Patch(WORKERS, " or not session.may_commit:", ":")),
    _mutant("prepare-with-two-of-five", "proposes when two of five have answered", "Q-30", "voter/takeover-of-five",
       Patch(BALLOT, "return majority(len(self.members))", "return 2")),
    _mutant("assign-before-adopting", "assigns a session that it takes over before it has adopted a log", "Q-30", "voter/takeover-workers-wait",
       _after(OPENING, "    commit.begin(leader, session, event.view, event.group, now)\n", "    workers.assign(leader, session, now)\n")),
    _mutant("attach-before-adopting", "attaches drafters to a session that it takes over before it has adopted a log", "Q-30", "voter/takeover-workers-wait",
       _after(OPENING, "    commit.begin(leader, session, event.view, event.group, now)\n", "    workers.attach_drafters(leader, session)\n")),
    _mutant("newcomer-before-adopting", "gives the session away when a link comes up while it asks for promises", "Q-30", "voter/takeover-workers-wait",
       Patch(LEADER, "if session.wants_workers:", "if session.finish is None:")),
    _mutant("best-log-by-height", "continues from the log of the highest height, whatever its view", "Q-31", "voter/takeover-own-later-view", _ranks_logs_by("pair[1].height")),
    _mutant("best-log-by-length", "continues from its own longer log, though another is of a later view", "Q-31", "voter/takeover-other-later-view", _ranks_logs_by("pair[1].position")),
    _mutant("best-log-of-the-others", "omits the log of its own voter", "Q-31", "voter/takeover-own-later-view", _ranks_logs_by("(pair[0].node_id != self.own, pair[1].view, pair[1].height)")),
    _mutant("best-log-by-view-and-length", "takes its own log where one of the same view has a further block without tokens", "Q-31", "voter/takeover-finish-alone",
       _ranks_logs_by("(pair[1].view, pair[1].position, pair[0].node_id == self.own)")),
    _mutant("best-log-with-any-finish", "keeps the finish of a log that is not the best", "Q-31", "voter/takeover-other-later-view",
       Patch(BALLOT, "        return best.finish\n", "        return best.finish or self.members[self.own].report.finish\n")),
    _mutant("takes-over-any-digest", "takes over with a report whose digest its tokens do not give", "Q-31", "voter/takeover-false-digest", Patch(BALLOT, Unchecked("Q-31", about="digest"))),
    _mutant("takes-over-any-position", "takes over with a report whose position its tokens do not give", "Q-31", "voter/takeover-false-position", Patch(BALLOT, Unchecked("Q-31", within="adopt", about="position"))),
    _mutant("takes-over-one-short", "takes over with a log that is one token shorter than a report knows to be committed", "Q-31", "voter/takeover-committed-beyond",
       Patch(COMMIT, "            ballot.check_known(culprit.report, session.chain)\n", "            if culprit.report.committed > session.chain.position + 1:\n                ballot.check_known(culprit.report, session.chain)\n"),
       _catches_up_from("min(report.committed, chain.position)")),
    _mutant("false-report-not-refused", "resigns for a false report without refusing it", "Q-31", "voter/takeover-false-digest",
       Patch(COMMIT, "    leader.out.append(Refuse(*culprit.key, error))\n    ballot.lost(culprit.key)\n", "")),
    _mutant("false-report-other-code", "refuses a false report with the wrong error code", "Q-31", "voter/takeover-false-digest",
       Patch(COMMIT, "Refuse(*culprit.key, error)", 'Refuse(*culprit.key, _error(ErrorCode.PREFIX_UNKNOWN, "Q-31", error.text))')),
    _mutant("false-report-blames-the-best", "refuses the best report where another one claims more committed tokens", "Q-31", "voter/takeover-committed-beyond",
       Patch(COMMIT, "_contradicted(leader, session, culprit, error, now)\n", "_contradicted(leader, session, ballot.best, error, now)\n")),
    _mutant("false-report-goes-on", "refuses a false report, and continues with the other voters", "Q-31", "voter/takeover-false-digest",
       Patch(COMMIT, '    resign(leader, session, _no_quorum(session, f"voter {culprit.node_id.hex()[:8]}: {error.text}"), now)\n', "")),
    _mutant("absurd-report-counts", "counts a report that claims more committed tokens than it holds", "Q-31", "voter/takeover-absurd-report", Patch(BALLOT, Unchecked("Q-31", within="enlist"))),
    _mutant("absurd-report-resigns", "resigns for a report that claims more committed tokens than it holds", "Q-31", "voter/takeover-absurd-report",
       _after(LEADER, "                commit.member_gone(self, session, key, now)\n", "                if error is not None and not session.may_commit:\n                    commit.resign(self, session, error, now)\n")),
    _mutant("late-report-counts", "enlists a late voter that claims more committed tokens than were adopted", "Q-31", "voter/takeover-late-report",
       Patch(BALLOT, Unchecked(within="enlist", about="adopted")), _catches_up_from("min(report.committed, chain.position)")),
    _mutant("late-report-resigns", "resigns for a late report that claims more committed tokens than were adopted", "Q-31", "voter/takeover-late-report",
       _after(LEADER, "                commit.member_gone(self, session, key, now)\n", "                if error is not None and session.may_commit:\n                    commit.resign(self, session, error, now)\n")),
    _mutant("report-all-committed-refused", "refuses a report that knows all of its log to be committed", "Q-31", "voter/takeover-absurd-report",
       Patch(BALLOT, "if report.committed > report.position:", "if report.committed > report.position - bool(report.height):")),
    _mutant("adopted-waits-for-a-verdict", "proposes what it adopted only with the next new block", "Q-32", "voter/takeover-same-log",
       Patch(COMMIT, ADOPTED, "    if finish is not None:\n        session.finish")),
    _mutant("adopted-finish-alone-dropped", "does not propose an adopted finish that has no tokens", "Q-32", "voter/takeover-finish-alone",
       Patch(COMMIT, ADOPTED, "    if rest:\n        session.finish")),
    _mutant("adopted-as-several-blocks", "gives each adopted token a height of its own", "Q-32", "voter/takeover-same-log",
       _before(COMMIT, ADOPTED, "    ballot.height += max(len(rest) - 1, 0)\n")),
    _mutant("heights-from-two", "gives the first block of a session the height 2", "Q-32", "leader/quorum-block-by-block", Patch(BALLOT, "True, best.height", "True, best.height or 1")),
    _mutant("heights-by-two", "skips heights between later blocks", "Q-32", "leader/quorum-block-by-block", Patch(BALLOT, "self.height + 1, True", "self.height + 1 + self.proposed, True")),
    _mutant("heights-from-the-highest", "counts heights on from the highest of all logs, not from the best", "Q-32", "voter/takeover-own-later-view",
       Patch(BALLOT, "True, best.height", "True, max(each.report.height for each in self.enlisted)")),
    _mutant("heights-anew-without-tail", "counts heights from 1 where there was nothing to adopt", "Q-32", "voter/takeover-nothing-new",
       Patch(BALLOT, "True, best.height", "True, best.height if best.tokens or best.finish else 0")),
    # ---------------------------------------------------------------- blocks
    _mutant("catches-up-before-a-block", "catches a voter up before its view has a block", "Q-33", "voter/takeover-nothing-new", Patch(BALLOT, "if not self.proposed:", "if not self.height:")),
    _mutant("prepare-to-just-a-majority", "sends blocks to no more voters than it needs", "Q-33", "leader/quorum-block-by-block",
       Patch(COMMIT, "    for member in ballot.enlisted:\n        assert member.key", "    for member in ballot.enlisted[: ballot.majority]:\n        assert member.key")),
    _mutant("late-voter-waits-for-a-block", "catches a late voter up only with the next block", "Q-33", "leader/quorum-voter-returns",
       Patch(COMMIT, "                _catch_up_member(leader, session, ballot, member, now)\n                return\n", "                return\n")),
    _mutant("no-prepare-for-who-has-all", "sends no PREPARE to a voter that holds the whole chain", "Q-33", "leader/quorum-voter-returns",
       Patch(BALLOT, "if not self.proposed:", "if not self.proposed or (report.height and report.digest == chain.digest):")),
    _mutant("no-prepare-without-tokens", "sends no PREPARE to a voter that knows the whole chain to be committed", "Q-33", "leader/quorum-voter-returns",
       Patch(BALLOT, "if not self.proposed:", "if not self.proposed or (report.committed == chain.position and finish is None):")),
    _mutant("base-at-end-of-log", "catches a voter up from the end of its log", "Q-33", "leader/quorum-voter-returns", _catches_up_from("report.position")),
    _mutant("base-at-own-commit", "catches a voter up from what the leader knows to be committed", "Q-33", "voter/takeover-nothing-new", _catches_up_from("self.committed")),
    _mutant("base-at-prompt", "catches every voter up from the end of the prompt", "Q-33", "leader/quorum-voter-returns",
       _before(COMMIT, CAUGHT_UP, "    member.report = __import__('dataclasses').replace(member.report, committed=len(session.contract.prompt))\n")),
    _mutant("catches-up-to-the-commit", "catches a voter up only to the last committed block", "Q-33", "leader/quorum-voter-returns",
       _after(COMMIT, CAUGHT_UP, "    if ballot.committed_height:\n        prepare = __import__('dataclasses').replace(prepare, height=ballot.committed_height, tokens=prepare.tokens[: ballot.committed - prepare.position], digest=session.chain.digest_at(ballot.committed))\n")),
    _mutant("catches-up-with-next-height", "catches a voter up with the height after that of its log", "Q-33", "leader/quorum-voter-returns",
       Patch(BALLOT, "            height=self.height,\n", "            height=min(self.height, report.height + 1),\n")),
    _mutant("catches-up-in-pieces", "cuts the first PREPARE after 1024 tokens", "Q-33", "voter/takeover-other-later-view",
       _after(COMMIT, CAUGHT_UP, "    if prepare is not None and len(prepare.tokens) > 1024:\n        from dataclasses import replace\n        cut = prepare.position + 1024\n"
              "        leader.out.append(Send(*member.key, replace(prepare, tokens=prepare.tokens[:1024], digest=session.chain.digest_at(cut))))\n"
              "        prepare = replace(prepare, position=cut, base=session.chain.digest_at(cut), tokens=prepare.tokens[1024:])\n")),
    _mutant("catches-up-without-finish", "omits the finish when it catches a voter up", "Q-33", "voter/takeover-to-the-end", Patch(BALLOT, "            finish=finish,\n", "")),
    _mutant("further-prepare-from-commit", "begins each PREPARE at the end of what is committed", "Q-33", "leader/quorum-block-by-block",
       Patch(COMMIT, "session.finish, ballot.proposed_to", "session.finish, ballot.committed")),
    _mutant("enlist-beyond-payload", "sends an ENLIST that is longer than the member accepts", "Q-33", "voter/takeover-long-prompt",
       Patch(CONNECTION, "if len(payload) > self.peer.limits.max_payload:", "if len(payload) > self.peer.limits.max_payload and kind is not m.Enlist:")),
    _mutant("prepare-too-long-other-code", "ends the channel of a PREPARE that is too long with the wrong error code", "Q-33", "voter/takeover-small-member",
       Patch(CONNECTION, "PeerError(ErrorCode.CONTEXT_TOO_LONG, clause, text).reply", "PeerError(ErrorCode.OVERLOADED, clause, text).reply")),
    _mutant("prepare-of-too-many-tokens", "sends nothing to a member that lacks more tokens than a PREPARE holds", "Q-33", "voter/takeover-long-log",
       _after(COMMIT, CAUGHT_UP, "    if prepare is not None and len(prepare.tokens) > 1 << 18:\n        return\n")),
    _mutant("commits-only-with-all", "commits only what every voter has voted for", "Q-34", "leader/quorum-one-silent", Patch(QUORUM, "ordered[majority(n) - 1] if", "ordered[-1] if")),
    _mutant("own-vote-not-counted", "does not count the vote of its own voter", "Q-34", "leader/quorum-one-silent",
       Patch(BALLOT, "each.voted for each in self.members.values())", "each.voted for each in self.members.values() if each.node_id != self.own)")),
    _mutant("commits-with-two-of-five", "commits with two votes of five", "Q-34", "voter/takeover-of-five", Patch(QUORUM, "ordered[majority(n) - 1] if", "ordered[1] if")),
    _mutant("vote-counted-twice", "counts the vote of a voter that came back once more", "Q-34", "voter/takeover-of-five",
       _before(BALLOT, "        member.voted = max(member.voted, vote.height)\n",
               "        if member.voted == vote.height:\n            member = min(self.members.values(), key=lambda each: each.voted)\n")),
    _mutant("vote-for-its-height-alone", "does not count a vote for the blocks before its own", "Q-34", "leader/quorum-block-by-block",
       Patch(BALLOT, "member.voted = max(member.voted, vote.height)", "member.voted += vote.height == member.voted + 1")),
    _mutant("vote-for-all-that-was-sent", "counts a vote for all blocks that it has sent", "Q-34", "leader/quorum-block-by-block",
       Patch(BALLOT, "member.voted = max(member.voted, vote.height)", "member.voted = member.sent")),
    _mutant("older-height-counts", "counts the height that a voter reported of an older view as its vote", "Q-34", "voter/takeover-own-later-view",
       _after(BALLOT, REPORTED, "        member.voted = max(member.voted, report.height)\n")),
    _mutant("reported-log-counts", "commits an adopted block without votes where a majority has reported it", "Q-34", "voter/takeover-same-log",
       _after(BALLOT, "        self.adopted, self.height = True, best.height\n",
              "        for each in self.enlisted:\n            each.voted = best.height + 1 if best.tokens and each.report.digest == best.digest else 0\n")),
    _mutant("reported-block-counts", "counts as a vote what a voter that comes back reports of this view", "Q-34", "leader/quorum-voter-returns",
       _before(COMMIT, AFTER_CATCH_UP, "    if prepare and member.report.height == prepare.height and (done := ballot.vote(member, Vote(view=ballot.view, height=prepare.height, digest=prepare.digest))):\n"
               "        _committed(leader, session, ballot, done, now)\n")),
    _mutant("older-vote-counts", "counts a VOTE of an older view", "Q-34", "voter/takeover-old-vote", Patch(BALLOT, "vote.view != self.view or", "vote.view > self.view or")),
    _mutant("vote-lost-with-channel", "forgets the vote of a voter whose channel is lost", "Q-34", "voter/takeover-of-five", Patch(BALLOT, "member.sent = 0  #", "member.sent = member.voted = 0  #")),
    _mutant("delivers-all-at-a-commit", "delivers all that is proposed when a part of it is committed", "Q-35", "leader/quorum-block-by-block",
       Patch(COMMIT, "for proposal in committed for block", "for proposal in (*committed, *ballot.pending) for block")),
    _mutant("delivers-last-block-first", "delivers blocks that are committed together in the wrong order", "Q-35", "leader/quorum-block-by-block",
       Patch(COMMIT, "for proposal in committed for block", "for proposal in committed[::-1] for block")),
    _mutant("verify-waits-for-votes", "asks for the next round only when the last block is committed", "Q-36", "leader/quorum-waits-for-votes",
       Patch(LEADER, "len(session.ballot.pending) >= self.config.pipeline", "session.ballot.committed < session.chain.position")),
    _mutant("pause-for-ever", "does not continue with rounds once it has paused at its bound", "Q-36", "leader/quorum-ahead-of-votes",
       Patch(COMMIT, "tell_within))\n        leader.mark_due(session)\n", "tell_within))\n")),
    _mutant("gathers-without-a-bound", "lets tokens wait for the next round, however long that takes", "Q-36", "leader/quorum-block-by-block",
       Patch(COMMIT, BATCHING_CHECK, "if session.finish is None and ballot.proposed and len(session.gathered) < 2:"), NO_TIMER),
    _mutant("gathers-the-first-tokens", "lets the first tokens of a view wait for the second round", "Q-36", "leader/quorum-block-by-block",
       Patch(COMMIT, BATCHING_CHECK, "if session.finish is None and session.rounds == 1:"), NO_TIMER),
    _mutant("gathers-the-end", "lets the end of the stream wait for another round", "Q-36", "leader/quorum-close-behind-the-end",
       Patch(COMMIT, BATCHING_CHECK, "if session.finish is not None:"), NO_TIMER),
    _mutant("gathered-when-enlisting", "catches a voter up with tokens that it has not proposed yet", "Q-36", "leader/quorum-enlists-between-rounds",
       Patch(COMMIT, Unchecked(within="from_voter", about="gathered")), LONG_BATCH_DELAY),
    _mutant("gathered-when-closing", "puts tokens that wait into the block that answers CLOSE", "Q-36", "leader/quorum-close-behind-blocks",
       Patch(LEADER, "            commit.propose_gathered(self, session, now)\n            session.finish", "            session.finish"), LONG_BATCH_DELAY),
    _mutant("end-with-the-block-before", "sends END when any block is committed while the last one is proposed", "Q-37", "leader/quorum-last-block",
       _before(COMMIT, "    if session.client is not None:\n        leader.out += [", "    if session.finish is not None:\n        committed = [*committed, *ballot.pending]\n")),
    _mutant("end-not-sent", "sends no END when the last block is committed", "Q-37", "leader/quorum-last-block", Patch(ENDING, Unchecked(within="ended"))),
    _mutant("end-without-commit", "dismisses its voters without a COMMIT of the last block", "Q-37", "leader/quorum-last-block",
       Patch(COMMIT, "if ended or member.node_id == ballot.own:", "if member.node_id == ballot.own:")),
    _mutant("end-commit-to-who-voted", "sends the COMMIT of the last block only to those that voted for it", "Q-37", "leader/quorum-last-block",
       Patch(COMMIT, "if member.sent < ballot.committed_height:", "if ended and member.voted < ballot.committed_height:")),
    _mutant("end-resigned-to-all", "tells those that voted for the end that it has resigned", "Q-37", "leader/quorum-last-block",
       _dismisses("DismissReason.RESIGNED if session.opened else reason")),
    _mutant("end-not-dismissed", "sends no DISMISS to a voter that has not voted for the end", "Q-37", "leader/quorum-last-block",
       _before(ENDING, "        said = DismissReason", "        if lacks_end and reason == DismissReason.SESSION_ENDED:\n            continue\n")),
    # ---------------------------------------------------------------- CLOSE, COMMIT
    _mutant("close-waits-for-verdict", "answers CLOSE only when the VERIFY in flight is answered", "Q-38", "leader/quorum-close-behind-blocks",
       Patch(LEADER, "        elif session.finish is None:\n", "        elif session.in_flight is not None:\n            session.lost = 'closed'\n        elif session.finish is None:\n"),
       _after(LEADER, "        outcome = take_verdict(session, seat, flight, verdict, cost, now)\n",
              "        if session.lost == 'closed':\n            self._commit(session, outcome, now)\n            return self._close(session, now)\n")),
    _mutant("close-as-length", "proposes another finish than CLOSED for CLOSE", "Q-38", "leader/quorum-close-behind-blocks", Patch(LEADER, "session.finish = Finish.CLOSED", "session.finish = Finish.LENGTH")),
    _mutant("close-drops-blocks", "does not deliver the blocks that waited for votes when CLOSE came", "Q-38", "leader/quorum-close-behind-blocks",
       _after(LEADER, "            session.finish = Finish.CLOSED\n", "            session.ballot.pending.clear()\n")),
    _mutant("close-behind-finish", "proposes a further block for a CLOSE after the end", "Q-38", "leader/quorum-close-behind-the-end",
       Patch(LEADER, "        elif session.finish is None:\n", "        else:\n")),
    _mutant("close-renames-finish", "sends CLOSED in END where CLOSE came after a proposed end", "Q-38", "leader/quorum-close-behind-the-end",
       Patch(LEADER, "        elif session.finish is None:\n", "        elif session.finish is not None:\n            session.finish = Finish.CLOSED\n        else:\n")),
    _mutant("early-close-by-vote", "has a CLOSE before OPENED voted on where a majority has promised", "Q-38", "leader/quorum-close-before-opened",
       Patch(LEADER, CLOSES, "if session.ballot is None or not session.may_commit:\n            ending.end")),
    _mutant("early-close-unheard", "ignores CLOSE before a majority has promised", "Q-38", "leader/quorum-close-before-opened",
       _before(LEADER, CLOSES, "if not session.may_commit:\n            return\n        ")),
    _mutant("early-close-resigns", "tells its voters that it resigned where CLOSE came before OPENED", "Q-38", "leader/quorum-close-before-opened",
       Patch(ENDING, "SESSION_ENDED)\n    assert session.client", "RESIGNED)\n    assert session.client")),
    _mutant("commit-only-with-a-block", "sends COMMIT only together with the next PREPARE", "Q-39", "leader/quorum-block-by-block", Patch(COMMIT, Unchecked(within="tell_all"))),
    _mutant("commit-to-who-voted", "sends COMMIT only to voters that voted for the block", "Q-39", "leader/quorum-block-by-block",
       Patch(COMMIT, "if member.sent < ballot.committed_height:", "if not ended and member.voted < ballot.committed_height:")),
    _mutant("commit-of-first-block", "names only the first of the blocks that are committed together", "Q-39", "leader/quorum-block-by-block",
       Patch(BALLOT, "self.committed, self.committed_height = proposal.position, proposal.height", "self.committed, self.committed_height = (committed or [proposal])[0].position, (committed or [proposal])[0].height")),
    _mutant("no-commit-for-late-voter", "does not tell a voter that enlists later what is committed", "Q-39", "leader/quorum-voter-returns", _before(COMMIT, AFTER_CATCH_UP, "    return\n")),
    _mutant("commit-before-catching-up", "tells a late voter what is committed before it has caught it up", "Q-39", "leader/quorum-voter-returns",
       _after(COMMIT, CAUGHT_UP, "    _tell(leader, session, ballot, member)\n")),
    _mutant("commit-any-digest", "accepts a COMMIT with a digest that its log does not hold", "Q-39", "voter/commit-unknown",
       Patch(LEDGER, COMMIT_CHECK, "if not held or not (commit.position == self.chain.position or self.chain.names(commit.position, commit.digest)):")),
    _mutant("commit-above-label", "accepts a COMMIT of a height above its label", "Q-39", "voter/commit-ahead", Patch(LEDGER, "(self.view, self.height) >= (commit.view, commit.height)", "self.view >= commit.view")),
    _mutant("commit-of-older-label", "accepts a COMMIT of a block that only an older view has labelled", "Q-39", "voter/commit-of-an-older-label",
       Patch(LEDGER, "(self.view, self.height) >= (commit.view, commit.height)", "self.height >= commit.height")),
    _mutant("commit-only-of-last-block", "refuses a COMMIT of a block before the last one", "Q-39", "voter/commit-unknown",
       Patch(LEDGER, "(self.view, self.height) >= (commit.view, commit.height)", "(self.view, self.height) == (commit.view, commit.height)")),
    _mutant("commit-lost-while-storing", "drops a COMMIT that comes while it stores the block", "Q-39", "voter/commit-behind-prepare",
       STORING, Patch(VOTER, "if seat.ledger.commit(message):", "if now + seat.tried > 0.5 and seat.ledger.commit(message):")),
    _mutant("commit-lost-with-dismiss", "drops a COMMIT when DISMISS comes while it stores the block", "Q-39", "voter/commit-behind-prepare",
       STORING, _before(VOTER, "        " + ENDED_WHILE_EMPTY, "        if now + seat.tried < 0.5:\n            seat.ledger.committed, seat.ledger.finished = len(seat.ledger.contract.prompt), False\n")),
    # ---------------------------------------------------------------- suspecting and resigning
    _mutant("calm-after-lost-link", "does not suspect the leader after the loss of the link", "Q-40", "voter/suspects",
       _skips_takeover_timer("key[0] == event.link]:\n                    self._leader_gone(key, now, effects)")),
    _mutant("calm-after-resigned", "does not suspect the leader after DISMISS with RESIGNED", "Q-40", "voter/suspects",
       _after(VOTER, DISMISSED, "\n            if message.reason == DismissReason.RESIGNED:\n                effects.clear()")),
    _mutant("calm-after-session-ended", "does not suspect the leader after SESSION_ENDED, though it knows no committed end", "Q-40", "voter/suspects",
       _after(VOTER, DISMISSED, "\n            if message.reason == DismissReason.SESSION_ENDED:\n                effects.clear()")),
    _mutant("calm-after-leaders-error", "does not suspect the leader after an ERROR of its leader", "Q-40", "voter/suspects",
       _skips_takeover_timer("session)))\n                self._leader_gone(key, now, effects)")),
    _mutant("calm-after-own-error", "does not suspect the leader after an ERROR of its own", "Q-40", "voter/suspects",
       _skips_takeover_timer("self._leader_gone((event.link, event.channel), now, effects)")),
    _mutant("calm-after-restart", "does not suspect the leader after its restart", "Q-40", "chaos/everybody-restarts",
       Patch(VOTER, "            self._suspect(seat, now, effects)\n        return effects\n", "        return effects\n")),
    _mutant("calm-with-uncommitted-end", "does not suspect the leader when its log has a finish that is not committed", "Q-40", "voter/suspects",
       Patch(VOTER, "        if ledger.finished:\n            return\n", "        if ledger.finish is not None:\n            return\n")),
    _mutant("calm-with-empty-log", "does not suspect the leader while its log is empty", "Q-40", "voter/suspects",
       Patch(VOTER, "        if ledger.finished:\n            return\n", "        if ledger.finished or ledger.empty:\n            return\n")),
    _mutant("calm-after-refused-enlist", "ends its suspicion for an ENLIST that it refuses", "Q-40", "voter/suspects",
       _before(VOTER, "        sender = self._peers.get(key[0])\n", '        effects.append(CancelTimer(("suspect", message.session)))\n')),
    _mutant("suspects-after-the-end", "suspects although the end is committed", "Q-40", "voter/suspects",
       Patch(VOTER, Unchecked(within="_suspect")), Patch(VOTER, "elif seat.leader is None and not seat.ledger.finished:", "elif seat.leader is None:")),
    _mutant("suspects-a-quiet-leader", "suspects a leader whose channel is open and quiet", "Q-40", "voter/suspects",
       IGNORE_LIVE_LEADER, _after(VOTER, "        seat.tries = seat.tried = 0\n", "        self._suspect(seat, now, effects)\n")),
    _mutant("suspects-for-replaced-channel", "suspects when a newer channel replaces that of its leader", "Q-40", "voter/suspects",
       IGNORE_LIVE_LEADER, _before(VOTER, "        effects.append(Persist(promised,", "        if any(isinstance(each, Refuse) for each in effects):\n            self._suspect(seat, now, effects)\n")),
    _mutant("suspects-on-after-enlist", "continues suspecting after an ENLIST that it took", "Q-40", "voter/suspects",
       IGNORE_LIVE_LEADER, Patch(VOTER, '        effects.append(CancelTimer(("suspect", message.session)))\n', "")),
    _mutant("keeps-unfounded-session", "keeps a session that was dismissed before its first block", "Q-40", "voter/never-founded", Patch(VOTER, Unchecked(within="_dismissed"))),
    _mutant("forgets-session-with-blocks", "forgets a session with blocks for SESSION_ENDED", "Q-40", "voter/suspects",
       Patch(VOTER, ENDED_WHILE_EMPTY, "if message.reason == DismissReason.SESSION_ENDED:")),
    _mutant("ended-to-who-voted-before", "sends SESSION_ENDED to a voter that voted for earlier blocks only", "Q-40", "leader/quorum-last-block",
       Patch(ENDING, "member.voted < ballot.height", "not member.voted")),
    _mutant("ended-for-lost-client", "sends SESSION_ENDED to its voters when its client is lost after OPENED", "Q-40", "leader/quorum-client-gone",
       Patch(ENDING, "if session.ballot is None or not session.opened:", "if True:"), _dismisses("reason")),
    _mutant("leads-without-own-voter", "does not resign when its own voter has refused it", "Q-43", "voter/takeover-unsupported",
       Patch(COMMIT, Unchecked(within="member_gone", about="own")), Patch(COMMIT, "weak = not ballot.adopted or ", "weak = ")),
    _mutant("leads-without-verifier", "does not resign when it has no verifier", "Q-43", "chaos/verifier-lost-under-quorum",
       Patch(LEADER, "                commit.resign(self, session, error, now)\n", "                pass\n")),
    _mutant("stale-enlist-unheard-founding", "continues creating a session after VIEW_STALE in answer to ENLIST", "Q-43", "leader/quorum-stale-at-once",
       _resigns_for("message.code == ErrorCode.VIEW_STALE and session.opened")),
    _mutant("stale-enlist-unheard-later", "continues taking over after VIEW_STALE in answer to ENLIST", "Q-43", "voter/takeover-stale",
       _resigns_for("message.code == ErrorCode.VIEW_STALE and (ballot.adopted or not ballot.view)")),
    _mutant("resigns-for-leader-alive", "resigns when one voter refuses ENLIST with LEADER_ALIVE", "Q-43", "leader/quorum-voter-refuses",
       _resigns_for("message.code in (ErrorCode.VIEW_STALE, ErrorCode.LEADER_ALIVE)")),
    _mutant("resigns-for-refused-block", "resigns when one voter refuses a PREPARE", "Q-43", "leader/quorum-voter-refuses",
       _resigns_for("message.code == ErrorCode.VIEW_STALE or ballot.proposed")),
    _mutant("resigns-for-lost-voter", "resigns when the link to one voter is lost", "Q-43", "leader/quorum-voter-dies",
       Patch(COMMIT, "    if own:  #", "    if own or key[0] not in leader.links:  #")),
    _mutant("resigns-for-wild-vote", "resigns when one voter votes for what was not proposed", "Q-43", "leader/quorum-wild-vote",
       _after(LEADER, "                commit.member_gone(self, session, key, now)\n", "                if error is not None and error.clause == 'Q-24':\n                    commit.resign(self, session, error, now)\n")),
    _mutant("resigns-for-silent-voter", "resigns when one voter is silent for too long", "Q-43", "leader/quorum-voter-given-up",
       _after(COMMIT, "            member_gone(leader, session, member.key, now)\n", "            return resign(leader, session, error, now)\n")),
    _mutant("resigns-without-dismiss", "resigns without DISMISS", "Q-43", "leader/quorum-resigns", _before(COMMIT, RESIGNS, "    session.ballot = None\n")),
    _mutant("resigns-as-ended", "sends SESSION_ENDED when it resigns after OPENED, before the first block", "Q-43", "leader/quorum-resigns",
       Patch(COMMIT, "begun = session.opened or", "begun = session.ballot.proposed or")),
    _mutant("resigns-takeover-as-ended", "sends SESSION_ENDED when it abandons a takeover", "Q-43", "voter/takeover-stale",
       Patch(COMMIT, "session.opened or session.view > 0", "session.opened and not session.view")),
    _mutant("resigns-unfounded", "sends RESIGNED in view 0 before OPENED", "Q-43", "leader/quorum-stale-at-once", Patch(COMMIT, "session.opened or session.view > 0", "True")),
    _mutant("resigns-without-error", "resigns without an ERROR to its client", "Q-43", "leader/quorum-resigns", Patch(COMMIT, Unchecked(within="resign"))),
    _mutant("stale-as-quorum-lost", "tells its client QUORUM_LOST where a higher view was promised", "Q-43", "leader/quorum-resigns",
       Patch(COMMIT, STALE, f"_no_quorum(session, message.text) if session.opened else {STALE}")),
    _mutant("stale-as-unavailable", "tells its client QUORUM_UNAVAILABLE where a higher view was promised before OPENED", "Q-43", "leader/quorum-stale-at-once",
       Patch(COMMIT, STALE, f"{STALE} if session.opened else _no_quorum(session, message.text)")),
    _mutant("lost-before-opened", "tells its client QUORUM_LOST before OPENED", "Q-43", "leader/quorum-not-founded", Patch(COMMIT, NO_QUORUM, "ErrorCode.QUORUM_LOST")),
    _mutant("unavailable-after-opened", "tells its client QUORUM_UNAVAILABLE after OPENED", "Q-43", "leader/quorum-lost", Patch(COMMIT, NO_QUORUM, "ErrorCode.QUORUM_UNAVAILABLE")),
    _mutant("resigns-without-release", "resigns without RELEASE", "Q-43", "leader/quorum-resigns",
       _before(COMMIT, RESIGNS, "    leader.seats.pop(session.verifier and session.verifier.key, None)\n    session.verifier = None\n")),
    _mutant("resigns-without-detach", "resigns without DETACH", "Q-43", "leader/quorum-resigns",
       _before(COMMIT, RESIGNS, "    for key in list(session.drafters):\n        ending.unseat_drafter(leader, session, key)\n")),
    _mutant("resigns-and-remembers", "keeps a session that it has resigned from, so that it never leads it again", "Q-43", "voter/takeover-after-resigning",
       _after(COMMIT, RESIGNS, "    leader.sessions[session.id] = session\n    session.ballot, session.finish = None, Finish.CLOSED\n")),
    # ---------------------------------------------------------------- model and profile
    _mutant("later-view-any-model", "takes over with a verifier of another model", "Q-45", "voter/takeover-same-model",
       Patch(SELECTION, "return session.model == offer.name if any_profile", "return True if any_profile")),
    _mutant("later-view-other-profile", "takes over with another profile where that of the view before is there", "Q-45", "voter/takeover-keeps-profile",
       Patch(SELECTION, "began is not None and not may_continue(session, offer)", "any_profile and same_target(began, answers)")),
    _mutant("enlist-model-of-contract", "names in ENLIST the model of the contract, which may be empty", "Q-45", "leader/quorum-enlist-target", _enlists("model", "session.answers.model", "session.contract.model")),
    _mutant("enlist-without-text", "omits the text of the profile from ENLIST", "Q-45", "leader/quorum-enlist-target", _enlists("profile_text", "session.answers.profile_text", '""')),
    _mutant("enlist-made-up-profile", "names a profile in ENLIST where the verifier claims none", "Q-45", "leader/quorum-enlist-target",
       _enlists("profile", "session.answers.profile", "session.answers.profile if any(session.answers.profile) else __import__('hashlib').sha256().digest()")),
    _mutant("enlist-profile-of-view-before", "names in ENLIST the profile of the view before, and continues with another", "Q-45", "voter/takeover-same-model",
       Patch(OPENING, "        else:\n            _worker_selection.bind_target(leader, session, link, answers)\n", "")),
    _mutant("founder-leaves-profile", "accepts an ASSIGNED before OPENED whose profile is not that of ENLIST", "Q-45", "leader/quorum-assigned-otherwise",
       Patch(SELECTION, "if began is not None and not _is_same_target(", "if session.opened and not _is_same_target(")),
    _mutant("later-view-leaves-profile", "continues with another profile than its ENLIST named when that verifier is lost", "Q-45", "voter/takeover-keeps-profile",
       _before(COMMIT, "    if session.verifier is None:\n        workers.assign(leader, session, now)\n",
               "    if session.view:\n        session.answers = workers.choose_verifier(leader, session, any_profile=True)[1]\n")),
    _mutant("opened-without-text", "omits the text of the profile from a leader's OPENED under `quorum`", "Q-45", "leader/quorum-enlist-target",
       Patch(WORKERS, "profile_text=answers.profile_text,", 'profile_text="" if group else answers.profile_text,')),
    _mutant("opened-first-profile", "names in OPENED the profile of the first view", "Q-45", "voter/resume-across-views",
       Patch(LEDGER, "record.model, record.profile, record.profile_text", "record.model, self.profile if self.model else record.profile, record.profile_text")),
    _mutant("opened-contract-model", "names in OPENED the model of the contract, not that of the view", "Q-45", "voter/takeover-same-model", Patch(READERS, "model=ledger.model,", "model=ledger.contract.model,")),
    _mutant("opened-no-profile-after-restart", "names no profile in OPENED after a restart", "Q-45", "chaos/voter-alone-restarts",
       _after(VOTER, "                    seat.ledger.replay_promise(record)\n", "                    seat.ledger.profile = bytes(32)\n")),
    _mutant("enlist-own-drafter-limit", "carries its own limit of drafters on, not the client's", "Q-45", "leader/quorum-enlist-allowances", _enlists("max_drafters", "session.allowed[0]", "session.max_drafters")),
    _mutant("enlist-without-followers", "does not propagate `followers` of OPEN", "Q-45", "leader/quorum-enlist-allowances", _enlists("followers", "session.allowed[1] or None", "None")),
    _mutant("later-enlist-without-drafters", "does not propagate `max_drafters` in a later view", "Q-45", "voter/takeover-carries-on",
       Patch(OPENING, "session.allowed = event.max_drafters,", "session.allowed = 0,")),
    _mutant("later-enlist-without-followers", "does not propagate `followers` in a later view", "Q-45", "voter/takeover-carries-on",
       Patch(OPENING, "event.max_drafters, event.followers\n", "event.max_drafters, 0\n")),
    _mutant("later-view-more-drafters", "attaches more drafters in a later view than the client allowed", "Q-45", "voter/takeover-one-drafter",
       Patch(OPENING, "chain, event.max_drafters)", "chain, 8)")),
    _mutant("later-view-more-followers", "has more followers in a later view than the client allowed", "Q-45", "voter/takeover-without-followers",
       Patch(OPENING, "min(event.followers, leader.config.max_followers)", "leader.config.max_followers")),
    # ---------------------------------------------------------------- RESUME
    _mutant("resumes-with-short-digest", "names only the first half of the digest in RESUME", "Q-50", "client/resume-after-lost-link",
       Patch(CLIENT, RESUMES, RESUMES.replace("self.chain.digest", "self.chain.digest[:16] + bytes(16)"))),
    _mutant("resumes-twice-alike", "names in its second RESUME the prefix of the first", "Q-50", "client/resume-twice",
       Patch(CLIENT, RESUMES, f"{RESUMES}\n        message = globals().setdefault(self.session.hex(), message)")),
    _mutant("resumed-at-the-prompt", "names the end of the prompt in the OPENED that answers RESUME", "Q-50", "voter/resume",
       Patch(READERS, "            position=reader.position,\n", "            position=len(ledger.contract.prompt),\n")),
    _mutant("resumed-without-group", "answers RESUME without group and view", "Q-50", "voter/resume", Patch(READERS, "            group=join_group(ledger.group),\n            view=ledger.promised,\n", "")),
    _mutant("resumed-with-view-of-log", "names in OPENED the view of its last block, not the promised one", "Q-50", "voter/resume-across-views", Patch(READERS, "view=ledger.promised", "view=ledger.view")),
    _mutant("serves-once", "serves what is committed when RESUME comes, and nothing later", "Q-50", "voter/resume", Patch(VOTER, "effects += self.readers.advance(seat.ledger)", "pass")),
    _mutant("serves-one-reader", "serves later blocks to one reader of a session only", "Q-50", "voter/resume",
       Patch(READERS, "if reader.session == ledger.session]:", "if reader.session == ledger.session][:1]:")),
    _mutant("serves-one-block", "serves no more than one BLOCK holds", "Q-50", "voter/resume-long", Patch(READERS, "range(0, len(fresh), BLOCK_TOKENS)", "range(0, len(fresh), BLOCK_TOKENS)[:1]")),
    _mutant("serves-end-with-tokens-only", "sends no END for a last block without tokens", "Q-50", "voter/resume-end-alone",
       Patch(READERS, "if ledger.finished:", "if ledger.finished and (effects or fresh):")),
    _mutant("serves-no-end-at-the-end", "sends no END to a client that resumes with the whole stream", "Q-50", "voter/resume-after-end",
       Patch(READERS, "if ledger.finished:", "if ledger.finished and (fresh or not effects):")),
    _mutant("serves-one-view", "sends its readers away in each later view, also of the same target", "Q-50", "voter/resume-across-views", _drops_readers_if("True")),
    _mutant("unknown-as-prefix-unknown", "refuses a session that it does not know with PREFIX_UNKNOWN", "Q-50", "voter/resume-unknown",
       Patch(VOTER, 'raise self._unknown(message.session, "Q-50")', 'raise PeerError(ErrorCode.PREFIX_UNKNOWN, "Q-50", "not known")')),
    _mutant("unknown-waited-for", "lets a client wait for a session that it does not know", "Q-50", "voter/resume-unknown", Patch(VOTER, 'raise self._unknown(message.session, "Q-50")', "return")),
    _mutant("resumed-too-early-taken", "accepts an OPENED before the position that RESUME named", "Q-50", "client/resume-answered-elsewhere",
       Patch(CLIENT, "if message.position != self.chain.position:", "if message.position != self.chain.position and not (self.group and message.position < self.chain.position):")),
    _mutant("resumed-too-late-taken", "accepts an OPENED after the position that RESUME named", "Q-50", "client/resume-answered-ahead",
       Patch(CLIENT, "if message.position != self.chain.position:", "if message.position != self.chain.position and not (self.group and message.position > self.chain.position):")),
    _mutant("answers-from-uncommitted", "answers a RESUME whose prefix it holds and does not know to be committed", "Q-51", "voter/resume-behind",
       _waits_if("ledger.chain.position < reader.position"), Patch(READERS, "[: ledger.committed - reader.position]", "[: max(ledger.committed - reader.position, 0)]")),
    _mutant("refuses-beyond-its-log", "refuses a client that holds more than its log", "Q-51", "voter/resume-far-ahead", _waits_if("ledger.committed < reader.position <= ledger.chain.position")),
    _mutant("refuses-by-uncommitted", "refuses a client because of tokens that are not committed", "Q-51", "voter/resume-far-ahead",
       _waits_if("ledger.committed < reader.position and (reader.position > ledger.chain.position or ledger.chain.names(reader.position, reader.digest))")),
    _mutant("waits-for-one-more", "lets a client wait that holds just what is committed", "Q-51", "voter/resume", _waits_if("ledger.committed <= reader.position")),
    _mutant("waits-for-ever", "never answers a client that had to wait", "Q-51", "voter/resume-behind",
       Patch(READERS, "if reader.session == ledger.session]:", "if reader.session == ledger.session and reader.digest is None]:")),
    _mutant("waiting-sent-away", "sends a waiting client away when the profile changes", "Q-51", "voter/resume-behind-other-profile", Patch(VOTER, "waiting=False", "waiting=True")),
    _mutant("serves-uncommitted-end", "sends END for a finish that is not committed", "Q-51", "voter/resume-end-alone",
       Patch(READERS, "if ledger.finished:", "if ledger.finish is not None and reader.position == ledger.chain.position:")),
    _mutant("serves-log-after-restart", "treats its whole log as committed after a restart", "Q-51", "chaos/voter-alone-restarts",
       _after(VOTER, "                    seat.ledger.replay_accepted(record)\n", "                    seat.ledger.committed = seat.ledger.chain.position\n")),
    _mutant("any-digest-at-prompt", "serves from the end of the prompt with any digest", "Q-52", "voter/resume-any-digest", _skips_digest_check("reader.position == len(ledger.contract.prompt)")),
    _mutant("any-digest-at-commit", "serves from the end of what is committed with any digest", "Q-52", "voter/resume-any-digest", _skips_digest_check("reader.position == ledger.committed")),
    _mutant("any-digest-after-end", "serves a finished stream with any digest", "Q-52", "voter/resume-any-digest", _skips_digest_check("ledger.finished")),
    _mutant("any-digest-after-waiting", "does not compare the digest of a client that had to wait", "Q-52", "voter/resume-any-digest",
       _before(READERS, "                return []  #", "                reader.digest = b'w' * 32\n"), _skips_digest_check("reader.digest == b'w' * 32")),
    _mutant("half-digest-suffices", "compares only the first half of the digest of RESUME", "Q-52", "voter/resume-any-digest", _skips_digest_check("ledger.chain.digest_at(reader.position)[:16] == reader.digest[:16]")),
    _mutant("serves-from-zero", "serves from position 0, prompt and all", "Q-52", "voter/resume-any-digest",
       Patch(READERS, "if message.position < len(", "if 0 < message.position < len(")),
    _mutant("refuses-end-of-prompt", "treats the end of the prompt as a position within it", "Q-52", "voter/resume-any-digest",
       Patch(READERS, "if message.position < len(", "if message.position <= len(")),
    _mutant("fails-for-goodbye", "abandons a stream when its leader sends GOODBYE", "Q-53", "client/resume-after-goodbye", _fails_for("failed.code is None and 'the peer left' in failed.text")),
    _mutant("fails-for-resignation", "abandons a stream on QUORUM_LOST", "Q-53", "client/resume-after-quorum-lost", _fails_for("failed.code == ErrorCode.QUORUM_LOST")),
    _mutant("fails-for-unknown-error", "abandons a stream on an ERROR that it does not know", "Q-53", "client/resume-after-unknown-error", _fails_for("(failed.code or 0) > 0x1000")),
    _mutant("fails-for-connection-error", "abandons a stream on an ERROR that ends the link", "Q-53", "client/resume-after-connection-error", _fails_for("failed.cause in (DownCause.PROTOCOL_ERROR, DownCause.TIMED_OUT)")),
    _mutant("fails-for-any-prefix-unknown", "abandons a stream on a PREFIX_UNKNOWN that answers no RESUME", "Q-53", "client/resume-after-prefix-unknown", _fails_for("failed.code == ErrorCode.PREFIX_UNKNOWN")),
    _mutant("fails-for-refused-block", "abandons a stream on a BLOCK that it had to refuse", "Q-53", "client/resume-after-gap", _fails_for("failed.clause == 'S-8'")),
    _mutant("fails-for-false-end", "abandons a stream on an END that it had to refuse", "Q-53", "client/resume-after-end-of-another-digest", _fails_for("failed.clause == 'S-10'")),
    _mutant("fails-for-refused-resume", "abandons a stream when one voter refuses RESUME", "Q-53", "client/resume-refused", _fails_for("self.state is ClientState.RESUMING")),
    _mutant("fails-before-first-block", "abandons a stream that is interrupted before its first block", "Q-53", "client/resume-after-opened", _fails_for("not self.tokens")),
    _mutant("fails-for-stale-voter", "abandons a stream when a voter ends it with VIEW_STALE", "Q-53", "client/resume-other-profile", _fails_for("failed.code == ErrorCode.VIEW_STALE")),
    _mutant("opens-anew", "opens an interrupted session again under its id, beside resuming it", "Q-53", "client/resume-after-quorum-lost",
       _before(CLIENT, "            return self._interrupted(failed.text, failed.cause)\n",
               "            if failed.code is not None:\n                again = Open(session=self.session, contract=self.contract, max_drafters=0, origins=0)\n"
               "                return [Send(self.at[0], self.at[1] + 2, again), *self._interrupted(failed.text)]\n")),
    _mutant("serves-origins", "serves blocks with `origins`", "Q-54", "voter/resume", Patch(READERS, "tokens=part)", "tokens=part, origins=bytes(len(part)))")),
    _mutant("serves-drafters", "serves blocks with `drafters`", "Q-54", "voter/resume",
       Patch(READERS, "tokens=part)", "tokens=part, drafters=(DrafterEntry(number=1, node_id=bytes(32), model='any'),))"), Patch(READERS, "import Block, ", "import Block, DrafterEntry, ")),
    _mutant("serves-stats", "ends a resumed stream with `stats`", "Q-54", "voter/resume",
       Patch(READERS, "End(finish=ledger.finish,", "End(stats=Stats(rounds=0, drafted=0, verified=0, accepted=0, waste=()), finish=ledger.finish,"), Patch(READERS, "Opened, Resume\n", "Opened, Resume, Stats\n")),
    _mutant("close-ends-the-session", "ends the stream for all when one reader closes", "Q-54", "voter/resume-close",
       _before(READERS, ENDS_READER, "        ledger.finish, ledger.finished = int(Finish.CLOSED), True\n")),
    _mutant("close-ends-all-readers", "stops serving all readers of a link when one closes", "Q-54", "voter/resume-close-one", _before(READERS, ENDS_READER, "        self.link_down(key[0])\n")),
    _mutant("close-at-end-of-log", "answers CLOSE with the end of its log, not of what it sent", "Q-54", "voter/resume-close",
       _before(READERS, ENDS_READER, "        reader.position = reader.position if reader.digest else ledger.chain.position\n")),
    _mutant("close-waiting-at-commit", "answers CLOSE before OPENED with what is committed, not with what RESUME named", "Q-54", "voter/resume-close",
       _before(READERS, ENDS_READER, "        reader.position, reader.digest = min(reader.position, ledger.committed), None\n")),
    _mutant("close-waiting-unanswered", "does not answer CLOSE before OPENED", "Q-54", "voter/resume-close", _before(READERS, ENDS_READER, "        if reader.digest:\n            return []\n")),
    _mutant("mixes-models", "serves the rest of a stream from another model than it said", "Q-54", "voter/resume-across-views", _drops_readers_if("message.profile != ledger.profile")),
    _mutant("mixes-with-no-profile", "treats a view that claims no profile as having the same profile", "Q-54", "voter/resume-across-views",
       _drops_readers_if("message.model != ledger.model or message.profile not in (ledger.profile, bytes(32))")),
    _mutant("mixes-after-no-profile", "treats any profile as the same where OPENED claimed none", "Q-54", "voter/resume-across-views",
       _drops_readers_if("message.model != ledger.model or ledger.profile not in (message.profile, bytes(32))")),
    _mutant("other-profile-other-code", "ends a reader's channel with the wrong error code when the profile changes", "Q-54", "voter/resume-other-profile",
       Patch(READERS, "PeerError(ErrorCode.VIEW_STALE,", "PeerError(ErrorCode.PROFILE_MISMATCH,")),
    _mutant("resumed-with-first-profile", "refuses the other profile that OPENED names after VIEW_STALE", "Q-54", "client/resume-other-profile",
       _before(CLIENT, "        if (opened.group is None) !=", "        profile = globals().setdefault(self.session.hex(), opened.profile)\n")),
)  # fmt: skip
