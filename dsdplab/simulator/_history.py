"""What the real machines did in a simulated run, as actions of the model of `quorum` (spec/model/quorum.pml).

Nothing is judged here. A promise or a block counts when the disk has it; all else when a machine does it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from dsdplab.simulator.cluster import Makers, name_of
from dsdplab.simulator.runner import Outcome, run
from dsdplab.simulator.scenario import Scenario
from dsdproto.commit.ballot import Ballot
from dsdproto.commit.ledger import Ledger
from dsdproto.commit.records import Accepted, Promised, VoterRecord
from dsdproto.effects import Effect, Event, Key, Received, Send
from dsdproto.prefix import PrefixChain
from dsdproto.roles._turns import TurnDone
from dsdproto.roles.leader import Leader
from dsdproto.roles.leader.session import Session, TakeOver
from dsdproto.roles.voter import Voter
from dsdproto.session import chain_of
from dsdproto.wire.messages import Block, Close, Contract, End, Open, Opened, Resume

Prefix = tuple[int, ...]
"""The tokens after the prompt. A `finish` f is one more token, -2 - f."""
FOREIGN = -1
"""The token of a prefix that is named by a digest which no client was sent."""


@dataclass(frozen=True, slots=True)
class Step:
    """A call of an action of the model."""

    action: str
    arguments: tuple[int | Prefix, ...]
    then: tuple[tuple[str, int | Prefix], ...] = ()
    """expressions of the model, each with the value that the real machine has after the step"""


@dataclass(slots=True)
class History:
    """The steps of one session. Voters have their numbers in the group, channels theirs in the order of opening."""

    contract: Contract
    group: list[str]
    steps: list[Step] = field(default_factory=list)
    channels: dict[Key, int] = field(default_factory=dict)
    _held: dict[Key, Prefix] = field(default_factory=dict)
    _named: dict[bytes, Prefix] = field(default_factory=dict)
    """by digest, what a client was sent"""
    _logs: dict[str, Prefix] = field(default_factory=dict)
    _known: dict[str, Prefix] = field(default_factory=dict)
    _told: set[tuple[int, Step]] = field(default_factory=set)
    """the steps of each ballot so far"""
    _ballots: list[Ballot] = field(default_factory=list)
    """those that have adopted a log; a broken leader may have two in one view"""

    def __post_init__(self) -> None:
        self._named[chain_of(self.contract).digest] = ()

    def stored(self, name: str, record: VoterRecord) -> None:
        """A record is on a voter's disk."""
        x = self.group.index(name)
        if isinstance(record, Promised):
            self.steps.append(Step("Promise", (x, record.view)))
        elif isinstance(record, Accepted):
            base = self._logs.get(name, ())[: self._length(record.position)]
            log = self._logs[name] = base + record.tokens + _end(record.finish)
            self.steps.append(Step("Accept", (x, record.view, record.height), ((f"store[{x}].log", log),)))

    def voted(self, name: str, ledger: Ledger) -> None:
        """A voter has handled an event."""
        known = self._committed(ledger)
        if known != self._known.get(name, ()):
            self._known[name] = known
            self.steps.append(Step("Learn", (self.group.index(name), ledger.promised, known)))

    def restarted(self, name: str, ledger: Ledger | None) -> None:
        """A voter has read its store, which may hold no ledger of this session."""
        x = self.group.index(name)
        known = self._known[name] = () if ledger is None else self._committed(ledger)
        then: tuple[tuple[str, int | Prefix], ...] = ()
        if ledger is not None:
            then = (
                # A ledger that was begun, and whose first promise was lost, reads as one of view 0.
                (f"(memory[{x}].promised < 0 -> 0 : memory[{x}].promised)", ledger.promised),
                (f"memory[{x}].label / HEIGHTS", ledger.view),
                (f"HEIGHT(memory[{x}].label)", ledger.height),
                (f"memory[{x}].log", self._prefix(ledger.chain, ledger.chain.position, ledger.finish)),
            )
        self.steps.append(Step("Restart", (x, known), then))

    def led(self, session: Session, ballot: Ballot) -> None:
        """A leader has handled an event, and has adopted a log by now."""
        view, chain = ballot.view, session.chain
        if not any(ballot is each for each in self._ballots):
            self._ballots.append(ballot)
            heard = sum(1 << x for x, member in enumerate(ballot.members.values()) if member.enlisted)
            adopted = self._prefix(chain, chain.position, session.finish)
            self.steps.append(Step("Adopt", (view, heard), ((f"CHAIN({view})", adopted),)))
        steps = [
            Step("Propose", (view, block.height, self._prefix(chain, block.position, block.finish)))
            for block in ballot.pending
        ]
        if ballot.committed_height:
            steps.append(Step("Commit", (view, ballot.committed_height)))
        for step in steps:
            if (id(ballot), step) not in self._told:
                self._told.add((id(ballot), step))
                self.steps.append(step)

    def opened(self, name: str, key: Key, asked: Open | Resume) -> None:
        """A leader or voter sends OPENED."""
        channel = self.channels[key] = len(self.channels)
        if isinstance(asked, Open):
            self._held[key] = ()
            self.steps.append(Step("Open", (channel,)))
        else:
            held = self._held[key] = self._named.get(asked.digest, (FOREIGN,) * self._length(asked.position))
            self.steps.append(Step("Resume", (channel, self.group.index(name), held)))

    def sent(self, key: Key, message: Block | End) -> None:
        """A leader or voter sends tokens, or the end of the stream, on a channel that has had its OPENED."""
        self._held[key] += message.tokens if isinstance(message, Block) else _end(message.finish)
        held = self._held[key]
        if isinstance(message, Block):
            self._named[chain_of(self.contract, held).digest] = held
        self.steps.append(Step("Deliver", (self.channels[key], self._length(message.position), held)))

    def _length(self, position: int) -> int:
        return position - len(self.contract.prompt)

    def _prefix(self, chain: PrefixChain, position: int, finish: int | None) -> Prefix:
        return chain.tokens_from(len(self.contract.prompt))[: self._length(position)] + _end(finish)

    def _committed(self, ledger: Ledger) -> Prefix:
        return self._prefix(ledger.chain, ledger.committed, ledger.finish if ledger.finished else None)


def _end(finish: int | None) -> Prefix:
    return () if finish is None else (-2 - finish,)


@dataclass(slots=True)
class _Recorder:
    """Puts what disks and machines do into one order."""

    histories: dict[bytes, History] = field(default_factory=dict)
    trace: list[tuple[float, str, str, str, Any]] = field(default_factory=list)
    _read: int = 0
    _asked: dict[Key, Open | Resume] = field(default_factory=dict)

    def read_disks(self) -> None:
        """Take in what was stored since the last time. Comes before every other step."""
        for _, kind, name, _, what in self.trace[self._read :]:
            if kind == "stored":
                _, record = what
                self.histories[record.session].stored(name, record)
        self._read = len(self.trace)

    def led(self, sessions: Iterable[Session]) -> None:
        for session in sessions:
            ballot = session.ballot
            assert ballot is not None
            if session.id not in self.histories:
                self.histories[session.id] = History(session.contract, [*map(name_of, ballot.members)])
            if ballot.adopted:
                self.histories[session.id].led(session, ballot)

    def said(self, name: str, event: Event | TakeOver | TurnDone, effects: list[Effect]) -> None:
        """Take in what a machine says to clients. ``name`` is that of a voter's node, and empty for a leader."""
        if isinstance(event, Received) and isinstance(event.message, Open | Resume):
            self._asked[event.link, event.channel] = event.message
        for effect in effects:
            if not isinstance(effect, Send) or (key := (effect.link, effect.channel)) not in self._asked:
                continue
            history = self.histories.get(self._asked[key].session)
            if history is not None and isinstance(effect.message, Opened):
                history.opened(name, key, self._asked[key])
            elif history is not None and isinstance(effect.message, Block | End) and key in history.channels:
                history.sent(key, effect.message)


def record(scenario: Scenario) -> tuple[Outcome, list[History]]:
    """Run a scenario of `quorum` without followers; returns how it went, and the history of each of its sessions."""
    recorder = _Recorder()

    class RecordedLeader(Leader):
        def handle(self, event: Event | TakeOver | TurnDone, now: float) -> list[Effect]:
            recorder.read_disks()
            before = dict(self.sessions)  # a session is forgotten in the event that commits its end
            effects = super().handle(event, now)
            recorder.led((before | self.sessions).values())
            recorder.said("", event, effects)
            return effects

    class RecordedVoter(Voter):
        def restore(self, records: Iterable[VoterRecord]) -> None:
            recorder.read_disks()
            super().restore(records)
            for session, history in recorder.histories.items():
                seat = self.seats.get(session)
                history.restarted(name_of(self.node_id), None if seat is None else seat.ledger)

        def handle(self, event: Event, now: float) -> list[Effect]:
            recorder.read_disks()
            effects = super().handle(event, now)
            for session, seat in self.seats.items():
                recorder.histories[session].voted(name_of(self.node_id), seat.ledger)
            # The END that answers CLOSE is that of the channel, not of the stream (clause Q-54).
            if not (isinstance(event, Received) and isinstance(event.message, Close)):
                recorder.said(name_of(self.node_id), event, effects)
            return effects

    outcome = run(scenario, Makers(RecordedLeader, RecordedVoter), recorder.trace)
    recorder.read_disks()
    return outcome, [*recorder.histories.values()]
