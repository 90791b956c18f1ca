"""The referee: links in, breaches out."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from conformance.referee.counting import Ballot
from conformance.referee.deliveries import ClientSeat, ReaderSeat
from conformance.referee.drafts import DraftSeat
from conformance.referee.history import SLACK, Breach, Broken, Debt, Party, Suspicion, Told
from conformance.referee.leads import Lead, Stream, prompt_of
from conformance.referee.links import Link
from conformance.referee.seats import Seat
from conformance.referee.verdicts import VerifySeat
from conformance.referee.votes import CommitSeat
from dsdproto.wire.messages import Assign, Attach, Contract, Enlist, Open, Resume


class Referee:
    """Hears what the nodes of a cluster say to each other, and says who broke which clause.

    >>> referee = Referee()
    >>> link = referee.link("a-v", Party("v", judged=True), Party("a", judged=True))
    >>> link.feed(0.25, False, hello)  # for each piece of bytes: seconds, whether the dialer said it, the bytes
    >>> referee.breaches, list(referee.owed())

    Nothing is held against a party that is not judged; what others do after it broke a rule is nobody's fault.

    :param slowness: how much longer than usual everything may take now.
    """

    def __init__(self, slowness: Callable[[], float] = lambda: 1.0) -> None:
        self.slowness = slowness
        self.links: list[Link] = []
        self.breaches: list[Breach] = []
        self.streams: dict[bytes, Stream] = {}
        """by session id"""
        self.leads: dict[tuple[bytes, bytes, bytes], Lead] = {}
        """by node id, instance and session id: the latest view of each"""
        self.ballots: dict[tuple[bytes, bytes], Ballot] = {}
        """by node id and session id"""
        self.left: list[Told] = []
        """GOODBYE messages that only somebody may say who leaves altogether"""
        self.lawful = False
        """nobody here breaks a rule on purpose, so that nobody may be refused for it"""
        self.suspicions: list[Suspicion] = []
        self.opened: set[bytes] = set()
        """session ids that a client has used"""

    def link(self, name: str, dialer: Party, acceptor: Party, *, alone: bool = True) -> Link:
        """A new connection.

        :param alone: encoding, order and channels are judged here, too; else whoever reads the link does that.
        """
        made = Link(self, name, dialer, acceptor, alone=alone)
        self.links.append(made)
        return made

    def suspect(self, told: Told, broken: Broken, holds: Callable[[], bool]) -> None:
        """``broken`` is a breach if it still holds a little later."""
        broken.timed = True
        self.suspicions.append(Suspicion(told, broken, holds))

    def weigh(self, now: float) -> None:
        """Which suspicions are breaches by now."""
        late = [each for each in self.suspicions if now > each.told.at + SLACK * self.slowness()]
        for each in late:
            self.suspicions.remove(each)
            if each.holds() and each.broken.party.judged:
                self.breaches.append(each.broken.breach(each.told))

    def open(self, told: Told) -> None:
        """An opening message: its channel gets a seat."""
        seat: Seat
        message = told.message
        match message:
            case Open():
                if self._again(message, told):
                    return
                lead = self._lead(told, message.session, message.contract, 0, anew=True)
                lead.stream.asked = message
                lead.stream.max_drafters, lead.stream.followers = message.max_drafters, message.followers or 0
                seat = ClientSeat(told, lead)
            case Resume():
                seat = ReaderSeat(told, self.streams.get(message.session), self._ballot(told.to, message.session))
            case Attach():
                seat = DraftSeat(told, self._lead(told, message.session, message.contract))
            case Assign():
                seat = VerifySeat(told, self._lead(told, message.session, message.contract))
            case Enlist():
                lead = self._lead(told, message.session, message.contract, message.view)
                ballots = self._ballot(told.to, message.session), self._ballot(told.by, message.session)
                seat = CommitSeat(told, lead, *ballots)
            case _:
                return  # the state plane has no history beyond its channel
        told.link.seats[told.channel] = seat
        if seat.fair:
            seat.begin(told)

    def _again(self, message: Open, told: Told) -> bool:
        """A session id that was used before: the leader has to refuse it (clause S-1), and no client does so (S-20)."""
        used = message.session in self.opened
        self.opened.add(message.session)
        if used and told.by.judged:
            raise Broken("S-20", told.by, "a client opens a session under an id that it has used before")
        return used

    def _lead(
        self, told: Told, session: bytes, contract: Contract, view: int | None = None, *, anew: bool = False
    ) -> Lead:
        """What is known of a leader with a session. A higher view is another one, and so is a new try."""
        stream = self.streams.get(session)
        if stream is None or anew:
            stream = self.streams[session] = Stream(contract, prompt_of(contract))
        leader = told.to if anew else told.by
        key = (*leader.run, session)
        lead = self.leads.get(key)
        if lead is None or anew or (view is not None and (view > lead.view or lead.stood_in_vain)):
            if lead is not None:
                lead.end(told.at, "the leader has taken a later view up")
            lead = self.leads[key] = Lead(leader, stream, self.slowness, view or 0)
            # What is said on a link that nobody can follow any more may be about this session, too.
            lead.void = any(link.spoiled and not link.ended and leader.run in link.runs for link in self.links)
        return lead

    def led_before(self, told: Told) -> bool:
        """Whether an earlier run of who says ENLIST has led the same view.

        To have asked for it is not enough: its own voter promises last (clause Q-30), so nothing may be stored of that.
        """
        node, instance = told.by.run
        return any(
            lead.view == told.message.view and bool(lead.count.blocks)
            for (other, run, session), lead in self.leads.items()
            if other == node and run != instance and session == told.message.session
        )

    def _ballot(self, voter: Party, session: bytes) -> Ballot:
        return self.ballots.setdefault((voter.node, session), Ballot())

    def owed(self, *, going_on: bool = False) -> Iterator[Debt]:
        """What judged parties have to do yet.

        :param going_on: also what never ends, as long as the links are up.
        """
        suspected = (
            Debt(each.broken.clause, each.broken.party, each.broken.said, (each,), SLACK)
            for each in self.suspicions
            if each.holds()
        )
        links = [debt for link in self.links for debt in (*link.owed(), *(link.beats() if going_on else ()))]
        for debt in (*suspected, *self._twins(), *links):
            if debt.party.judged:
                yield debt

    def _twins(self) -> Iterator[Debt]:
        """Two nodes keep one link (clause C-14)."""
        up = [link for link in self.links if link.open and link.sound]
        for number, link in enumerate(up):
            if any(link.runs == other.runs for other in up[:number]):
                for party in link.parties:
                    yield Debt("C-14", party, f"{link.name} is a second link between two nodes", (link, party))
