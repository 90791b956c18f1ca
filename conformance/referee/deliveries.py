"""Check observed traffic between a client and a leader or voter for protocol violations (SPEC.md, section 11).

The client requests a stream with OPEN or RESUME. It gets OPENED, the tokens in BLOCK messages, and then END.
A violation raises an exception with the clause id, the offending node and a description. Rules that depend on all of a
node's input apply only if all its links are observed.
"""

from __future__ import annotations

from collections.abc import Iterator

from conformance.referee._channels import ObservedChannel
from conformance.referee._leader_state import LeaderSession, Stream, finish_of
from conformance.referee._vote_tally import VoterState, members_of
from conformance.referee.drafts import DraftChannel
from conformance.referee.history import Broken, LinkView, Obligation, Observation, Party
from conformance.referee.verdicts import VerifyChannel
from conformance.referee.votes import CommitChannel
from dsdproto.registry import CommitProfile, ErrorCode, Finish
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Block, Close, End, Error, Open, Opened, Resume

RESIGNED = (ErrorCode.VIEW_STALE, ErrorCode.QUORUM_LOST, ErrorCode.QUORUM_UNAVAILABLE, ErrorCode.VERIFIER_LOST)
"""Error codes that a resigning leader sends to its client (clause Q-43)."""
MAX_TOKEN_BYTES = 5
OTHER_FIELDS_BYTES = 1024
"""Upper bounds for the size of an ASSIGN: of one token, and of everything except the contract and the tokens."""


class ClientChannel(ObservedChannel):
    """A session channel between a client and its leader."""

    closing = End
    opening: Open

    def __init__(self, told: Observation, lead: LeaderSession) -> None:
        """Start from the observed OPEN message and the tracked state of the leader's session."""
        self.position = len(told.message.contract.prompt)
        self.wants_end = False
        """Whether the client has sent CLOSE."""
        self.known: dict[int, bytes] = {}
        """Node ids of drafters, by drafter number."""
        super().__init__(told, lead)

    @property
    def quorum(self) -> bool:
        return self.opening.contract.commit_profile == CommitProfile.QUORUM

    def take(self, told: Observation) -> None:
        """Check the next observed message on this channel. Raise :class:`Broken` on a protocol violation."""
        match told.message:
            case Opened() as opened:
                self._check_opened(opened, told)
            case Block() as block:
                self._check_block(block, told)
            case End() as end:
                self._check_end(end, told)
            case Close():
                self.wants_end = True

    def _check_opened(self, opened: Opened, event: Observation) -> None:
        """Check the leader's reply against the models that its verifiers run."""
        session = self.lead
        assert session is not None
        self.answered = True
        # OPENED must match one verifier's ASSIGNED. This is checked only if all verifier traffic is observed.
        verifiers = [
            channel for channel in session.seats if isinstance(channel, VerifyChannel) and channel.assigned is not None
        ]
        sources = [
            (channel.assigned.model, channel.assigned.profile) for channel in verifiers if channel.assigned is not None
        ]
        checked = session.watched and not self._may_claim_no_profile(opened, verifiers)
        if checked and (opened.model, opened.profile) not in sources:
            problem = "OPENED names a target model (name and numeric profile) that none of the session's verifiers runs"
            raise Broken("S-14", event.by, problem, sources, (opened.model, opened.profile), fields="model profile")
        texts = [channel.assigned.profile_text for channel in verifiers if channel.assigned is not None]
        if checked and not self.quorum and opened.profile_text not in texts:
            problem = (
                "OPENED describes the weights, dtype and kernels (`profile_text`) differently than the verifier did"
            )
            raise Broken("S-16", event.by, problem, texts, opened.profile_text)
        session.opened, session.opened_at, session.target = opened, event.at, (opened.model, opened.profile)
        session.stream.opened = opened

    def _may_claim_no_profile(self, opened: Opened, verifiers: list[VerifyChannel]) -> bool:
        """Return whether OPENED describes the replicas of a verifier's target, as clause RP-3 allows."""
        for_replicas = opened.profile_text.splitlines()[1:4] == ["dtype=any", "kernels=any", "threads=any"]
        same_model = any(each.assigned and each.assigned.model == opened.model for each in verifiers)
        return for_replicas and same_model and not any(opened.profile)

    def _check_block(self, block: Block, event: Observation) -> None:
        """Check that the tokens are verified and, under `quorum`, are committed."""
        session, contract = self.lead, self.opening.contract
        assert session is not None
        session.say(block.position, block.tokens, event, "S-8", "BLOCK")  # Must match the verified prefix.
        for number, token in enumerate(block.tokens[:-1], 1):
            if finish_of(contract, block.position + number, token) is not None:
                raise Broken("S-8", event.by, "a BLOCK continues after the token that ended the stream", "", token)
        self.position += len(block.tokens)
        if self.quorum:
            CommitChannel.check_committed(session, self.position, event)
        session.stream.deliver(block.position, block.tokens, event, "K-4")
        if (block.logprobs is None) != (self.opening.logprobs is None):
            raise Broken("S-23", event.by, "a BLOCK must have `logprobs` if and only if OPEN requested them")
        self._check_origins(block, session, event)

    def _check_origins(self, block: Block, session: LeaderSession, event: Observation) -> None:
        """Check that each token was proposed by the drafter that `origins` credits (clauses S-18, TRIE-12)."""
        self.known.update((entry.number, entry.node_id) for entry in block.drafters or ())
        if not session.leader.whole:  # A proposal may have arrived on an unobserved link.
            return
        channels = [channel for channel in session.seats if isinstance(channel, DraftChannel | VerifyChannel)]
        for at, number in enumerate(block.origins or b"", block.position):
            if not number:
                continue
            node = self.known[number]
            of_drafter = [channel for channel in channels if channel.answerer.node == node]
            if node != session.leader.node and not any(
                channel.proposed(session.verified, at) for channel in of_drafter
            ):
                problem = f"BLOCK's `origins` attributes the token at position {at} to a drafter that never proposed it"
                raise Broken("S-18", event.by, problem, "", node.hex()[:8])

    def _check_end(self, end: End, event: Observation) -> None:
        """Check the finish reason, and under `quorum` the majority vote."""
        session, contract = self.lead, self.opening.contract
        assert session is not None
        closed = end.finish == Finish.CLOSED
        if closed and not self.wants_end:
            raise Broken("S-9", event.by, "END says that the client closed the stream, which it did not")
        members = len(members_of(session.stream.group or b""))
        # CLOSE before OPENED needs no vote, and a group of one votes without frames (clause Q-38).
        needs_votes = self.quorum and session.leader.whole and not (closed and (not self.answered or members < 2))
        if needs_votes and not session.count.ended(members):
            raise Broken("Q-37", event.by, "END before a majority has voted for the end of the stream")
        session.stream.check_end(event)
        if closed:
            return
        last = session.verified.tokens_from(self.position - 1)[0]
        assigned = [channel.assigned for channel in session.seats if isinstance(channel, VerifyChannel)]
        max_context = min((each.max_context for each in assigned if each is not None), default=None)
        if max_context is None and end.finish == Finish.CONTEXT_FULL:
            return  # The verifier's traffic was not observed.
        wanted = finish_of(contract, self.position, last, max_context)
        if end.finish != wanted and self.position > len(contract.prompt):
            raise Broken("S-9", event.by, "`finish` of END does not match the last token", wanted, end.finish)

    def ended(self, told: Observation | None) -> None:
        """Handle the channel's closing: record whether and why the leader must release the session's peers."""
        session = self.lead
        assert session is not None
        message = told.message if told is not None else None
        refused = isinstance(message, Error) and told is not None and told.by is self.answerer
        if isinstance(message, End):
            session.end(self.closed_at, "the stream has ended")
        elif refused and not (self.quorum and self.answered):
            session.end(self.closed_at, "the session has failed")
        elif refused and isinstance(message, Error) and message.code in RESIGNED:
            session.end(self.closed_at, "the leader has resigned", "Q-43")
        elif not self.quorum:  # Under `quorum` it may continue without its client, even before OPENED (clause Q-38).
            session.end(self.closed_at, "the client has left")

    # ------------------------------------------------------------ pending obligations

    def owed(self) -> Iterator[Obligation]:
        """Yield the messages that the leader still has to send."""
        session = self.lead
        assert session is not None
        if self.wants_end:
            # Under `quorum`, END waits for the votes on the closing block (clause Q-38).
            if not (self.answered and session.leader.whole and session.count.blocks) or session.voted:
                yield self.due("S-15", self.answerer, "CLOSE has to be answered with END")
            return
        if self.quorum and self.answered and session.leader.whole:
            yield from self._quorum_obligations(session)
        channels = [channel for channel in session.seats if isinstance(channel, VerifyChannel) and channel.open]
        # The remaining rules need all verifier traffic to be observed and free of earlier violations.
        if not session.watched or (self.quorum and session.over) or any(not channel.fair for channel in channels):
            return
        if (
            self.answered
            and not channels
            and session.finish is None
            and (fresh := self._unused_verifier(session)) is not None
        ):
            problem = f"the verifier is lost, and the session must be assigned to {fresh.name}"
            yield self.due("L-4", self.answerer, problem, limit=5.0)
        if self.quorum:
            return
        if self.answered and self.position < session.verified.position:
            problem = f"tokens are verified up to position {session.verified.position}, and must be sent to the client"
            yield self.due("K-3", self.answerer, problem, self.position)
        elif self.answered and session.finish is not None:
            yield self.due("S-9", self.answerer, "the stream is complete, and END must be sent")
        working = [channel for channel in channels if not channel.follows]  # Exclude standby verifiers.
        idle = any(channel.answered for channel in working) and not any(channel.waiting for channel in working)
        if idle and session.finish is None:
            problem = f"the verifier is idle at position {session.verified.position}, and VERIFY must be sent"
            yield self.due("L-6", self.answerer, problem, session.verified.position)

    def _quorum_obligations(self, session: LeaderSession) -> Iterator[Obligation]:
        """Yield the leader's obligations to send the client committed tokens and the end or failure of the stream."""
        members = len(members_of(session.stream.group or b""))
        if session.over:
            yield self.due(session.over_by, self.answerer, f"{session.over}: the client must be notified")
        elif members > 1 and self.position < session.count.end(members):
            problem = (
                f"a majority has voted up to position {session.count.end(members)}, and the client must get the tokens"
            )
            yield self.due("Q-35", self.answerer, problem, self.position)
        elif members > 1 and session.count.ended(members):
            yield self.due("Q-37", self.answerer, "a majority has voted for the end, and END must be sent")

    def _unused_verifier(self, session: LeaderSession) -> Party | None:
        """Return a suitable verifier on a healthy link that has not had this session yet, or None."""
        used_links = {channel.link for channel in session.seats if isinstance(channel, VerifyChannel)}
        for link in self.link.referee.links:
            party = link.parties[link.parties[0].node == session.leader.node]
            is_candidate = link.open and link.sound and not link.spoiled and link not in used_links
            if is_candidate and session.suits(party) and _has_room(link, party, session):
                return party
        return None


def _has_room(link: LinkView, verifier: Party, session: LeaderSession) -> bool:
    """Return whether a verifier's limits certainly allow the session's ASSIGN (clauses CH-5, L-11)."""
    assert verifier.hello is not None
    limits = verifier.hello.limits
    if sum(channel.open and channel.answerer is verifier for channel in link.seats.values()) >= limits.max_channels:
        return False
    num_committed = session.verified.position - len(session.contract.prompt)
    size = len(encode_payload(session.contract)) + MAX_TOKEN_BYTES * num_committed + OTHER_FIELDS_BYTES
    return size <= limits.max_payload


class ResumeChannel(ObservedChannel):
    """A session channel on which a client resumes its stream at a voter (section 16.9)."""

    closing = End
    opening: Resume

    def __init__(self, told: Observation, stream: Stream | None, ballot: VoterState | None) -> None:
        """Start from the observed RESUME message and, if known, the tracked state of the stream and the voter."""
        self.position = told.message.position
        self.stream, self.ballot = stream, ballot
        self.wants_end = False
        self.target: tuple[str, bytes] | None = None
        super().__init__(told, None)

    def begin(self, told: Observation) -> None:
        """Check that RESUME goes to one of the session's voters, and matches what the client was sent."""
        stream, message = self.stream, self.opening
        if stream is None:
            return
        if stream.group is not None and told.to.node not in members_of(stream.group):
            raise Broken("Q-50", told.by, "a client sent RESUME to a node outside the session's voter group")
        if message.position <= stream.sent.position and not stream.sent.names(message.position, message.digest):
            raise Broken("Q-50", told.by, "the prefix in RESUME differs from what the client was sent")

    def take(self, told: Observation) -> None:
        match told.message:
            case Opened() as opened:
                self._check_opened(opened, told)
            case Block() as block:
                self._check_block(block, told)
            case End() as end:
                self._check_end(end, told)
            case Close():
                self.wants_end = True

    def _check_opened(self, opened: Opened, event: Observation) -> None:
        self.answered = True
        assert opened.view is not None
        if (stream := self.stream) is not None:
            first = stream.opened if event.by.judged else None
            if (stream.group or (first and first.group)) not in (None, opened.group):
                problem = "the group in a voter's OPENED differs from the session's original group"
                raise Broken("Q-50", event.by, problem)
            if first is not None and stream.contract.model not in ("", opened.model):
                problem = "a voter's OPENED names a different model than the client requested"
                raise Broken("S-14", event.by, problem, stream.contract.model, opened.model)
        if self.ballot is not None:
            problem = "a voter's OPENED has an older election term (`view`) than the one that the voter has promised"
            self.ballot.check_view(opened.view, self.opened_at, event, "Q-50", problem)
        self.target = opened.model, opened.profile

    def _check_block(self, block: Block, event: Observation) -> None:
        if self.stream is not None:
            self.stream.deliver(block.position, block.tokens, event, "Q-51")
        self.position += len(block.tokens)
        if self.ballot is not None:
            self.ballot.check_served(self.position, event)

    def _check_end(self, end: End, event: Observation) -> None:
        known = self.stream is not None and self.position <= self.stream.sent.position
        if known and self.stream is not None and end.digest != self.stream.sent.digest_at(self.position):
            raise Broken("S-10", event.by, "the digest in END does not match the blocks")
        if self.stream is not None and not self.wants_end:  # A reader's CLOSE ends only its own channel (clause Q-54).
            self.stream.check_end(event)

    def owed(self) -> Iterator[Obligation]:
        """Yield the messages that the voter still has to send."""
        if self.wants_end:
            yield self.due("Q-54", self.answerer, "CLOSE has to be answered with END")
        elif self.ballot is not None and self.link.sound:
            if self.target is not None and self.ballot.target not in (None, self.target):
                problem = "a later view has a different target, and VIEW_STALE must be sent"
                yield self.due("Q-54", self.answerer, problem)
                return
            committed = self.ballot.known(self.answerer)
            if committed is not None and committed >= self.position and not self.answered:
                problem = f"positions up to {committed} are committed, and RESUME has to be answered"
                yield self.due("Q-50", self.answerer, problem)
            elif committed is not None and committed > self.position:
                problem = f"tokens are committed up to position {committed}, and must be sent to the client"
                yield self.due("Q-50", self.answerer, problem, self.position)
            elif self.ballot.ended(self.answerer) and self.answered:
                yield self.due("Q-50", self.answerer, "the end of the stream is committed, and END must be sent")
