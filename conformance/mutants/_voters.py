"""Mutants (nodes with one injected bug) for voters, which replicate each session's token log.

As in Paxos, a leader first asks the voters to promise its view number (ENLIST), and then sends blocks of tokens
(PREPARE) for them to store and acknowledge (VOTE).

An entry lists name, bug, violated clause, the case that must detect it, and source patches.
`voter` entries test one node, `chaos` entries a cluster.
"""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants._one_killer import before, chaos, leader_of_group, vector, voter
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

VOTER = "dsdproto.roles.voter"
LEDGER = "dsdproto.commit.ledger"
BALLOT = "dsdproto.commit.ballot"
COMMIT = "dsdproto.roles.leader.commit"
CONNECTION = "dsdproto.connection"
IMPORT_REPLACE = Patch(VOTER, "import dataclass, field", "import dataclass, field, replace")
LOW_SESSION_LIMIT = Patch(VOTER, "max_sessions: int = 1024", "max_sessions: int = 16")
"""A legal change that lowers the voter's session limit, so that one leader can reach it."""


def _patch_enlist_comparison(contract: str, group: str) -> Patch:
    """Compare these expressions, instead of the message's fields, with the stored request and list of voters."""
    return Patch(VOTER, "(message.contract, group) != (", f"({contract}, {group}) != (")


def _restrict_leader_alive(condition: str) -> Patch:
    """Add a condition for refusing a higher view while the current leader is connected (LEADER_ALIVE)."""
    return Patch(
        VOTER,
        "> ledger.promised and seat.leader is not None:",
        f"> ledger.promised and seat.leader is not None {condition}:",
    )


def _repair_prepare(when: str, fields: str) -> Patch:
    """Accept a slightly wrong PREPARE by replacing these fields if ``when`` holds."""
    return before(
        LEDGER,
        "        end = prepare.position +",
        f'        if {when}:\n            prepare = __import__("dataclasses").replace(prepare, {fields})\n',
    )


def _on_duplicate(statement: str) -> Patch:
    """Run a statement when the ledger receives a duplicate PREPARE."""
    return before(LEDGER, "            return self._repeated(prepare, end)\n", f"            {statement}\n")


def _alter_stored_record(kind: str, fields: str) -> Patch:
    """Replace these fields when a record of this kind is written to disk."""
    changed = f'        if type(record).__name__ == "{kind}":\n            record = __import__("dataclasses").replace(record, {fields})\n'
    return before("reference_nodes.votes.journal_sqlite", "        session, kind, body = record.session,", changed)


MUTANTS: tuple[Mutant, ...] = (
    # promises survive a restart
    chaos("voter-first-promise-unstored", "does not store the promise that begins a ledger", "Q-10", "chaos/ledgers-survive",
        Patch(VOTER, "effects.append(Persist(promised, (Send(*key, ledger.report(message.committed)),)))", "effects.append(Persist(replace(promised, view=0) if ledger.empty else promised, (Send(*key, ledger.report(message.committed)),)))"),
        IMPORT_REPLACE),
    chaos("voter-later-promise-unstored", "stores a later promise only with the next block", "Q-10", "chaos/promises-survive",
        Patch(VOTER, "effects.append(Persist(promised, (Send(*key, ledger.report(message.committed)),)))", "effects.append(Persist(promised if ledger.empty else replace(promised, view=ledger.view), (Send(*key, ledger.report(message.committed)),)))"),
        IMPORT_REPLACE),
    chaos("voter-empty-ledger-unstored", "loses a ledger without blocks when it is killed", "Q-10", "chaos/ledgers-survive",
        before(VOTER, "        for session, seat in self.seats.items():\n", "        self.seats = {session: seat for session, seat in self.seats.items() if not seat.ledger.empty}\n")),
    #
    voter("voter-promise-counts-later", "accepts an older view while the channel of the promised one has had no block", "Q-10", "voter/older-views",
        before(VOTER, "        if message.view < ledger.promised or (own", "        if seat.leader is not None and ledger.view <= message.view < ledger.promised:\n            return\n")),
    # only a view's designated leader may request it
    voter("voter-any-founder", "lets anybody begin a ledger", "Q-11", "voter/enlist-by-others",
        Patch(VOTER, "if sender != group[leader_of(message.view, len(group))]:", "if message.session in self.seats and sender != group[leader_of(message.view, len(group))]:")),
    voter("voter-any-later-leader", "lets any member ask for a later view", "Q-11", "voter/enlist-by-others",
        Patch(VOTER, "if sender != group[leader_of(message.view, len(group))]:", "if sender not in (group if message.view else group[:1]):")),
    voter("voter-strangers-lead", "lets a node outside the group ask for a view", "Q-11", "voter/enlist-by-others",
        Patch(VOTER, "if sender != group[leader_of(message.view, len(group))]:", "if sender in group and sender != group[leader_of(message.view, len(group))]:")),
    voter("voter-views-of-three", "lets views go round three members, however large the group", "Q-11", "voter/enlist-in-five",
        Patch(VOTER, "if sender != group[leader_of(message.view, len(group))]:", "if sender != group[message.view % min(3, len(group))]:")),
    # a session's request and list of voters never change
    voter("voter-any-prompt", "does not compare the tokens of the prompt", "Q-12", "voter/enlist-other-terms",
        _patch_enlist_comparison("replace(message.contract, prompt=ledger.contract.prompt)", "group"),
        IMPORT_REPLACE),
    voter("voter-any-sampling", "does not compare `sampling`", "Q-12", "voter/enlist-other-terms",
        _patch_enlist_comparison("replace(message.contract, sampling=ledger.contract.sampling)", "group"),
        IMPORT_REPLACE),
    voter("voter-any-contract-profile", "does not compare the contract's optional `profile`", "Q-12", "voter/enlist-other-terms",
        _patch_enlist_comparison("replace(message.contract, profile=ledger.contract.profile)", "group"),
        IMPORT_REPLACE),
    voter("voter-group-in-any-order", "accepts the same members in another order", "Q-12", "voter/enlist-other-terms",
        _patch_enlist_comparison("message.contract", "ledger.group if set(group) == set(ledger.group) else group")),
    voter("voter-group-that-grows", "accepts a group with further members", "Q-12", "voter/enlist-other-terms",
        _patch_enlist_comparison("message.contract", "group[: len(ledger.group)]")),
    voter("voter-terms-of-later-views", "does not compare contract and group for a higher view", "Q-12", "voter/enlist-other-terms",
        Patch(VOTER, "(message.contract, group) != (ledger.contract, ledger.group)", "message.view <= ledger.promised and (message.contract, group) != (ledger.contract, ledger.group)")),
    # stale views are rejected
    voter("voter-one-view-back", "accepts the view just below the promised one", "Q-13", "voter/older-views",
        Patch(VOTER, "        if message.view < ledger.promised or (own", "        if message.view + 1 < ledger.promised or (own")),
    voter("voter-stale-by-its-log", "checks a view against the label of its log, not against its promise", "Q-13", "voter/higher-view",
        Patch(VOTER, "        if message.view < ledger.promised or (own", "        if message.view < ledger.view or (own")),
    voter("voter-alive-before-stale", "sends LEADER_ALIVE to a lower view while it has a leader", "Q-13", "voter/older-views",
        Patch(VOTER, "        if message.view < ledger.promised or (own", "        if (message.view < ledger.promised and seat.leader is None) or (own"),
        Patch(VOTER, "if message.view > ledger.promised and seat.leader is not None:", "if message.view != ledger.promised and seat.leader is not None:")),
    #
    voter("voter-no-return-after-a-lost-link", "refuses the leader of the promised view after its link was lost", "Q-13", "voter/promise-again",
        Patch(VOTER, "(own and message.view ==", "((own or seat.leader is None) and message.view ==")),
    voter("voter-no-return-beside-a-channel", "refuses the leader of the promised view while its older channel is open", "Q-13", "voter/one-channel",
        Patch(VOTER, "(own and message.view ==", "((own or seat.leader is not None) and message.view ==")),
    voter("voter-no-return-in-later-views", "refuses the leader of the promised view in a view above 0", "Q-13", "voter/older-views",
        Patch(VOTER, "(own and message.view ==", "((own or message.view > 0) and message.view ==")),
    # no view change while the current leader is connected
    voter("voter-deposes-before-blocks", "promises a higher view while its leader has sent no block", "Q-14", "voter/leader-alive-always",
        _restrict_leader_alive("and not ledger.empty")),
    voter("voter-deposes-later-leaders", "guards the leader of view 0 alone", "Q-14", "voter/leader-alive-always",
        _restrict_leader_alive("and not ledger.promised")),
    voter("voter-leader-deposes-itself", "promises a higher view to the leader whose channel is open", "Q-14", "voter/leader-alive-always",
        _restrict_leader_alive("and (message.view - ledger.promised) % len(group)")),
    voter("voter-promises-what-it-refuses", "has promised a view that it refused with LEADER_ALIVE", "Q-14", "voter/leader-alive",
        before(VOTER, "            raise PeerError(ErrorCode.LEADER_ALIVE", "            ledger.promised = message.view\n")),
    voter("voter-alive-after-dismiss", "sends LEADER_ALIVE after DISMISS", "Q-14", "voter/resigned",
        Patch(VOTER, "        else:\n            self._leader_gone(key, now, effects)\n", "")),
    voter("voter-alive-after-error", "sends LEADER_ALIVE after its leader's ERROR", "Q-14", "voter/leader-gone-by-error",
        Patch(VOTER, "session)))\n                self._leader_gone(key, now, effects)\n", "session)))\n")),
    voter("voter-alive-after-refusal", "sends LEADER_ALIVE after it has refused its leader", "Q-14", "voter/leader-gone-by-error",
        Patch(VOTER, "                    self._leader_gone((event.link, event.channel), now, effects)\n", "")),
    voter("voter-alive-after-link", "sends LEADER_ALIVE after its leader's link was lost", "Q-14", "voter/higher-view",
        Patch(VOTER, "if key[0] == event.link]:", "if False]:")),
    voter("voter-old-link-ends-leader", "treats the end of an older link as that of its leader's newer channel", "Q-14", "voter/one-channel-always",
        Patch(VOTER, "(clause Q-14)\n            self._by_leader.pop(seat.leader, None)\n", "(clause Q-14)\n")),
    #
    vector("own-view-never-first", "refuses its own leader's ENLIST that begins the ledger", "Q-15", "voter/its-own-leader-begins-a-ledger",
        before(VOTER, "        if message.session in self.forgotten:\n", '        if seat is None and sender == self.node_id:\n            raise PeerError(ErrorCode.VIEW_STALE, "Q-15", "its own")\n')),
    #
    voter("voter-two-channels-on-a-link", "leaves an older channel on the same link open", "Q-16", "voter/one-channel-always",
        Patch(VOTER, '            effects.append(Refuse(*seat.leader, PeerError(ErrorCode.SESSION_EXISTS, "Q-16", text)))\n', '            if seat.leader[0] != key[0]:\n                effects.append(Refuse(*seat.leader, PeerError(ErrorCode.SESSION_EXISTS, "Q-16", text)))\n')),
    voter("voter-two-channels-later", "leaves an older channel of a view above 0 open", "Q-16", "voter/one-channel-always",
        Patch(VOTER, '            effects.append(Refuse(*seat.leader, PeerError(ErrorCode.SESSION_EXISTS, "Q-16", text)))\n', '            if not message.view:\n                effects.append(Refuse(*seat.leader, PeerError(ErrorCode.SESSION_EXISTS, "Q-16", text)))\n')),
    voter("voter-older-channel-is-stale", "ends the older channel with VIEW_STALE", "Q-16", "voter/one-channel",
        Patch(VOTER, "ErrorCode.SESSION_EXISTS", "ErrorCode.VIEW_STALE")),
    # the log state that a voter reports to a leader
    voter("voter-reports-promised-view", "reports the promised view for that of its log", "Q-17", "voter/report-from-anywhere",
        Patch(LEDGER, "            view=self.view,\n", "            view=self.promised,\n")),
    voter("voter-reports-no-finish", "reports no `finish` that is not committed", "Q-17", "voter/finish-in-log",
        Patch(LEDGER, "finish=self.finish,", "finish=self.finish if self.finished else None,")),
    voter("voter-reports-leaders-commit", "reports `committed` of ENLIST for its own", "Q-17", "voter/report-from-anywhere",
        Patch(LEDGER, "            committed=self.committed,\n            position=self.chain", "            committed=min(committed, self.chain.position),\n            position=self.chain")),
    voter("voter-reports-without-newest", "omits a block that came with the ENLIST and is not stored yet", "Q-17", "voter/report-while-storing",
        before(VOTER, "        accepted = seat.ledger.accept(message)\n", "        self.forgotten[b'report'] = now, seat.ledger.report(len(seat.ledger.contract.prompt))\n"),
        Patch(VOTER, "ledger.report(message.committed)", "old if now < at + 0.1 else ledger.report(message.committed)"),
        before(VOTER, "        promised = ledger.promise(message)\n", "        at, old = self.forgotten.get(b'report', (-1, None))\n")),
    #
    voter("voter-reports-from-own-commit", "begins `tokens` at what it knows to be committed itself", "Q-17", "voter/report-from-anywhere",
        Patch(LEDGER, "tokens=self.chain.tokens_from(committed) if committed < self.chain.position else (),", "tokens=self.chain.tokens_from(self.committed),")),
    voter("voter-reports-from-the-lower", "begins `tokens` at its own `committed` where that is lower", "Q-17", "voter/report-from-anywhere",
        Patch(LEDGER, "tokens=self.chain.tokens_from(committed) if committed < self.chain.position else (),", "tokens=self.chain.tokens_from(min(committed, self.committed)),")),
    voter("voter-refuses-who-knows-more", "refuses an ENLIST whose `committed` lies beyond its log", "Q-17", "voter/report-from-anywhere",
        before(VOTER, "        if message.view < ledger.promised or (own", '        if message.committed > ledger.chain.position:\n            raise mismatch("Q-17", "beyond the log")\n')),
    #
    voter("voter-prompt-less-one", "accepts a `committed` one below the length of the prompt", "Q-17", "voter/report-from-anywhere",
        Patch(VOTER, "if message.committed < len(message.contract.prompt):", "if message.committed + 1 < len(message.contract.prompt):")),
    voter("voter-new-session-in-prompt", "does not check `committed` where the session is new", "Q-17", "voter/report-from-anywhere",
        Patch(VOTER, "if message.committed < len(message.contract.prompt):", "if message.session in self.seats and message.committed < len(message.contract.prompt):")),
    #
    voter("voter-sends-long-report", "sends an ENLISTED beyond the leader's `max_payload`", "Q-17", "voter/report-too-long",
        Patch(CONNECTION, "if len(payload) > self.peer.limits.max_payload:", "if False:")),
    voter("voter-measures-tokens-only", "checks the tokens alone against `max_payload`", "Q-17", "voter/report-just-fits",
        Patch(CONNECTION, "if len(payload) > self.peer.limits.max_payload:", 'if 3 * len(getattr(message, "tokens", ())) > self.peer.limits.max_payload:')),
    voter("voter-measures-whole-log", "checks its whole log against `max_payload`", "Q-17", "voter/report-just-fits",
        Patch(CONNECTION, "if len(payload) > self.peer.limits.max_payload:", 'if max(len(payload), 3 * getattr(message, "position", 0)) > self.peer.limits.max_payload:')),
    #
    chaos("voter-stores-a-block-late", "votes at once, and stores a block when the next one comes", "Q-20", "chaos/ledgers-survive",
        Patch(VOTER, "        effects.append(Persist(accepted or seat.ledger.promise_again(), (vote,)))\n", "        waited, WAITING[key] = WAITING.get(key), accepted\n        effects.append(Persist(waited or seat.ledger.promise_again(), (vote,)))\n"),
        before(VOTER, "@dataclass(frozen=True, slots=True)\nclass VoterConfig", "WAITING = {}\n")),
    #
    voter("leader-catches-up-in-view-zero", "a later leader names view 0 in its first PREPARE to other nodes", "Q-21", "voter/takeover",
        Patch(BALLOT, "        return Prepare(\n            view=self.view,", "        return Prepare(\n            view=self.view if member.node_id == self.own else 0,")),
    voter("leader-commits-in-view-zero", "a later leader names view 0 in COMMIT to other nodes", "Q-21", "voter/takeover",
        before(COMMIT, "    member.untold = False\n", '    if commit is not None and member.node_id != ballot.own:\n        commit = __import__("dataclasses").replace(commit, view=0)\n')),
    #
    voter("voter-prepare-of-older-view", "accepts a PREPARE of an older view", "Q-21", "voter/blocks-of-older-views",
        Patch(LEDGER, "if prepare.view != self.promised:", "if prepare.view > self.promised:")),
    voter("voter-prepare-of-later-view", "accepts a PREPARE of a later view", "Q-21", "voter/prepare-other-view",
        Patch(LEDGER, "if prepare.view != self.promised:", "if prepare.view < self.promised:")),
    voter("voter-commit-of-older-view", "accepts a COMMIT of an older view", "Q-21", "voter/blocks-of-older-views",
        Patch(LEDGER, "if commit.view != self.promised:", "if commit.view > self.promised:")),
    voter("voter-commit-of-later-view", "accepts a COMMIT of a later view", "Q-21", "voter/commit-other-view",
        Patch(LEDGER, "if commit.view != self.promised:", "if commit.view < self.promised:"),
        Patch(LEDGER, "held = (self.view, self.height) >= (commit.view, commit.height)", "held = self.height >= commit.height")),
    # a block must extend a known prefix and preserve committed tokens
    voter("voter-base-by-short-digest", "compares 16 bytes of the base", "Q-22", "voter/bases-nearly-right",
        _repair_prepare("prepare.base[:16] == self.chain.digest_at(min(prepare.position, self.chain.position))[:16]", "base=self.chain.digest_at(prepare.position)")),
    voter("voter-base-by-digest-alone", "finds the base by its digest, whatever position is named", "Q-22", "voter/bases-nearly-right",
        _repair_prepare("prepare.base in self.chain._digests", "position=self.chain._digests.index(prepare.base)")),
    voter("voter-base-one-into-prompt", "accepts a base one token before the end of the prompt", "Q-22", "voter/bases-nearly-right",
        Patch(LEDGER, "if prepare.position < len(", "if prepare.position + 1 < len(")),
    voter("voter-removes-last-committed", "lets a block remove the last committed token", "Q-22", "voter/committed-in-later-views",
        Patch(LEDGER, "same = end >= self.committed and (", "same = end + 1 >= self.committed and (")),
    voter("voter-changes-last-committed", "lets a block change the last committed token", "Q-22", "voter/committed-in-later-views",
        Patch(LEDGER, "overlap = min(end, self.committed)", "overlap = min(end, self.committed - 1)")),
    voter("voter-committed-of-one-view", "guards what is committed against the leader of that view alone", "Q-22", "voter/committed-in-later-views",
        Patch(LEDGER, "        if not same:\n", "        if not same and self.view == self.promised:\n")),
    voter("voter-cuts-before-it-checks", "has truncated its log when it refuses a block", "Q-22", "voter/committed-in-later-views",
        before(LEDGER, "        self._check_committed(prepare, end)\n", "        self.chain.truncate(max(prepare.position, self.committed))\n")),
    #
    leader_of_group("leader-gives-up-on-mismatch", "does not enlist a voter again that refused a block", "Q-22", "leader/quorum-voter-mismatch",
        Patch(COMMIT, '            member_gone(leader, session, key, now, f"refused: {message.text}")\n', '            member_gone(leader, session, key, now, f"refused: {message.text}")\n            member.key = (0, 0) if message.code == ErrorCode.LEDGER_MISMATCH else None\n')),
    leader_of_group("leader-no-second-catching-up", "enlists a voter again, and continues where its last channel ended", "Q-22", "leader/quorum-voter-mismatch",
        Patch(BALLOT, "                member.sent = 0  # on its next channel it is caught up first (clause Q-33)\n", ""),
        Patch(COMMIT, "    prepare = ballot.catch_up(member,", "    prepare = None if member.sent else ballot.catch_up(member,")),
    # applying a block sets the log's tokens, view and block height
    voter("voter-keeps-longer-log", "keeps what lies after a block whose tokens it has already", "Q-23", "voter/cuts-and-labels",
        Patch(LEDGER, "        self.chain.truncate(record.position + common)\n", "        if common == len(record.tokens) > 0:\n            self.view, self.height = record.view, record.height\n            return\n        self.chain.truncate(record.position + common)\n")),
    voter("voter-counts-heights-itself", "labels its log with its own count of blocks", "Q-23", "voter/cuts-and-labels",
        Patch(LEDGER, "self.view, self.height, self.finish = record.view, record.height, record.finish", "self.view, self.height, self.finish = record.view, self.height + 1, record.finish")),
    voter("voter-height-never-falls", "keeps the greater height where a later view has a lower one", "Q-23", "voter/cuts-and-labels",
        Patch(LEDGER, "self.view, self.height, self.finish = record.view, record.height, record.finish", "self.view, self.height, self.finish = record.view, max(self.height, record.height), record.finish")),
    voter("voter-keeps-view-of-label", "keeps the view of its label", "Q-23", "voter/cuts-and-labels",
        Patch(LEDGER, "self.view, self.height, self.finish = record.view, record.height, record.finish", "self.view, self.height, self.finish = self.view, record.height, record.finish")),
    voter("voter-duplicate-of-any-view", "treats a later view's block of a lower height as a duplicate", "Q-23", "voter/cuts-and-labels",
        Patch(LEDGER, "if self.view == self.promised and prepare.height <= self.height:", "if prepare.height <= self.height:")),
    #
    voter("voter-finish-stays-without-tokens", "keeps a `finish` where the block has no tokens", "Q-23", "voter/finish-is-cut-off",
        Patch(LEDGER, "self.view, self.height, self.finish = record.view, record.height, record.finish", "self.view, self.height, self.finish = record.view, record.height, record.finish if record.tokens or record.finish is not None else self.finish")),
    voter("voter-nothing-behind-any-finish", "refuses a block at a `finish` that is not committed", "Q-23", "voter/finish-is-cut-off",
        before(LEDGER, "        self._check_committed(prepare, end)\n", '        if self.finish is not None and end > self.chain.position:\n            raise mismatch("Q-25", "behind the end")\n')),
    #
    voter("voter-duplicate-cuts", "truncates its log after a duplicate", "Q-23", "voter/repeated",
        _on_duplicate("self.chain.truncate(max(min(end, self.chain.position), self.committed))")),
    voter("voter-duplicate-lowers-label", "labels its log with the height of a duplicate", "Q-23", "voter/repeated",
        _on_duplicate("self.height = prepare.height")),
    voter("voter-duplicate-brings-finish", "takes `finish` from a duplicate", "Q-23", "voter/duplicates",
        _on_duplicate("self.finish = prepare.finish")),
    #
    voter("voter-silent-at-duplicates", "does not vote for a duplicate", "Q-23", "voter/repeated",
        Patch(VOTER, "seat.ledger.promise_again(), (vote,))", "seat.ledger.promise_again(), (vote,) if accepted else ())")),
    voter("voter-duplicate-of-last-only", "refuses a duplicate of an earlier block", "Q-23", "voter/repeated",
        Patch(LEDGER, "if end > self.chain.position or self.chain.digest_at(end) != prepare.digest:", "if self.chain.digest != prepare.digest:")),
    voter("voter-refuses-committed-duplicate", "refuses a duplicate that ends before what is committed", "Q-23", "voter/duplicates",
        _on_duplicate("self._check_committed(prepare, end)")),
    voter("voter-duplicate-beyond-log", "votes for an old height that ends beyond its log", "Q-23", "voter/duplicates",
        Patch(LEDGER, "if end > self.chain.position or self.chain.digest_at(end) != prepare.digest:", "if end <= self.chain.position and self.chain.digest_at(end) != prepare.digest:")),
    voter("voter-any-earlier-height", "compares the digest only at the height of its label", "Q-23", "voter/duplicates",
        Patch(LEDGER, "if end > self.chain.position or self.chain.digest_at(end) != prepare.digest:", "if prepare.height == self.height and (end > self.chain.position or self.chain.digest_at(end) != prepare.digest):")),
    #
    voter("voter-votes-in-view-zero", "names view 0 in every VOTE", "Q-24", "voter/cuts-and-labels",
        Patch(VOTER, "Vote(view=message.view, height=message.height, digest=message.digest)", "Vote(view=0, height=message.height, digest=message.digest)")),
    voter("voter-votes-height-of-log", "names the height of its log in the VOTE for a duplicate", "Q-24", "voter/duplicates",
        Patch(VOTER, "Vote(view=message.view, height=message.height, digest=message.digest)", "Vote(view=message.view, height=seat.ledger.height, digest=message.digest)")),
    voter("voter-votes-digest-of-log", "names the digest of its log in the VOTE for a duplicate", "Q-24", "voter/duplicates",
        Patch(VOTER, "Vote(view=message.view, height=message.height, digest=message.digest)", "Vote(view=message.view, height=message.height, digest=seat.ledger.chain.digest)")),
    #
    leader_of_group("leader-wants-each-vote", "counts a VOTE for one more block, not for all up to its height", "Q-24", "leader/quorum-one-vote-for-all",
        Patch(BALLOT, "max(member.voted, vote.height)", "min(member.voted + 1, vote.height)")),
    #
    leader_of_group("leader-vote-of-any-view", "counts a VOTE of another view", "Q-24", "leader/quorum-vote-other-view",
        Patch(BALLOT, "if vote.view != self.view or not", "if not")),
    leader_of_group("leader-vote-one-ahead", "counts a VOTE for the height after the last one sent", "Q-24", "leader/quorum-vote-next-height",
        Patch(BALLOT, "vote.height <= member.sent:", "vote.height <= member.sent + 1:")),
    leader_of_group("leader-vote-by-short-digest", "compares 16 bytes of a VOTE's digest", "Q-24", "leader/quorum-vote-end-of-digest",
        Patch(BALLOT, "named.digest != vote.digest", "named.digest[:16] != vote.digest[:16]")),
    leader_of_group("leader-vote-of-any-channel", "accepts a VOTE for a block that only other voters were sent", "Q-24", "leader/quorum-vote-of-another-channel",
        Patch(BALLOT, "not member.first <= vote.height", "not vote.height")),
    # block validation, also after the end of the response is committed
    voter("voter-block-by-short-digest", "compares 16 bytes of a block's digest", "Q-25", "voter/blocks-nearly-right",
        _repair_prepare("PrefixChain(prepare.base, prepare.tokens).digest[:16] == prepare.digest[:16]", "digest=PrefixChain(prepare.base, prepare.tokens).digest")),
    voter("voter-empty-block-any-digest", "does not check the digest of a block without tokens", "Q-25", "voter/blocks-nearly-right",
        _repair_prepare("not prepare.tokens", "digest=prepare.base")),
    voter("voter-checks-last-token", "checks only the last token of a block against the vocabulary", "Q-25", "voter/blocks-nearly-right",
        Patch(LEDGER, "and max(prepare.tokens) >=", "and prepare.tokens[-1] >=")),
    voter("voter-end-of-one-view", "lets a later view continue after a committed end", "Q-25", "voter/end-once-more",
        Patch(LEDGER, "if same and self.finished:", "if same and self.finished and self.view == self.promised:")),
    voter("voter-end-taken-back", "accepts a block without tokens and `finish` after a committed end", "Q-25", "voter/end-once-more",
        Patch(LEDGER, "same = (end, prepare.digest, prepare.finish) == (self.chain.position, self.chain.digest, self.finish)", "same = end == self.chain.position and prepare.finish in (None, self.finish)")),
    voter("voter-another-end", "accepts another `finish` after a committed one", "Q-25", "voter/end-once-more",
        Patch(LEDGER, "same = (end, prepare.digest, prepare.finish) == (self.chain.position, self.chain.digest, self.finish)", "same = end == self.chain.position and prepare.finish is not None")),
    voter("voter-repeated-end-is-open", "no longer knows its end to be committed once that was repeated", "Q-25", "voter/end-once-more",
        before(LEDGER, "        return record\n\n    def _repeated", "        self.finished = False\n")),
    #
    voter("voter-no-end-twice", "refuses any block once its end is committed", "Q-25", "voter/end-once-more",
        Patch(LEDGER, "same = (end, prepare.digest, prepare.finish) == (self.chain.position, self.chain.digest, self.finish)", "same = False")),
    voter("voter-no-end-without-tokens", "refuses a committed end that is repeated without tokens", "Q-25", "voter/end-once-more",
        Patch(LEDGER, "same = (end, prepare.digest, prepare.finish) == (self.chain.position, self.chain.digest, self.finish)", "same = (end, prepare.digest, prepare.finish) == (self.chain.position, self.chain.digest, self.finish) and bool(prepare.tokens)")),
    voter("voter-no-base-before-commit", "refuses a block that begins before the end of what is committed", "Q-25", "voter/committed-in-later-views",
        Patch(LEDGER, "same = end >= self.committed and (", "same = prepare.position >= self.committed and (")),
    #
    chaos("voter-stores-no-profile", "stores a promise without its profile", "Q-60", "chaos/ledgers-survive",
        _alter_stored_record("Promised", "profile=bytes(32)")),
    chaos("voter-stores-no-model", "stores a promise without its model", "Q-60", "chaos/ledgers-survive",
        _alter_stored_record("Promised", 'model=""')),
    chaos("voter-stores-another-group", "stores the group in another order", "Q-60", "chaos/ledgers-survive",
        _alter_stored_record("Founded", "group=record.group[:32] + record.group[64:] + record.group[32:64]")),
    #
    chaos("voter-stores-no-finish", "stores a block without its `finish`", "Q-60", "chaos/ledgers-survive",
        _alter_stored_record("Accepted", "finish=None")),
    chaos("voter-stores-no-view", "stores a block without its view", "Q-60", "chaos/ledgers-survive",
        _alter_stored_record("Accepted", "view=0")),
    chaos("voter-stores-no-commit", "stores a block without how much is committed", "Q-60", "chaos/ledgers-survive",
        _alter_stored_record("Accepted", "committed=0")),
    chaos("voter-stores-no-height", "stores a block without its height, and counts blocks when it is back", "Q-60", "chaos/ledgers-survive",
        _alter_stored_record("Accepted", "height=1"),
        Patch(VOTER, "                    seat.ledger.replay_accepted(record)", "                    seat.ledger.replay_accepted(replace(record, height=seat.ledger.height + 1))"),
        IMPORT_REPLACE),
    #
    chaos("voter-restores-one-session", "applies what it stored of its last session alone", "Q-61", "chaos/ledgers-survive",
        before(VOTER, "        for session, seat in self.seats.items():\n", "        self.seats = dict([*self.seats.items()][-1:])\n")),
    chaos("voter-restores-first-promise", "keeps the first promise of a session, not the last", "Q-61", "chaos/promises-survive",
        Patch(VOTER, "                case Promised():\n", "                case Promised() if not seat.ledger.model:\n"),
        Patch("reference_nodes.votes.store", "promised = record\n", "promised = promised or record\n")),
    chaos("voter-restores-once", "loses at its second start what it had before the first", "Q-61", "chaos/ledgers-survive",
        Patch("reference_nodes.votes.store", "    if not ledger.empty:\n", "    if False:\n"),
        Patch("reference_nodes.votes.journal_sqlite", "        return [one for session, known in records.items() for one in fewer.get(session, known)] if fewer else ordered", "        return ordered")),
    #
    chaos("voter-drops-damaged-end", "treats a damaged last record as one that was cut short", "Q-61", "chaos/last-record-damaged",
        Patch("reference_nodes.votes.journal_sqlite", "if acknowledged > last:", "if acknowledged > last + 1:")),
    chaos("voter-misses-no-end", "does not notice that its last record is gone", "Q-61", "chaos/last-record-missing",
        Patch("reference_nodes.votes.journal_sqlite", "self._mark.write(self._batch - 1)", "pass")),
    # which sessions may be evicted
    voter("voter-forgets-at-the-end", "forgets a session as soon as it has ended", "Q-63", "voter/resume-after-end",
        Patch(VOTER, "if message.reason == DismissReason.SESSION_ENDED and seat.ledger.empty:", "if message.reason == DismissReason.SESSION_ENDED:")),
    chaos("voter-room-from-leaderless", "makes room by forgetting a session that waits for a leader", "Q-63", "chaos/voter-full",
        Patch(VOTER, "if seat.leader is None and seat.ledger.finished]", "if seat.leader is None]"),
        LOW_SESSION_LIMIT),
    chaos("voter-room-from-led", "makes room by forgetting a session that has a leader", "Q-63", "chaos/voter-full",
        Patch(VOTER, "if seat.leader is None and seat.ledger.finished]", "]"),
        LOW_SESSION_LIMIT),
    #
    voter("voter-keeps-few-names", "keeps the ids of 16 forgotten sessions", "Q-63", "voter/names-are-kept",
        Patch(VOTER, "max_forgotten: int = 1 << 16", "max_forgotten: int = 16")),
    voter("voter-name-of-first-view", "begins a forgotten session again for a later view", "Q-63", "voter/names-are-kept",
        Patch(VOTER, "if message.session in self.forgotten:", "if message.session in self.forgotten and not message.view:")),
    voter("voter-forgotten-resume-other-code", "sends PREFIX_UNKNOWN to a RESUME of a forgotten session", "Q-63", "voter/never-founded",
        before(VOTER, '            raise self._unknown(message.session, "Q-50")\n', '            if message.session in self.forgotten:\n                raise PeerError(ErrorCode.PREFIX_UNKNOWN, "Q-63", "forgotten")\n')),
    #
    leader_of_group("leader-resigns-for-forgetful", "resigns when a member has forgotten the session", "Q-63", "leader/quorum-voter-forgot",
        Patch(COMMIT, "if message.code == ErrorCode.VIEW_STALE and", "if message.code in (ErrorCode.VIEW_STALE, ErrorCode.SESSION_UNKNOWN) and")),
    leader_of_group("leader-counts-forgetful", "treats SESSION_UNKNOWN as the promise of a voter with an empty log", "Q-63", "leader/quorum-voter-forgot",
        before(COMMIT, "    match message:\n", "    if isinstance(message, Error) and message.code == ErrorCode.SESSION_UNKNOWN:\n        at = session.chain.position\n        message = Enlisted(view=0, height=0, committed=at, position=at, digest=session.chain.digest, tokens=())\n")),
    #
    chaos("voter-full-other-code", "sends SESSION_UNKNOWN when it is full", "Q-63", "chaos/voter-full",
        Patch(VOTER, "ErrorCode.OVERLOADED", "ErrorCode.SESSION_UNKNOWN"),
        LOW_SESSION_LIMIT),
    chaos("voter-full-ends-link", "ends the connection when it is full", "Q-63", "chaos/voter-full",
        Patch(VOTER, 'ErrorCode.OVERLOADED, "Q-63", text, scope=Scope.SESSION', 'ErrorCode.OVERLOADED, "Q-63", text, scope=Scope.CONNECTION'),
        LOW_SESSION_LIMIT),
)  # fmt: skip
