"""Check the observed messages between a leader and a verifier against SPEC.md, section 14."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from conformance.referee._channels import ObservedChannel
from conformance.referee._leader_state import NO_PROFILE, LeaderSession, Tokens
from conformance.referee._verify_rules import VerifyRules
from conformance.referee.history import Broken, Obligation, Observation
from dsdproto.errors import PeerError
from dsdproto.prefix import PrefixChain, extend_digest, short_digest
from dsdproto.registry import Role
from dsdproto.wire.messages import (
    Assign,
    Assigned,
    Follow,
    Followed,
    Release,
    Verdict,
    Verify,
)
from dsdproto.wire.parameters import decode_parameters

VERDICT_TIMEOUT_S = 10.0
"""Seconds allowed for a verdict. The suite's target model needs only milliseconds."""


class VerifyChannel(ObservedChannel):
    """Checks a verify channel against the rest of its session. :class:`VerifyRules` checks the channel by itself."""

    closing = Release
    opening: Assign

    def __init__(self, told: Observation, lead: LeaderSession) -> None:
        """Start from the observed ASSIGN, and from what is known about the leader's session."""
        message: Assign = told.message
        self._rules = VerifyRules.of(told)
        self.prefix = self._rules.prefix
        self.assigned: Assigned | None = None
        self.rounds = 0
        self.waiting: Verify | None = None  # The request that has no verdict yet.
        self.follows = message.follow == 1
        """Whether the verifier is a standby (follower)."""
        self.behind = int(self.follows)
        """Number of unanswered ASSIGN and FOLLOW messages (clause V-15)."""
        self.told_at = told.at
        """The time of the verifier's last message."""
        self.guessed: set[bytes] = set()
        """Short digests of the prefixes that end in a guess of the verifier's draft head."""
        super().__init__(told, lead)

    @property
    def finished(self) -> bool:
        """Whether a VERDICT has ended the stream."""
        return self._rules.finished

    def begin(self, told: Observation) -> None:
        """Check the observed ASSIGN that opens the channel. Raise Broken on a violation."""
        message, session = self.opening, self.lead
        assert session is not None
        if message.audit is not None or message.probe:
            self.void = True  # Skip all checks: audits and probes are not part of a session (clauses V-25, PB-1).
            return
        session.goes_to(told)  # Check that the leader may add a worker to this session now.
        contract = message.contract
        offers = self.answerer.hello.models if self.answerer.hello is not None else ()
        matching_offers = [
            offer
            for offer in offers
            if (offer.role, offer.vocabulary_size, offer.vocabulary_digest)
            == (Role.VERIFIER, contract.vocabulary_size, contract.vocabulary_digest)
            and contract.model in ("", offer.name)
        ]
        if not matching_offers:
            problem = "a session is assigned to a verifier that does not offer the session's target model"
            wanted, offered = (contract.model, contract.vocabulary_size), [offer.name for offer in offers]
            raise Broken("L-1", told.by, problem, wanted, offered, fields="model vocabulary_size")
        opened = session.opened
        if opened is not None and message.model != opened.model and session.outlasts(session.opened_at, told.at):
            problem = "ASSIGN does not name the model that OPENED named"
            raise Broken.overdue("S-5", told, session.opened_at, problem, opened.model, message.model)
        self._check_options(session, told)
        # The announced tokens must match the verified prefix.
        session.say(len(contract.prompt), message.committed, told, "L-4", "`committed` of ASSIGN")
        if self.follows and self._exceeds_follower_limit():
            problem = "a session has more followers than its client allows, even counting one extra for a handover"
            # Report this only if the limit is still exceeded after a grace period.
            told.link.referee.suspect(
                told, Broken("ROLE-1", told.by, problem, session.stream.followers), self._exceeds_follower_limit
            )

    def _exceeds_follower_limit(self) -> bool:
        """Count only the session's open channels that are on reliable links and have had no violation."""
        assert self.lead is not None
        channels = [
            channel
            for channel in self.lead.seats
            if isinstance(channel, VerifyChannel) and channel.open and channel.fair
        ]
        return sum(channel.follows and channel.link.sound for channel in channels) > self.lead.stream.followers + 1

    def _check_options(self, session: LeaderSession, event: Observation) -> None:
        """Check that ASSIGN forwards the options requested in OPEN (clauses S-23, S-24)."""
        request = session.stream.asked  # the client's OPEN, if observed
        if request is None or session.view > 0:
            return
        for clause, name in (("S-23", "logprobs"), ("S-24", "receipt")):
            wanted, got = getattr(request, name), getattr(self.opening, name)
            if (wanted or None) != (got or None) and (clause, wanted, got) != ("S-23", 0, 0):
                raise Broken(clause, event.by, f"`{name}` of ASSIGN differs from that of OPEN", wanted, got)

    def take(self, told: Observation) -> None:
        """Check the next observed message of either side, and update the channel's state."""
        if told.by is self.answerer:
            self.told_at = told.at
        match told.message:
            case Assigned() as assigned:
                self.answered, self.assigned = True, assigned
                if assigned.computed is not None and assigned.computed > self.prefix.position:
                    problem = "ASSIGNED reports more cached tokens (`computed`) than the prefix has"
                    raise Broken("V-20", told.by, problem, self.prefix.position, assigned.computed)
            case Verify() as verify:
                self._verify(verify, told)
            case Verdict() as verdict:
                self._verdict(verdict, told)
            case Follow() as follow:
                self._follow(follow, told)
            case Followed() as followed:
                self._followed(followed, told)

    # ------------------------------------------------------------ the leader

    def _verify(self, verify: Verify, event: Observation) -> None:
        session, assigned = self.lead, self.assigned
        assert session is not None
        self.rounds = verify.round
        assert assigned is not None
        self._check_target(assigned, session, event)
        if self.link.sound:
            session.check_active(event, "VERIFY is still sent")
        self.waiting, self.follows, self.behind = verify, False, 0
        session.told = max(session.told, verify.position)

    def _check_target(self, assigned: Assigned, session: LeaderSession, event: Observation) -> None:
        """Check that the verifier has the target announced in OPENED or ENLIST (clause L-5)."""
        if session.target is None:
            return
        model, profile = session.target
        same = profile == NO_PROFILE or assigned.profile == profile
        if assigned.model != model or not same:
            problem = "VERIFY was sent to a verifier whose model or numeric profile differs from the session's"
            raise Broken(
                "L-5", event.by, problem, session.target, (assigned.model, assigned.profile), fields="model profile"
            )

    def _follow(self, follow: Follow, event: Observation) -> None:
        """Check that a standby verifier is not flooded, and is sent the verified tokens."""
        self.behind += 1
        if self.behind > 2:
            raise Broken("V-15", event.by, "FOLLOW while two responses are outstanding")
        assert self.lead is not None
        self.lead.say(follow.position, follow.tokens, event, "L-16", "FOLLOW")
        self.follows = True

    # ------------------------------------------------------------ the verifier

    def _followed(self, followed: Followed, event: Observation) -> None:
        if followed.position > self.prefix.position:
            problem = "a standby verifier acknowledges (FOLLOWED) more tokens than it was sent"
            raise Broken("V-15", event.by, problem, self.prefix.position, followed.position)
        self.behind = max(self.behind - 1, 0)

    def _verdict(self, verdict: Verdict, event: Observation) -> None:
        session, tokens = self.lead, self._rules.added
        assert session is not None
        self.waiting = None
        base = self.prefix.position - len(tokens)
        self._check_continuation(base, tokens, event)
        for clause, wanted, got in (
            ("V-23", self.opening.logprobs, verdict.logprobs),
            ("V-24", self.opening.receipt or None, verdict.signature),
        ):
            if (wanted is None) != (got is None):
                raise Broken(
                    clause, event.by, "VERDICT must have exactly the fields that ASSIGN requested", wanted, got
                )
        digest = self.prefix.digest
        for guess in verdict.guesses or ():
            digest = extend_digest(digest, guess)
            self.guessed.add(short_digest(digest))
        session.verdict(base, tokens, verdict.finish)

    def _check_continuation(self, base: int, tokens: Tokens, event: Observation) -> None:
        contract = self.opening.contract
        with suppress(PeerError):  # Other cases judge invalid parameters.
            continuation = decode_parameters(contract.parameters or b"\xa0", ignore_unknown=True).continuation
            expected = continuation[base - len(contract.prompt) :][: len(tokens)]
            if continuation and tuple(tokens) != expected:
                raise Broken("SC-1", event.by, "VERDICT departs from the contract's continuation", expected, tokens)

    def proposed(self, prefix: PrefixChain, position: int) -> bool:
        """Return whether this verifier's draft head guessed the token at ``position`` of a prefix (clause GS-3)."""
        return position < prefix.position and prefix.short_at(position + 1) in self.guessed

    # ------------------------------------------------------------ pending obligations

    def owed(self) -> Iterator[Obligation]:
        """Yield what the leader and the verifier still have to do."""
        session = self.lead
        assert session is not None
        if session.over:
            yield self.due(session.over_by, self.opener, f"{session.over}: the verifier has to be sent RELEASE")
            return
        if not self.answered:
            yield self.due("CH-7", self.answerer, "ASSIGN has to be answered", self.told_at, limit=VERDICT_TIMEOUT_S)
        elif self.waiting is not None and any(
            isinstance(channel, VerifyChannel)
            and channel is not self
            and channel.open
            and channel.waiting
            and channel.fair
            for channel in session.seats
        ):
            problem = "two verifiers have a VERIFY in flight for one session"
            delayed = not all(link.sound for link in self.link.referee.links)  # A RELEASE may still be on its way.
            yield replace(self.due("L-10", self.opener, problem, self.rounds), timed=delayed)
        elif self.waiting is not None:
            problem = f"VERIFY of round {self.waiting.round} has to be answered"
            yield self.due("V-7", self.answerer, problem, self.rounds, self.told_at, limit=VERDICT_TIMEOUT_S)
        elif self.behind:
            problem = "FOLLOW has to be answered with FOLLOWED"
            yield self.due("V-15", self.answerer, problem, self.prefix.position, limit=VERDICT_TIMEOUT_S)
        elif not self.follows and session.leader.whole and session.voted:
            if session.count.blocks and session.count.last < session.verified.position:
                problem = (
                    f"tokens are verified up to position {session.verified.position}, and must be sent to the voters"
                )
                yield self.due("Q-36", self.opener, problem, session.verified.position, limit=5.0)
            elif session.finish is None:
                problem = (
                    f"all blocks up to position {session.verified.position} have a majority, and VERIFY must be sent"
                )
                yield self.due("L-6", self.opener, problem, session.verified.position, limit=5.0)
