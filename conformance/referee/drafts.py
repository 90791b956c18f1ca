"""Check the observed traffic between a leader and a drafter for protocol violations (SPEC.md, section 12).

The leader opens a channel with ATTACH and announces verified tokens with ADVANCE. The drafter sends draft tokens with
PROPOSE, and its credit limits how many may be unverified.
"""

from __future__ import annotations

from collections.abc import Iterator

from conformance.referee._channels import ObservedChannel
from conformance.referee._draft_rules import MAX_DELIVERY_S, DraftRules, Node
from conformance.referee._leader_state import LeaderSession
from conformance.referee.history import Broken, LinkView, Obligation, Observation
from dsdproto.prefix import PrefixChain
from dsdproto.wire.messages import Advance, Attach, Attached, Detach

__all__ = ["MAX_DELIVERY_S", "DraftChannel", "Node"]


class DraftChannel(ObservedChannel):
    """Checks a draft channel against the rest of its session. :class:`DraftRules` checks the channel by itself."""

    closing = Detach
    opening: Attach

    def __init__(self, told: Observation, lead: LeaderSession) -> None:
        """Start tracking a channel, given its observed ATTACH and the state of the leader's session."""
        self._rules = DraftRules.of(told)
        self.announced, self.named, self.credits = self._rules.announced, self._rules.named, self._rules.credits
        super().__init__(told, lead)

    @property
    def drafted(self) -> int:
        """The number of nodes proposed so far."""
        return len(self._rules.ends)

    @property
    def nodes(self) -> dict[int, Node]:
        """The nodes that descend from the announced prefix, by number."""
        return self._rules.nodes

    @property
    def outstanding(self) -> int:
        """The number of those nodes (clause D-6)."""
        return len(self.nodes)

    def begin(self, told: Observation) -> None:
        """Check the observed ATTACH against the session's other draft channels. Raise Broken on a violation."""
        message, session = self.opening, self.lead
        assert session is not None
        session.goes_to(told)  # Check that the leader may add a worker to this session now.
        other_drafters = [
            channel
            for channel in session.seats
            if isinstance(channel, DraftChannel) and channel.open and channel is not self
        ]
        duplicates = [channel for channel in other_drafters if channel.answerer.node == self.answerer.node]
        if duplicates:  # Only tentative, because a DETACH on another link may be observed late.
            violation = Broken("L-12", told.by, "a drafter is attached twice to one session")
            told.link.referee.suspect(told, violation, lambda: self._exceeds_limit(duplicates, 0))
        if any(
            channel.left_over(self.link)
            for channel in session.seats
            if isinstance(channel, DraftChannel) and channel is not self
        ):
            raise Broken("D-13", told.by, "a drafter that left the session was reattached over the same link")
        limit = session.stream.max_drafters
        if limit is not None and len(other_drafters) >= limit:
            problem = "more drafters are attached to a session than its client allows"
            violation = Broken("ROLE-1", told.by, problem, f"{limit} at most", len(other_drafters) + 1)
            told.link.referee.suspect(told, violation, lambda: self._exceeds_limit(other_drafters, limit - 1))
        # The announced tokens must match the verified prefix.
        session.say(len(session.contract.prompt), message.committed, told, "L-12", "`committed` of ATTACH")

    def _exceeds_limit(self, other_drafters: list[DraftChannel], limit: int) -> bool:
        """Return whether more than ``limit`` of ``other_drafters`` were still attached when this channel opened."""
        referee = self.link.referee
        # Ignore links that may have lost data, and report nothing after an earlier violation.
        attached = [
            channel
            for channel in other_drafters
            if channel.link.sound and (channel.open or referee.outlasts(self.opened_at, channel.closed_at))
        ]
        return self.fair and len(attached) > limit

    def left_over(self, link: LinkView) -> bool:
        """Return whether the drafter left the session, or was detached, over this link."""
        return self.link is link and self.closed and self.answered and not link.ended

    def take(self, told: Observation) -> None:
        """Check an observed message against the draft plane's rules."""
        match told.message:
            case Attached():
                self.answered = True
            case Advance(position=position):
                assert self.lead is not None
                added = self._rules.added
                self.lead.say(position - len(added), added, told, "D-18", "ADVANCE")  # They must be verified.

    def proposed(self, prefix: PrefixChain, position: int) -> bool:
        """Return whether this drafter proposed the token at ``position`` of ``prefix``, after the same tokens."""
        return position < prefix.position and prefix.short_at(position + 1) in self.named

    # ------------------------------------------------------------ pending obligations

    def owed(self) -> Iterator[Obligation]:
        """Yield the message that is still due on this channel, if any, with its clause and the peer to send it."""
        session = self.lead
        assert session is not None
        if session.over:
            yield self.due(session.over_by, self.opener, f"{session.over}: the drafter has to be sent DETACH")
            return
        if not self.answered:
            yield self.due("D-14", self.answerer, "ATTACH has to be answered")
        elif self.credits[-1][1] and self.announced.position < session.verified.position and session.finish is None:
            problem = f"the prefix is verified up to {session.verified.position}, and the drafter must be sent ADVANCE"
            yield self.due("D-18", self.opener, problem, self.announced.position)
