"""Pairwise (all-pairs) tests of a leader.

Mock peers withhold responses to hold the leader in one state. Then one event occurs, and all streams must finish.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, ClassVar

import trio

from conformance.live._kit.client import Stream, open_stream
from conformance.live._kit.drafter import DraftSession, MockDrafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.pairwise import FAILURE, LINK_FACTORS, POLL_S, Scenario, excluded, register
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.sessions import MAX_CONTEXT, Session, make_session
from conformance.live._kit.verifier import MockVerifier
from conformance.live._kit.voter import MockMember, MockVoter
from conformance.verdict import Failed, Silence, is_timeout
from dsdproto.registry import CommitProfile, Feature, Role
from dsdproto.wire.messages import Assign, Close, Error, Opened, Prepare, Verdict, Verify, Vote

PROMPT_TOKENS, MAX_TOKENS, SMALL_CONTEXT = 4, 32, 28
ROUNDS = 2
"""Rounds that a verifier answers before it holds back. At five tokens each, two verifiers stay below SMALL_CONTEXT."""
STREAM_TIMEOUT_S = 20.0
# States of the verifier when the event occurs, mostly named after the response that it is withholding.
OPENING, RUNNING, LOST = "owes the first ASSIGNED", "owes a VERDICT", "lost"
REASSIGNING, REPLACED = "replacement owes ASSIGNED", "replacement owes a VERDICT"
FAILOVERS = ("only verifier is lost", "verifier is lost beside a standby", "verifier fails beside a standby")
EVENTS = ("CLOSE", "client sends ERROR", "client is lost", *FAILOVERS, "drafter joins", "drafter is lost")


async def _propose_tree(mock: MockDrafter, drafts: DraftSession) -> None:
    """Propose four correct tokens, and a wrong branch below the first if the leader accepts trees."""
    if not drafts.outstanding and drafts.credit:
        chain = drafts.session.ahead(min(drafts.credit, 4))
        if drafts.attach.width > 1 and drafts.credit > 4:
            # `other` picks a token that the target would not choose.
            await drafts.propose((*chain, *drafts.session.other(drafts.session.tokens + chain[:1])), (0, 1, 2, 3, 1))
        else:
            await drafts.propose(chain)


class Solo(Scenario):
    """A session that the leader commits without voters. Each case picks one value for each of the ``factors``.

    The chosen limits and features apply to the last verifier. Earlier ones use each factor's first, most permissive
    value, so a failover can lower them.
    """

    name, rows, profile = "leader", 41, CommitProfile.SOLO  # `rows` is the number of cases per run.
    factors: ClassVar = {
        "verifier": (OPENING, RUNNING, LOST, REASSIGNING, REPLACED),
        "drafters": ("none", "one", "more than max_drafters"),  # nodes that do nothing else
        "other session": ("none", "same link", "another client"),
        "event": EVENTS,
        "roles": ("separate", "verifier also drafts", "client also drafts"),
        "max_nodes": ("31", "1", "0"),
        "max_context": (str(MAX_CONTEXT), str(SMALL_CONTEXT)),
        "max_channels": ("1024", "1"),
        "features": ("TREES", "none"),
        "origins": ("0", "1"),
        **LINK_FACTORS,
    }
    impossible = (
        excluded("verifier", [LOST], "event", FAILOVERS)
        | excluded("drafters", ["none"], "event", ["drafter is lost"])
        | excluded("max_channels", ["1"], "roles", ["verifier also drafts"])
    )

    def __init__(self, t: LiveHarness, row: dict[str, str]) -> None:
        super().__init__(t, row)
        self.model = t.own_model()
        self.streams: dict[bytes, Stream] = {}
        self.running: set[bytes] = set()
        self.verifiers: list[MockVerifier] = []
        self.drafters: list[MockDrafter] = []
        self.failovers_left = (row["verifier"] in (LOST, REASSIGNING, REPLACED)) + (row["event"] in FAILOVERS)
        self.waiting: set[bytes] = set()
        """Sessions for which the current verifiers are withholding an answer."""
        self.released = trio.Event()

    async def play(self) -> None:
        """Reach the chosen state, inject the event, recover, and wait until all streams end."""
        await self.add_verifiers(answer_assign=self.row["verifier"] != OPENING)
        await self.open_sessions()
        await self.reach_state()
        await self.event(self.row["event"], next(iter(self.streams.values())))
        await self.settle()
        await self.recover()
        with trio.move_on_after(self.trial.seconds(STREAM_TIMEOUT_S)):
            while self.running:
                await trio.sleep(POLL_S)
            return
        raise Silence("L-6", "a stream stalls before END although all required peers are connected", "END", "nothing")

    async def reach_state(self) -> None:
        """Bring the verifiers and drafters into the state in which the event is to occur."""
        state = self.row["verifier"]
        await self.reach("verifier", lambda: self.waiting == self.running)
        if self.drafters:
            # Wait until a session is attached to some drafter.
            await self.reach("drafters", lambda: any(mock.seats for mock in self.drafters), within=0.3)
        if state in (LOST, REASSIGNING, REPLACED):
            await self.fail_over(FAILOVERS[0])
            await self.settle()
        if state in (REASSIGNING, REPLACED):
            await self.add_verifiers(answer_assign=state == REPLACED)
            await self.reach("verifier", lambda: self.waiting == self.running)

    async def event(self, event: str, stream: Stream) -> None:
        match event:
            case "CLOSE":
                await stream.peer.send(Close(), stream.channel)
            case "client sends ERROR":
                self.running.discard(stream.session.id)
                await stream.peer.send(FAILURE, stream.channel)
            case "client is lost":
                self.running -= {key for key, each in self.streams.items() if each.peer is stream.peer}
                await self.disconnect(stream.peer)
            case "drafter joins":
                self.draft(await self.connect(Role.DRAFTER, models=(self.model.drafter().offer(),)))
            case "drafter is lost":
                linked = [mock for mock in self.drafters if mock.peer.hello.roles == (Role.DRAFTER,)]
                await self.disconnect(max(linked, key=lambda mock: len(mock.seats)).peer)
            case _:
                await self.fail_over(event)

    async def fail_over(self, event: str) -> None:
        failing, self.verifiers, self.failovers_left = self.verifiers, [], self.failovers_left - 1
        if "standby" in event:
            await self.add_verifiers()
        for peer in (mock.peer for mock in failing):
            if "is lost" in event:
                await self.disconnect(peer)
                continue
            for number in [n for n, each in peer.channels.open.items() if each.plane.answerer is Role.VERIFIER]:
                await peer.send(FAILURE, number)

    async def recover(self) -> None:
        self.released.set()
        if not self.verifiers:
            await self.add_verifiers()

    async def open_sessions(self) -> None:
        row, offer = self.row, self.model.drafter().offer()
        crowded, drafts = row["drafters"] == "more than max_drafters", row["roles"] == "client also drafts"
        for _ in range({"none": 0, "one": 1}.get(row["drafters"], 3)):
            self.draft(await self.connect(Role.DRAFTER, models=(offer,)))
        peer = await self.connect(Role.CLIENT, *[Role.DRAFTER] * drafts, models=(offer,) * drafts)
        if drafts:
            self.draft(peer)
        for number in range(1 if row["other session"] == "none" else 2):
            if number and row["other session"] == "another client":
                peer = await self.connect(Role.CLIENT)
            prompt = tuple(self.t.rng.sample(range(4, 1024), PROMPT_TOKENS))
            contract = {"prompt": prompt, "max_tokens": MAX_TOKENS, "commit_profile": int(self.profile)}
            session = make_session(self.t.rng, self.model, **contract)
            options: dict[str, Any] = {"max_drafters": 1 if crowded else 8, "origins": row["origins"] == "1"}
            self.running.add(session.id)
            self.streams[session.id] = await open_stream(self.t, session, peer=peer, **options)
            self.nursery.start_soon(self._read, self.streams[session.id])

    async def _read(self, stream: Stream) -> None:
        while arrival := await stream.peer.next(stream.channel):
            message = arrival.message
            if isinstance(message, Opened):
                stream.opened = message
            elif isinstance(message, Error):
                # Before OPENED, a leader that loses a peer may refuse the session (clauses L-3, Q-43).
                refused = stream.opened is None and self.row["event"] in (*FAILOVERS, "voter is lost")
                if stream.session.id in self.running and not refused:
                    reason = "a session fails although its peers conform and lost ones are replaced immediately"
                    raise Failed("L-7", reason, "END", described(message), timed=is_timeout(message))
                break
            elif stream.take(message):
                stream.whole()  # Check the tokens against the target's output.
                break
        if stream.session.id in self.running and arrival is None:
            raise Failed("L-7", "the leader closes the link of a conforming client", "END", stream.peer.ended)
        self.running.discard(stream.session.id)

    def draft(self, peer: Peer) -> None:
        """Run a mock drafter on this connection."""
        self.drafters.append(MockDrafter(self.t, peer, self.model.drafter(), _propose_tree))
        self.nursery.start_soon(self.drafters[-1].serve)

    async def add_verifiers(self, *, answer_assign: bool = True) -> None:
        """Connect one verifier, or one per session if verifiers accept only one channel."""
        row = {name: values[0] for name, values in self.factors.items()} if self.failovers_left else self.row
        max_nodes, max_context, max_channels = (int(row[name]) for name in ("max_nodes", "max_context", "max_channels"))
        drafts, trees = self.row["roles"] == "verifier also drafts", row["features"] == "TREES"
        offers = (self.model.offer(max_context), *[self.model.drafter().offer()] * drafts)
        hello = {"models": offers, "max_channels": max_channels, "features": (int(Feature.TREES),) * trees}
        self.verifiers, self.waiting = [], set()
        waiting, rounds = self.waiting, Counter[bytes]()

        async def on_assign(assign: Assign) -> None:
            if not answer_assign:
                waiting.add(assign.session)
                await self.released.wait()

        async def on_verify(
            mock: MockVerifier, channel: int, session: Session, _: Verify, verdict: Verdict
        ) -> Verdict | None:
            rounds[session.id] += 1
            if rounds[session.id] > ROUNDS:
                waiting.add(session.id)
                await self.released.wait()
            await trio.sleep(POLL_S)  # Drafts arrive meanwhile.
            if mock.peer.history.ended or channel not in mock.peer.channels.open:
                return None
            self.streams[session.id].session.max_context = max_context
            return verdict

        for _ in range(2 if max_channels == 1 and self.row["other session"] != "none" else 1):
            peer = await self.connect(Role.VERIFIER, *[Role.DRAFTER] * drafts, **hello)
            mock = MockVerifier(self.t, peer, self.model, max_nodes, max_context, twist=on_verify, take=on_assign)
            self.verifiers.append(mock)
            self.nursery.start_soon(mock.serve)
            if drafts:
                self.draft(peer)
            await peer.alive("H-2")
            if trees and Feature.TREES not in peer.features:
                self.missed.add("features")


@dataclass(eq=False)
class SlowVoter(MockMember):
    """A voter that can hold its votes back."""

    holding: bool = False
    held: list[tuple[Peer, int, Vote]] = field(default_factory=list)

    async def _voted(self, mock: MockVoter, channel: int, prepare: Prepare, right: Vote) -> Vote | None:
        if self.holding:
            self.held.append((mock.peer, channel, right))
        return None if self.holding else right

    async def release(self) -> None:
        while self.held:
            peer, channel, vote = self.held.pop(0)
            if channel in peer.channels.open:
                await peer.send(vote, channel)
        self.holding = False


class Quorum(Solo):
    """The :class:`Solo` scenario with commits by a majority of three voters: the node and two mocks."""

    name, rows, profile = "quorum", 51, CommitProfile.QUORUM
    factors = Solo.factors | {
        "event": (*EVENTS, "voter is lost", "voter reconnects"),
        "voters": ("vote", "one is away", "owe votes"),
        "voter roles": ("leader and voter", "voter"),
    }
    impossible = Solo.impossible | excluded("verifier", [OPENING], "voters", ["owe votes"])

    async def connect(self, *roles: Role, **hello: Any) -> Peer:
        only_votes = Role.VOTER in roles and self.row["voter roles"] == "voter"
        return await super().connect(*((Role.VOTER,) if only_votes else roles), **hello)

    async def play(self) -> None:
        await self.t.need_role(Role.VOTER)
        await self.t.keep("voters")  # Keep other cases from connecting voters until this one ends.
        holding = self.row["voters"] == "owe votes"
        self.members = [SlowVoter(self, self.model, self.t.identity("member"), holding=holding) for _ in range(2)]
        for member in self.members:
            await member.link()
        await super().play()

    async def reach_state(self) -> None:
        """Wait until both mock voters have joined every session, then set up the chosen verifier and voter states."""
        await self.reach("voters", lambda: all(member.seats.keys() == self.running for member in self.members))
        await super().reach_state()
        if self.row["voters"] == "owe votes":
            await self.reach("voters", lambda: all(member.held for member in self.members))
        elif self.row["voters"] == "one is away":
            await self.disconnect(self.members[0].peer)
            await self.settle()

    async def event(self, event: str, stream: Stream) -> None:
        if event == "voter is lost":
            await self.disconnect(self.members[1].peer)
        elif event == "voter reconnects":
            if not self.members[0].peer.history.ended:
                await self.disconnect(self.members[0].peer)
                await self.settle()
            await self.members[0].link()
        else:
            await super().event(event, stream)

    async def recover(self) -> None:
        if self.members[1].peer.history.ended:
            await self.members[1].link()
        for member in self.members:
            await member.release()
        await super().recover()


TITLE = "Combinations of event, state, limits and roles: each stream is exact, and the leader releases its peers"
register(Solo, Role.LEADER, TITLE, "L-4", "L-7", "L-13", "S-15", "V-5")
register(Quorum, Role.LEADER, TITLE, "Q-33", "Q-38", "Q-39", "L-4", serial="voters")
