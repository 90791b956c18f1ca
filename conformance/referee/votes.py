"""Check observed consensus traffic against spec/quorum.md: proposals, promises, votes and their durability.

As in Paxos, a leader collects promises for its term (ENLIST, ENLISTED), proposes numbered blocks of tokens (PREPARE),
and sends COMMIT once a majority has voted. A violation raises an exception with the clause and the node at fault.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import reduce

from conformance.referee._channels import ObservedChannel
from conformance.referee._leader_state import LeaderSession
from conformance.referee._vote_tally import Proposed, VoterState, VoteTally, members_of
from conformance.referee.history import Broken, Obligation, Observation
from dsdproto.prefix import extend_digest
from dsdproto.registry import DismissReason, ErrorCode
from dsdproto.wire.messages import Commit, Dismiss, Enlist, Enlisted, Error, Prepare, Vote


class CommitChannel(ObservedChannel):
    """Checks a commit channel against the rest of its session. ``own`` tracks the voter on the leader's own node."""

    closing = Dismiss
    opening: Enlist

    def __init__(self, told: Observation, lead: LeaderSession, voter: VoterState, leader: VoterState) -> None:
        self.members = members_of(told.message.group)
        self.voter, self.own = voter, leader
        self.report: Enlisted | None = None
        self.sent: dict[int, bytes] = {}
        """Digests of the blocks sent in PREPARE, by height."""
        self.end = 0
        """End position of the last PREPARE."""
        self.voted = self.told_committed = 0
        """The highest heights in VOTE and in COMMIT on this channel."""
        self.voted_at = 0.0
        super().__init__(told, lead)
        leader.leads = True
        voter.seats.append(self)  # Register as one of the voter's channels.

    @property
    def count(self) -> VoteTally:
        assert self.lead is not None
        return self.lead.count

    def begin(self, told: Observation) -> None:
        """Check the observed ENLIST that opens the channel. Raise Broken on a violation."""
        message, session = self.opening, self.lead
        assert session is not None
        stream = session.stream
        if message.contract != stream.contract:
            raise Broken("Q-12", told.by, "the contract in ENLIST differs from the session's original contract")
        if stream.group not in (None, message.group):
            raise Broken("Q-1", told.by, "the group in ENLIST differs from the session's original group")
        stream.group = message.group
        if stream.max_drafters is None:
            stream.max_drafters, stream.followers = message.max_drafters or 0, message.followers or 0
        allowed = message.max_drafters or 0, message.followers or 0
        if allowed != (stream.max_drafters, stream.followers):
            problem = "ENLIST does not preserve the client's limits on drafters and standby verifiers"
            wanted = stream.max_drafters, stream.followers
            raise Broken("ROLE-1", told.by, problem, wanted, allowed, fields="max_drafters followers")
        if told.by.judged:  # Skip the suite's mock leaders: they reuse election terms, and a voter must accept that.
            self._check_view_unused(told, session)
        if self.own.ended(told.by, told.at):
            ended_at, _, _ = self.own.over[told.by.run[1]]
            raise Broken.overdue("Q-40", told, ended_at, "a node took over a session that it knows has ended")
        if stream.model not in (None, message.model) or message.contract.profile not in (None, message.profile):
            problem = (
                "a newly elected leader changes the model, or uses a numeric profile that the client did not allow"
            )
            raise Broken("Q-45", told.by, problem, (stream.model, message.contract.profile), fields="model profile")
        stream.model = message.model
        target = message.model, message.profile
        if session.target not in (None, target) and not self._may_be_retry(session):
            problem = "the leader announced two different target models or numeric profiles in one election term (view)"
            raise Broken("Q-45", told.by, problem, session.target, target, fields="model profile")
        session.target = target

    def _may_be_retry(self, session: LeaderSession) -> bool:
        """Return whether this may be a new attempt: a candidate without channels gives up silently (clause Q-30)."""
        others = (channel for channel in session.seats if isinstance(channel, ObservedChannel) and channel is not self)
        return session.view > 0 and not session.count.blocks and not any(channel.open for channel in others)

    def _check_view_unused(self, event: Observation, session: LeaderSession) -> None:
        """Check that no view is led twice (clause Q-15)."""
        session.check_active(event, "the leader reuses an election term", "Q-15")
        if event.link.referee.led_before(event):
            problem = (
                f"a restarted node tried to lead election term (view) {self.opening.view} again; reuse is forbidden"
            )
            raise Broken("Q-15", event.by, problem)

    def take(self, told: Observation) -> None:
        """Check the next message observed on this channel."""
        match told.message:
            case Enlisted() as enlisted:
                self._enlisted(enlisted, told)
            case Prepare() as prepare:
                self._prepare(prepare, told)
            case Vote() as vote:
                self._vote(vote, told)
            case Commit() as commit:
                self._commit(commit, told)
            case Dismiss() as dismiss:
                self._dismiss(dismiss, told)

    # ------------------------------------------------------------ the voter

    def _enlisted(self, enlisted: Enlisted, event: Observation) -> None:
        """Check a voter's promise, and the log that it reports, against its earlier promises and votes."""
        voter, view = self.voter, self.opening.view
        self.answered = True
        problem = f"a voter accepted a leader for election term (view) {view} after it had accepted a later term"
        voter.check_view(view, self.opened_at, event, "Q-13", problem)
        if (enlisted.view, enlisted.height) < voter.label:
            problem = "ENLISTED omits blocks that this voter has voted for"
            raise Broken("Q-60", event.by, problem, voter.label, (enlisted.view, enlisted.height), fields="view height")
        if enlisted.committed > enlisted.position:
            raise Broken("Q-17", event.by, "a voter's ENLISTED claims more committed tokens than its log holds")
        max_committed = max(voter.committed.values(), default=len(self.opening.contract.prompt))
        # This can only be checked if all messages to the voter were observed.
        if event.by.whole and voter.all_heard and enlisted.committed > max_committed:
            problem = "a voter claims a committed position beyond what any leader announced to it"
            raise Broken("Q-17", event.by, problem, f"up to {max_committed}", enlisted.committed)
        assert self.lead is not None
        sent, base = self.lead.stream.sent, self.opening.committed
        # Beyond what the voter knows to be committed, its log may hold tokens that a later view has replaced.
        if base <= min(sent.position, enlisted.committed):
            digest = sent.digest_at(base)
            for token in enlisted.tokens:
                digest = extend_digest(digest, token)
            if digest != enlisted.digest:
                raise Broken("Q-17", event.by, "the log in a voter's ENLISTED does not hash to its `digest`", digest)
        voter.promise(view, event.at)
        voter.target = self.opening.model, self.opening.profile
        self.report = enlisted
        assert self.lead is not None
        self.lead.promises.add(event.by.node)

    def _vote(self, vote: Vote, event: Observation) -> None:
        if vote.view != self.opening.view or self.sent.get(vote.height) != vote.digest:
            raise Broken("Q-24", event.by, "VOTE for a block not proposed on this channel", sorted(self.sent))
        self.voted, self.voted_at = max(self.voted, vote.height), event.at
        self.voter.label = max(self.voter.label, (vote.view, vote.height))
        votes = self.count.votes
        votes[event.by.node] = max(votes.get(event.by.node, 0), vote.height)

    # ------------------------------------------------------------ the leader

    def _prepare(self, prepare: Prepare, event: Observation) -> None:
        """Check that a proposed block follows an election, extends the log and is the same for all voters."""
        report, session = self.report, self.lead
        assert session is not None
        assert report is not None
        if not session.founded:
            raise Broken("Q-30", event.by, "PREPARE before a majority has answered ENLIST")
        self.own.target = self.opening.model, self.opening.profile
        session.check_active(event, "PREPARE is still sent")
        if event.by.judged and not self.sent:
            self._check_catch_up(prepare, report, session, event)
        self._check_first_height(prepare, session, event)
        session.say(prepare.position, prepare.tokens, event, "Q-35", "PREPARE")  # Must match the verified prefix.
        self.end = prepare.position + len(prepare.tokens)
        self.sent[prepare.height] = prepare.digest
        block = Proposed(self.end, prepare.digest, prepare.finish)
        if self.count.blocks.setdefault(prepare.height, block) != block:
            problem = f"two voters were sent different blocks as block {prepare.height} of election term {prepare.view}"
            raise Broken("Q-33", event.by, problem, self.count.blocks[prepare.height], block)

    def _check_catch_up(self, prepare: Prepare, report: Enlisted, session: LeaderSession, event: Observation) -> None:
        """Check that a channel's first PREPARE has the right base, and reaches the voter's last block of this view."""
        offset = report.committed - self.opening.committed
        if prepare.position <= session.verified.position:
            fits = session.verified.names(prepare.position, prepare.base)
        else:
            fits = offset < 0 or reduce(extend_digest, report.tokens[offset:], prepare.base) == report.digest
        if not fits:
            raise Broken("Q-33", event.by, "the `base` of a voter's first PREPARE is not the hash of its committed log")
        if report.view == prepare.view and report.height in self.count.blocks and prepare.height < report.height:
            problem = "the block number (`height`) of a voter's first PREPARE is below a block that it already has"
            raise Broken("Q-32", event.by, problem, f"at least {report.height}", prepare.height)

    def _check_first_height(self, prepare: Prepare, session: LeaderSession, event: Observation) -> None:
        """Check that a term's first block number is above that of the best reported log (clause Q-32)."""
        if self.count.blocks:
            return
        channels = [
            channel for channel in session.seats if isinstance(channel, CommitChannel) and channel.report is not None
        ]
        reports = sorted(
            (channel.report.view, channel.report.height) for channel in channels if channel.report is not None
        )
        needed = len(self.members) // 2
        if not needed or len(reports) < needed or self.own.label[0] > reports[needed - 1][0]:
            return  # The log of the leader's own voter may be the best one, at a lower height.
        if prepare.height <= reports[needed - 1][1]:
            problem = "the block number (`height`) of a new leader's first PREPARE is not above the log that it adopted"
            raise Broken("Q-32", event.by, problem, f"above {reports[needed - 1][1]}", prepare.height)

    def _commit(self, commit: Commit, event: Observation) -> None:
        """Check that the block was proposed and, if all of the leader's traffic is observed, has a majority."""
        block = self.count.blocks.get(commit.height)
        if commit.view != self.opening.view or block is None:
            raise Broken("Q-39", event.by, "COMMIT names a block that was never proposed", sorted(self.count.blocks))
        if (block.end, block.digest) != (commit.position, commit.digest):
            raise Broken("Q-39", event.by, "the prefix in COMMIT does not match the end of its block", block)
        reached = self.count.committed(len(self.members))
        if event.by.whole and len(self.members) > 1 and commit.height > reached:
            problem = "COMMIT for a block that no majority has voted for"
            raise Broken("Q-34", event.by, problem, f"up to height {reached}", commit.height)
        self.told_committed = max(self.told_committed, commit.height)
        self.voter.learn(event, commit.position, block.finish is not None)
        if block.finish is not None:
            self.own.leads_to_the_end(event)

    def _dismiss(self, dismiss: Dismiss, event: Observation) -> None:
        """Check that the leader's reason for releasing the voter agrees with the votes on the stream's end."""
        session = self.lead
        assert session is not None
        ends = [height for height, block in self.count.blocks.items() if block.finish is not None]
        voted = bool(ends) and self.voted >= min(ends)
        established = session.opened is not None or session.view > 0
        if dismiss.reason == DismissReason.SESSION_ENDED and established and not voted:
            problem = "a voter was dismissed with reason SESSION_ENDED without having voted for the end of the stream"
            raise Broken("Q-40", event.by, problem, "reason RESIGNED")
        # Assume that the leader has the vote only after enough time on a fault-free link.
        known = voted and self.link.referee.outlasts(self.voted_at, event.at) and self.link.sound
        if dismiss.reason == DismissReason.RESIGNED and known and self.count.ended(len(self.members)):
            problem = "the leader dismissed a voter with reason RESIGNED, though a majority voted for the stream's end"
            last_vote_at = max(channel.voted_at for channel in session.seats if isinstance(channel, CommitChannel))
            raise Broken.overdue("Q-37", event, last_vote_at, problem, "reason SESSION_ENDED")

    def ended(self, told: Observation | None) -> None:
        """End the leader's term if the channel closed with DISMISS, or because the voter promised a later term."""
        session = self.lead
        assert session is not None
        if told is None:
            return
        if isinstance(told.message, Dismiss):
            session.end(told.at, "the leader has dismissed a voter")
        elif isinstance(told.message, Error) and told.by is self.answerer and told.message.code == ErrorCode.VIEW_STALE:
            session.end(told.at, "a higher view was promised", "Q-43", told)

    @staticmethod
    def check_committed(lead: LeaderSession, position: int, told: Observation) -> None:
        """Check that a BLOCK sent to a client, ending at ``position``, has a majority (clause Q-35)."""
        members = len(members_of(lead.stream.group or b""))
        if members < 2 or not lead.leader.whole:
            return
        end = lead.count.end(members)
        if position > end:
            problem = "a client was sent tokens that no majority has voted for"
            raise Broken("Q-35", told.by, problem, f"up to {end}", position)

    # ------------------------------------------------------------ pending obligations

    def owed(self) -> Iterator[Obligation]:
        """Yield the next message that the leader or the voter has to send."""
        session = self.lead
        assert session is not None
        if session.over:
            yield self.due(session.over_by, self.opener, f"{session.over}: the voter has to be sent DISMISS")
        elif not self.answered:
            yield self.due("Q-10", self.answerer, "ENLIST has to be answered")
        elif not self.sent and self.count.blocks:
            yield self.due("Q-33", self.opener, "an enlisted voter must be sent the blocks proposed so far")
        elif self.sent and self.voted < max(self.sent):
            yield self.due("Q-20", self.answerer, f"PREPARE of height {max(self.sent)} has to be voted for", self.voted)
        elif self.told_committed < min(self.count.committed(len(self.members)), max(self.sent, default=0)):
            problem = "a majority has voted, and COMMIT must be sent"
            yield self.due("Q-39", self.opener, problem, self.told_committed)
