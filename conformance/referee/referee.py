"""A passive protocol monitor: creates a checker for each observed channel, and collects the violations."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from conformance.referee._channels import ObservedChannel
from conformance.referee._leader_state import LeaderSession, Stream, prompt_chain
from conformance.referee._mocks import MockAudit
from conformance.referee._vote_tally import VoterState
from conformance.referee.deliveries import ClientChannel, ResumeChannel
from conformance.referee.drafts import DraftChannel
from conformance.referee.history import (
    REACTION_TIME_S,
    REORDER_WINDOW_S,
    Breach,
    Broken,
    Obligation,
    Observation,
    Party,
    Suspicion,
)
from conformance.referee.links import Link
from conformance.referee.verdicts import VerifyChannel
from conformance.referee.votes import CommitChannel
from dsdproto.wire.messages import Assign, Attach, Contract, Enlist, Open, Resume


class Referee:
    """Observes the traffic between the nodes of a cluster, and reports which node violated which clause.

    >>> referee = Referee()
    >>> link = referee.link("a-v", Party("v", judged=True), Party("a", judged=True))
    >>> link.feed(0.25, False, hello)  # for each chunk: time in seconds, whether the dialer sent it, the bytes
    >>> referee.breaches, list(referee.owed())  # violations so far, and pending obligations

    Pass ``judged=False`` for a mock peer that may break rules on purpose. Its violations are not reported
    (see ``mocks``), nor is what others do in response.

    :param slowness: returns the current multiplier for all time limits.
    :param stalled: returns the seconds between two times during which the observer itself was not running.
    """

    def __init__(
        self,
        slowness: Callable[[], float] = lambda: 1.0,
        stalled: Callable[[float, float], float] = lambda begin, end: 0.0,
    ) -> None:
        self.slowness = slowness
        self._stalled = stalled
        self.links: list[Link] = []
        self.breaches: list[Breach] = []
        self.mocks = MockAudit()
        self.streams: dict[bytes, Stream] = {}
        """Session state by session id."""
        self.leads: dict[tuple[bytes, bytes, bytes], LeaderSession] = {}
        """Leader state in the latest view, by (node id, instance, session id)."""
        self.ballots: dict[tuple[bytes, bytes], VoterState] = {}
        """Voter state by (node id, session id)."""
        self.left: list[Observation] = []
        """GOODBYE messages that are legal only if their sender is shutting down."""
        self.lawful = False
        """Whether all mock peers follow the rules, so that any ERROR that accuses one is a violation."""
        self.suspicions: list[Suspicion] = []
        """Tentative violations, which a message that is still in flight may explain."""
        self.is_busy: Callable[[], bool] = lambda: False
        """Returns whether other work may have kept a node from running."""
        self.opened: set[bytes] = set()
        """Session ids that clients have used."""

    def link(self, name: str, dialer: Party, acceptor: Party, *, alone: bool = True) -> Link:
        """Register and return a new connection.

        :param alone: also check encoding, order and channels. Otherwise the link's reader does that.
        """
        link = Link(self, name, dialer, acceptor, alone=alone)
        self.links.append(link)
        return link

    def outlasts(self, since: float, now: float, grace_s: float = REORDER_WINDOW_S) -> bool:
        """Return whether more than a grace period lies between two times. It grows with the machine's load, and
        excludes the observer's stalls, during which messages lie unread."""
        grace_s *= self.slowness()
        return now - since > grace_s and now - since - self._stalled(since, now) > grace_s

    def was_running(self, told: Observation, since: float) -> bool:
        """Return whether the sender of a message ran after the time ``since``, early enough to withhold that message.

        One that was silent counts as running, unless a faulty link, an unanswered PING or the load suggests otherwise.
        """
        ends = [(link, party) for link in self.links for party in link.parties if party.run == told.by.run]
        if not all(link.sound for link, _ in ends):
            return False
        if any(link.has_read(party, since, told.at) for link, party in ends) or any(
            self.outlasts(since, at, REACTION_TIME_S) and self.outlasts(at, told.at, REACTION_TIME_S)
            for link, party in ends
            for at in link.sent_at[party]
        ):
            return True
        return not self.is_busy() and not any(link.was_unresponsive(party, since, told.at) for link, party in ends)

    def suspect(self, told: Observation, broken: Broken, holds: Callable[[], bool]) -> None:
        """Record a tentative violation, which is reported if ``holds`` is still true a little later."""
        self.suspicions.append(Suspicion(told, broken, holds))

    def weigh(self, now: float) -> None:
        """Report or discard the tentative violations whose grace period has expired."""
        expired = [each for each in self.suspicions if self.outlasts(each.told.at, now)]
        for each in expired:
            self.suspicions.remove(each)
            if each.holds() and each.broken.party.judged:
                self.breaches.append(each.broken.breach(each.told))

    def open(self, told: Observation, *, check: bool = True) -> None:
        """Start tracking the channel that this opening message creates. ``check`` is False for an invalid one."""
        channel: ObservedChannel
        message = told.message
        match message:
            case Open():
                if self._reuses_session_id(message, told):
                    return
                # OPEN always starts with new state.
                leader_state = self._leader_session(told, message.session, message.contract, 0, restart=True)
                leader_state.stream.asked = message
                leader_state.stream.max_drafters, leader_state.stream.followers = (
                    message.max_drafters,
                    message.followers or 0,
                )
                channel = ClientChannel(told, leader_state)
            case Resume():
                channel = ResumeChannel(
                    told, self.streams.get(message.session), self._voter_state(told.to, message.session)
                )
            case Attach():
                channel = DraftChannel(told, self._leader_session(told, message.session, message.contract))
            case Assign():
                channel = VerifyChannel(told, self._leader_session(told, message.session, message.contract))
            case Enlist():
                leader_state = self._leader_session(told, message.session, message.contract, message.view)
                voter_states = self._voter_state(told.to, message.session), self._voter_state(told.by, message.session)
                channel = CommitChannel(told, leader_state, *voter_states)
            case _:
                return  # KV cache transfers have no rules that span channels.
        told.link.seats[told.channel] = channel
        if check and channel.fair:  # No earlier violation has stopped the checks.
            channel.begin(told)

    def _reuses_session_id(self, message: Open, event: Observation) -> bool:
        """Return whether OPEN reuses a session id. Leaders must refuse that (S-1); clients must not do it (S-20)."""
        used = message.session in self.opened
        self.opened.add(message.session)
        if used and event.by.judged:
            raise Broken("S-20", event.by, "a client opens a session under an id that it has used before")
        return used

    def _leader_session(
        self, event: Observation, session: bytes, contract: Contract, view: int | None = None, *, restart: bool = False
    ) -> LeaderSession:
        """Return the leader's state for a session. A higher view or a new takeover attempt starts a new state."""
        stream = self.streams.get(session)
        # A worker may get one id from several leaders, for different sessions (clause S-13).
        is_other = not event.by.judged and view is None and stream is not None and stream.contract != contract
        if stream is None or restart or is_other:
            stream = self.streams[session] = Stream(contract, prompt_chain(contract))
        leader = event.to if restart else event.by
        key = (*leader.run, session)
        leader_state = self.leads.get(key)
        if (
            leader_state is None
            or restart
            or is_other
            or (view is not None and (view > leader_state.view or leader_state.stood_in_vain))
        ):
            previous = leader_state
            leader_state = self.leads[key] = LeaderSession(leader, stream, self.outlasts, view or 0)
            if previous is not None:
                previous.end(event.at, "the leader has moved to a later view")
                if not restart and view == previous.view:
                    # Links are observed in any order, so the previous state may hold channels of this attempt.
                    leader_state.count = previous.count
            # A link that is no longer checked may also carry messages about this session.
            leader_state.void = any(link.spoiled and not link.ended and leader.run in link.runs for link in self.links)
        return leader_state

    def led_before(self, told: Observation) -> bool:
        """Return whether the sender of this leadership request (ENLIST) led the same view before a restart.

        Merely requesting the view does not count: the node's own voter promises last (Q-30), so it may not be stored.
        """
        node, instance = told.by.run
        return any(
            leader_state.view == told.message.view and bool(leader_state.count.blocks)
            for (other_node, other_instance, session), leader_state in self.leads.items()
            if other_node == node and other_instance != instance and session == told.message.session
        )

    def _voter_state(self, voter: Party, session: bytes) -> VoterState:
        return self.ballots.setdefault((voter.node, session), VoterState())

    def owed(self, *, going_on: bool = False) -> Iterator[Obligation]:
        """Yield the actions that the protocol still requires of the nodes under test.

        :param going_on: include the heartbeat obligations, which recur for as long as a link is up.
        """
        links = [
            obligation for link in self.links for obligation in (*link.owed(), *(link.beats() if going_on else ()))
        ]
        for obligation in (*self._duplicate_links(), *links):
            if obligation.party.judged:
                yield obligation

    def _duplicate_links(self) -> Iterator[Obligation]:
        """Yield obligations to close duplicate links, because two nodes keep only one (clause C-14)."""
        up = [link for link in self.links if link.open and link.sound]
        for number, link in enumerate(up):
            if any(link.runs == other.runs for other in up[:number]):
                for party in link.parties:
                    yield Obligation("C-14", party, f"{link.name} is a second link between two nodes", (link, party))
