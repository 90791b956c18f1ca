"""What must hold in every run, judged from outside the machines: by what is durable, said, committed and delivered.

Each check has a name, which the table of planted bugs refers to:

=============  =====================================================================================================
agreement      no two nodes ever hold different tokens to be committed at a position
one-writer     no two different blocks are accepted at one height of one view
promise        a voter promises no view older than one it has promised, and stores no block of one
stored-first   no VOTE leaves a voter before what it speaks of is durable there
stream         what a client is given has no gap, repetition or change, and is the target's own where numbers are equal
durability     what a client was given is durable at a majority of its session's voters, then and ever after
one-verifier   a leader waits for one VERDICT of a session at a time, and in one view only for those of one target
prefix         what a verifier follows is what its leader has verified
refusal        where no message is lost, nobody finds fault with what verifiers, and leaders with them, say
verdict        a verifier says what its target says that remembers nothing of the session
state          what verifiers pass on is what the target computes for that prefix
memory         no target keeps anything of a session for longer than it may
guest          a guest is sent nothing but the drafting of sessions that name it, by the leader that was told so
progress       with a majority healed the stream reaches its end in time
bounds         queues and tables stay within their limits
invariant      predicates of :mod:`dsdproto.invariants` over the machines
exception      no machine raises
=============  =====================================================================================================
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from dsdplab.simulator._instrumented import check_prefixes
from dsdplab.simulator.cluster import model_of, name_of
from dsdplab.simulator.host import SimNode
from dsdplab.simulator.network import MAX_HELD, FaultyWorld
from dsdplab.simulator.tables import alone
from dsdplab.simulator.violation import Violation
from dsdproto.commit.quorum import majority
from dsdproto.commit.records import Accepted, Forgotten, Founded, Promised
from dsdproto.invariants import InvariantBroken, check_node
from dsdproto.prefix import PrefixChain
from dsdproto.registry import ErrorCode, Finish, Role
from dsdproto.session import chain_of
from dsdproto.wire.groups import split_group
from dsdproto.wire.messages import Advance, Attach, Contract, Detach, Enlist, Error, Vote

BREACHES = frozenset(
    {
        ErrorCode.MESSAGE_INVALID,
        ErrorCode.MESSAGE_UNEXPECTED,
        ErrorCode.SESSION_UNKNOWN,
        ErrorCode.PREFIX_UNKNOWN,
        ErrorCode.PROPOSAL_INVALID,
        ErrorCode.ADVANCE_INVALID,
        ErrorCode.VERDICT_INVALID,
        ErrorCode.PROFILE_MISMATCH,
        ErrorCode.STATE_INVALID,
    }
)
"""What is said to somebody who does not keep to the protocol."""
MACHINES_EVERY = 32
"""Events between two looks at all machines."""
MAX_HEAP = 20_000


@dataclass(slots=True)
class DurableLog:
    """What one voter's disk says of one session: read from the records, not with the voter's own code."""

    tokens: PrefixChain
    promised: int = 0
    votes: dict[int, int] = field(default_factory=dict)
    """by view, the largest height stored"""


@dataclass(slots=True)
class Checker:
    """Watches one run; raises :class:`Violation`."""

    world: FaultyWorld
    contract: Contract
    expected: tuple[int, ...] | None
    """the target alone, where every member computes like it"""
    others: dict[bytes, tuple[Contract, tuple[int, ...] | None]] = field(default_factory=dict)
    """the same of sessions that have another contract"""
    streams: dict[bytes, PrefixChain] = field(default_factory=dict)
    """by session, what the client was given"""
    groups: dict[bytes, tuple[str, ...]] = field(default_factory=dict)
    logs: dict[tuple[str, bytes], DurableLog] = field(default_factory=dict)
    views: int = 0
    """highest view in which a block was accepted"""
    overwritten: int = 0
    """blocks that took the place of other tokens"""
    incomplete: dict[bytes, None] = field(default_factory=dict)
    """sessions that were founded while some of their voters were away"""
    guests: dict[bytes, str] = field(default_factory=dict)
    """by session, the guest that its OPEN names"""
    attached: dict[tuple[int, int], bytes] = field(default_factory=dict)
    """by link and channel, the session that a guest was attached to"""
    _committed: dict[bytes, dict[int, bytes]] = field(default_factory=dict)
    """by session and position, the digest that someone holds to be committed"""
    _written: dict[tuple[bytes, int, int], bytes] = field(default_factory=dict)
    """by session, view and height, the digest accepted"""
    _seen: dict[tuple[str, int, bytes], int] = field(default_factory=dict)
    """by node, life and session, how far its committed prefix was compared"""
    _countdown: int = MACHINES_EVERY

    # ------------------------------------------------------------ the client

    def opens(self, session: bytes, contract: Contract) -> None:
        """The client asks for a stream."""
        if contract is not self.contract:
            self.others[session] = contract, (None if self.expected is None else alone(contract, model_of(0)))

    def _asked(self, session: bytes) -> tuple[Contract, tuple[int, ...] | None]:
        return self.others.get(session, (self.contract, self.expected))

    def delivered(self, session: bytes, position: int, tokens: tuple[int, ...]) -> None:
        """The client was given tokens."""
        contract, expected = self._asked(session)
        stream = self.streams.setdefault(session, chain_of(contract))
        if position != stream.position:
            raise Violation("stream", f"the client expected position {stream.position}, but got tokens from {position}")
        stream.extend(tokens)
        first = len(contract.prompt)
        if expected is not None:
            seen = stream.tokens_from(first)
            if seen != expected[: len(seen)]:
                raise Violation("stream", f"the client received {seen}, but the target alone generates {expected}")
        if stream.position - first > contract.max_tokens:
            raise Violation("stream", f"got {stream.position - first} tokens, but max_tokens is {contract.max_tokens}")
        self._agree("the client", session, stream, position + 1, stream.position)
        self._check_durable(session, "when the client was given it")

    def completed(self, session: bytes, finish: int, closing: bool) -> None:
        """The client was told that the stream is complete.

        :param closing: it has asked for no more.
        """
        if finish == Finish.CLOSED and closing:
            return
        if finish != Finish.LENGTH:
            raise Violation("stream", f"the stream ended with finish {finish!r}, but LENGTH was expected")
        contract, _ = self._asked(session)
        stream = self.streams.setdefault(session, chain_of(contract))
        count = stream.position - len(contract.prompt)
        if count != contract.max_tokens:
            raise Violation("stream", f"the stream ended after {count} of {contract.max_tokens} tokens")

    # ------------------------------------------------------------ disks

    def durable(self, node: SimNode, tagged: tuple[Role, Any]) -> None:
        """A record is on a node's disk."""
        role, record = tagged
        if role is not Role.VOTER:
            return
        key = (node.name, record.session)
        match record:
            case Founded():
                self.groups.setdefault(record.session, tuple(map(name_of, split_group(record.group))))
                self.logs.setdefault(key, DurableLog(chain_of(record.contract)))
            case Promised():
                log = self.logs[key]
                if record.view < log.promised:
                    raise Violation(
                        "promise",
                        f"{node.name} promised to follow the leader of election term (view) {record.view} "
                        f"after promising to reject terms below {log.promised}",
                    )
                log.promised = record.view
            case Accepted():
                self._accepted(node.name, record, self.logs[key])
            case Forgotten():
                self.logs.pop(key, None)

    def _accepted(self, name: str, record: Accepted, log: DurableLog) -> None:
        if record.view < log.promised:
            raise Violation(
                "promise",
                f"{name} accepted a token block from election term (view) {record.view} "
                f"after promising to reject terms below {log.promised}",
            )
        slot = (record.session, record.view, record.height)
        other = self._written.setdefault(slot, record.digest)
        if other != record.digest:
            text = (
                f"two different token blocks were accepted as block {record.height} of election term (view) "
                f"{record.view}; {name} accepted the second"
            )
            raise Violation("one-writer", text)
        self.views = max(self.views, record.view)
        old = log.tokens.tokens_from(min(record.position, log.tokens.position))
        self.overwritten += old[: len(record.tokens)] != record.tokens[: len(old)]
        log.tokens.truncate(min(record.position, log.tokens.position))
        log.tokens.extend(record.tokens)
        log.votes[record.view] = max(log.votes.get(record.view, 0), record.height)
        if record.session in self.streams:
            self._check_durable(record.session, f"after {name} stored a block of view {record.view}")

    def _check_durable(self, session: bytes, when: str) -> None:
        group, stream = self.groups.get(session), self.streams[session]
        if group is None:
            return
        position, digest = stream.position, stream.digest
        holders = [
            name
            for name in group
            if (log := self.logs.get((name, session))) is not None and log.tokens.names(position, digest)
        ]
        if len(holders) < majority(len(group)):
            held = ", ".join(holders) or "nobody"
            text = f"position {position}, {when}, is stored only by {held}, not a majority of {', '.join(group)}"
            raise Violation("durability", text)

    # ------------------------------------------------------------ nodes

    def sent(self, node: SimNode, message: Any) -> None:
        """A message left a node."""
        if type(message) is Vote:
            logs = (log for (name, _), log in self.logs.items() if name == node.name)
            best = max((log.votes.get(message.view, 0) for log in logs), default=0)
            if best < message.height:
                text = (
                    f"{node.name} voted for block {message.height} of election term (view) {message.view} "
                    f"before storing it; its highest stored block of that term is {best}"
                )
                raise Violation("stored-first", text)
        elif type(message) is Error:
            # What a storm does to messages is for the receiver to notice.
            judged = message.code in BREACHES and message.clause.startswith(("V-", "L-", "ST-", "LY-"))
            if judged and not self.world.lossy:
                raise Violation(
                    "refusal", f"{node.name} rejects a valid message, citing clause {message.clause}: {message.text}"
                )
        elif type(message) is Enlist and message.view == 0 and message.session not in self.groups:
            linked = [up.peer.node_id for up in node.machine.links.values()]
            if any(member not in linked for member in split_group(message.group) if name_of(member) != node.name):
                self.incomplete[message.session] = None

    def sent_to_guest(self, node: SimNode, link: int, channel: int, message: Any) -> None:
        """A message for a guest left a node."""
        ends = self.world.other_end(node, link)
        assert ends is not None
        guest = ends[0].name
        if type(message) is Attach:
            if self.guests.get(message.session) != guest:
                raise Violation(
                    "guest",
                    f"{node.name} leaked a session's text to {guest}, "
                    "a drafter from outside the cluster (guest) that the session did not invite",
                )
            session = node.machine.roles[Role.LEADER].sessions.get(message.session)
            if session is not None and session.view:
                raise Violation(
                    "guest",
                    f"{node.name} must not let {guest}, a drafter from outside the cluster (guest), "
                    "join a session that was taken over from another leader",
                )
            self.attached[link, channel] = message.session
        elif type(message) not in (Advance, Detach, Error) or (link, channel) not in self.attached:
            raise Violation(
                "guest",
                f"{node.name} sent {type(message).__name__} on channel {channel} to {guest}, "
                "a drafter from outside the cluster (guest) that must not receive it",
            )

    def observed(self, node: SimNode, event: Any) -> None:
        """A node's machine handled an event."""
        voter = node.machine.roles.get(Role.VOTER)
        if voter is not None and voter.seats:
            for session, seat in voter.seats.items():
                ledger = seat.ledger
                key = (node.name, node.life, session)
                seen = self._seen.get(key, 0)
                if ledger.committed > seen:
                    self._agree(node.name, session, ledger.chain, max(seen, 1), ledger.committed)
                    self._seen[key] = ledger.committed
        self._countdown -= 1
        if not self._countdown:
            self._countdown = MACHINES_EVERY
            self.machines()

    def _agree(self, who: str, session: bytes, chain: PrefixChain, first: int, last: int) -> None:
        known = self._committed.setdefault(session, {})
        for position in range(first, last + 1):
            digest = chain.digest_at(position)
            if known.setdefault(position, digest) != digest:
                text = f"{who} disagrees with an earlier commit about the tokens at position {position}"
                raise Violation("agreement", text)

    def machines(self) -> None:
        """Look at every machine and queue."""
        for node in self.world.nodes.values():
            if node.alive:
                try:
                    check_node(node.machine)
                except InvariantBroken as error:
                    raise Violation("invariant", f"{node.name}: {error}") from error
        check_prefixes(self.world)
        if len(self.world._heap) > MAX_HEAP:
            raise Violation("bounds", f"the simulator's event queue is too long: {len(self.world._heap)} events")
        for road in self.world.roads:
            if len(road.held) > MAX_HELD + 1:
                text = f"too many messages ({len(road.held)}) are queued on {road.sender.name} -> {road.receiver.name}"
                raise Violation("bounds", text)
