"""Two connections use the same identifiers for different things (clauses S-13, C-14, CH-2, CH-8).

Channel numbers, `instance` and `nonce` are equal on both links, and so are all counters, which start over. Each
scenario also repeats the session id or the contract. The links coexist, or the second one succeeds the first.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import trio

from conformance.live._kit.client import open_stream, resume_at, solo_session
from conformance.live._kit.dimensions import register
from conformance.live._kit.drafter import MockDrafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import LAYERS_FEATURES, chain, reserve_stage
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.serving import serve_over
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.links import BEAT_MS, BURST_FRAMES, FATAL_FRAME, MAX_SLOWDOWN
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import disconnect, enlist_voter, error_of
from conformance.live._kit.sessions import Model, Session, make_session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.verdict import Failed, Skipped
from dsdproto.registry import DismissReason, ErrorCode, Role
from dsdproto.wire import messages as m
from dsdproto.wire.codec import encode_message

Step = Callable[[], Awaitable[object]]
ALLOWANCE_LINKS = 5
MAX_TOKENS = 200
SESSION_ID_BYTES = 16


@dataclass(frozen=True)
class Job:
    """One peer's part in a session."""

    peer: Peer
    step: Step
    """Takes the session further, and checks the node's responses."""
    close: Step
    session: Session | None = None


@dataclass
class Scenario:
    """Starts jobs. ``link`` has options of :meth:`LiveHarness.connect`, and ``twin`` is the job to resemble."""

    t: LiveHarness
    differing_byte: int | None = None
    """If set, a twin's session id differs from its original's, but only in this byte."""

    def _twin_id(self, session: Session) -> bytes:
        return bytes(value ^ (index == self.differing_byte) for index, value in enumerate(session.id))

    async def _connect(self, role: Role, **link: Any) -> Peer:
        peer = await self.t.connect(role, **link)
        peer.channel_gaps = False
        return peer

    async def _worker_session(self, twin: Job | None) -> Session:
        """Only the seed tells twins apart, so their prefixes have equal lengths and begin with equal tokens."""
        if twin is None or twin.session is None:
            return await self.t.session(max_tokens=MAX_TOKENS)
        session = await self.t.session(max_tokens=MAX_TOKENS, prompt=twin.session.prompt)
        return replace(session, id=self._twin_id(twin.session))

    async def verifier(self, twin: Job | None, **link: Any) -> Job:
        work = await assign(await self._connect(Role.LEADER, **link), await self._worker_session(twin))
        return Job(work.peer, lambda: work.ask(work.session.drafts(2)), work.release, work.session)

    async def drafter(self, twin: Job | None, **link: Any) -> Job:
        peer = await self._connect(Role.LEADER, **link)
        work = await attach(peer, await self._worker_session(twin), await self.t.model(), credit=2, window=2)

        async def step() -> None:
            await work.works()
            await work.advance((*work.session.ahead(1), self.t.rng.randrange(4, work.model.v)))
            await work.works()

        return Job(peer, step, work.detach, work.session)

    async def stage(self, twin: Job | None, **link: Any) -> Job:
        head = await reserve_stage(self.t, await self._connect(Role.VERIFIER, features=LAYERS_FEATURES, **link))
        await head.compute(chain([self.t.rng.randrange(256)]))

        async def step() -> None:
            await head.compute([(head.job, head.job - 1, self.t.rng.randrange(256))])

        return Job(head.peer, step, partial(head.peer.send, m.Vacate(), head.channel))

    async def client(self, twin: Job | None, **link: Any) -> Job:
        server = await serve_over(self.t, await self._connect(Role.LEADER, **link))
        await server.start()

        async def step() -> None:
            await server.send(1)
            await server.peer.alive("H-2")
            await server.peer.silent(server.channel, "S-8", 0.02)

        return Job(server.peer, step, server.send_all)

    async def voter_leader(self, twin: Job | None, **link: Any) -> Job:
        """Twins have one contract, and so the same digests until their logs differ."""
        peer = await self._connect(Role.LEADER, **link)
        group = replace(await make_group(self.t, max_tokens=MAX_TOKENS), first=peer.identity)
        if twin is not None and twin.session is not None:
            session_id = group.session.id if self.differing_byte is None else self._twin_id(twin.session)
            group.session = replace(twin.session, id=session_id)
        leader = await group.lead(peer=peer)
        prompt = group.session.prompt
        group.check_report(leader.answer, 0, 0, prompt, len(prompt), len(prompt))

        async def step() -> None:
            await leader.prepare(leader.blocks.get(leader.height, group.session.prompt), (self.t.rng.randrange(256),))
            await leader.commit()

        return Job(peer, step, partial(leader.dismiss, int(DismissReason.RESIGNED)), group.session)

    async def voter_client(self, twin: Job | None, **link: Any) -> Job:
        """Twins read one stream."""
        if twin is None:
            self._group, self._leader, self._log = await enlist_voter(self.t, max_tokens=MAX_TOKENS)
        reader = await resume_at(await self._connect(Role.CLIENT, **link), self._group, self._group.session.prompt)
        await reader.started()

        async def step() -> None:
            await self._leader.prepare(self._log, (5,))
            self._log += (5,)
            await self._leader.commit()
            await reader.read_to(self._log)

        return Job(reader.peer, step, partial(reader.peer.send, error_of(ErrorCode.COMPUTE_FAILED), reader.channel))

    async def leader_client(self, twin: Job | None, **link: Any) -> Job:
        """Twins have the same session id if the first one has ended. A leader may refuse that (clause S-20)."""
        t = self.t
        t.forget_own_model()
        verifier, session = await mock_verifier(t, t.own_model(), allowed=0), solo_session(t, max_tokens=MAX_TOKENS)
        peer = await self._connect(Role.CLIENT, **link)
        if twin and twin.session and (self.differing_byte is not None or (twin.peer.ended and self._has_ended())):
            session = replace(session, id=self._twin_id(twin.session))
            t.trial.referee.opened.discard(session.id)
        stream = await open_stream(t, session, peer=peer, max_drafters=0)
        await stream.start()
        self._has_ended: Callable[[], bool] = lambda: bool(verifier.released)

        async def step() -> None:
            verifier.step()
            await stream.step()

        async def close() -> None:
            await peer.send(m.Close(), stream.channel)
            await stream.finish()

        return Job(peer, step, close, session)

    async def leader_verifier(self, twin: Job | None, **link: Any) -> Job:
        """Twins offer different models, so nothing that the leader knows of one applies to the other."""
        t, model = self.t, Model(self.t.site.vocabulary())
        peer = await self._connect(Role.VERIFIER, models=(model.offer(),), **link)
        verifier = MockVerifier(t, peer, model, allowed=0)
        t.nursery.start_soon(verifier.serve)
        await peer.alive("H-2")
        stream = await open_stream(t, make_session(t.rng, model, max_tokens=MAX_TOKENS), max_drafters=0)
        await stream.start()

        async def step() -> None:
            verifier.step()
            await stream.step()

        return Job(peer, step, partial(stream.peer.send, m.Close(), stream.channel))

    async def leader_drafter(self, twin: Job | None, **link: Any) -> Job:
        """Twins draft for one session, with different models, and each numbers its draft tokens from 1."""
        t = self.t
        if twin is None:
            t.forget_own_model()
            self._verifier = await mock_verifier(t, t.own_model(), allowed=0)
            self._stream = await open_stream(t, solo_session(t, max_tokens=4 * MAX_TOKENS), origins=True)
            await self._stream.start()
        model = t.own_model().drafter(number=1 if twin is None else 2)
        drafter = MockDrafter(t, await self._connect(Role.DRAFTER, models=(model.offer(),), **link), model)
        t.nursery.start_soon(drafter.serve)

        async def step() -> None:
            for _ in range(2):
                await drafter.peer.alive("H-2")
                self._verifier.step()
                await self._stream.step()
            if drafter.errors:
                raise Failed("D-9", "a conforming drafter is refused", "no ERROR", drafter.errors[0])

        return Job(drafter.peer, step, trio.lowlevel.checkpoint)


Start = Callable[..., Awaitable[Job]]


def _like(peer: Peer, *, same_node: bool, restarted: bool = False) -> dict[str, Any]:
    """Return the options for a link with the identifiers of ``peer``."""
    link: dict[str, Any] = {"nonce": peer.hello.nonce} | ({"identity": peer.identity} if same_node else {})
    return link if restarted else link | {"instance": peer.hello.instance}


async def _start_twin(start: Start, twin: Job, **link: Any) -> Job:
    try:
        return await start(twin, **link)
    except Failed as failure:
        if ErrorCode.SESSION_EXISTS.name in failure.finding.got:
            raise Skipped("the node refuses a reused session id, which is legal (S-13)") from None
        raise


async def together(t: LiveHarness, start: Start) -> None:
    """Two nodes are served at once. Neither the end of a channel nor that of a link affects the other link."""
    first = await start(None)
    for ending in ("closes", "hangs up"):
        second = await _start_twin(start, first, **_like(first.peer, same_node=False))
        for job in (first, second, first, second):
            await job.step()
        if ending == "closes":
            await second.close()
            await second.peer.alive("H-2")
        await second.peer.hang_up()
        await first.step()
    for channel in list(first.peer.channels.open):
        stranger = await t.connect(**_like(first.peer, same_node=False), roles=(int(Role.DRAFTER),))
        await stranger.send(
            error_of(ErrorCode.COMPUTE_FAILED), channel, "its number is open on another link", wild=True
        )
        await stranger.refused(0, "CH-4", ErrorCode.MESSAGE_UNEXPECTED)
    await first.step()


async def _end_cleanly(job: Job) -> None:
    await job.close()
    await disconnect(job.peer)


async def _end_with_violation(job: Job) -> None:
    await job.peer.raw(FATAL_FRAME, "an unknown even type")
    await job.peer.refused(0, "R-1", ErrorCode.MESSAGE_UNKNOWN)


async def _hang_up(job: Job) -> None:
    await job.peer.hang_up()


async def succeeds(t: LiveHarness, start: Start, *, end: Callable[[Job], Awaitable[None]], overlap: bool) -> None:
    """The same node returns, with or without a restart. With ``overlap``, its old link ends only afterward."""
    for restarted in (False, True):
        first = await start(None)
        await first.step()
        if not overlap:
            await end(first)
            await trio.sleep(0.05)
        second = await _start_twin(start, first, **_like(first.peer, same_node=True, restarted=restarted))
        await second.step()
        if overlap:
            await end(first)
            await trio.sleep(0.05)
        await second.step()
        await _end_cleanly(second)


async def _with_scenario(t: LiveHarness, *, flow: Callable[..., Awaitable[None]], start: Start) -> None:
    await flow(t, partial(start, Scenario(t)))


async def similar_ids(t: LiveHarness, *, start: Start) -> None:
    """Sessions whose ids differ in one bit are distinct, whichever byte has that bit."""
    scenario = Scenario(t)
    first = await start(scenario, None)
    for scenario.differing_byte in range(SESSION_ID_BYTES):
        second = await start(scenario, first)
        await second.step()
        await first.step()
        await _end_cleanly(second)


async def foreign_pong(t: LiveHarness) -> None:
    """A PONG answers only a PING of its own link, whether another node sends it or the same one after a reconnect."""
    interval_ms = round(BEAT_MS * min(t.trial.slowness, MAX_SLOWDOWN))
    for same_node in (False, True):
        pinged = await t.connect(Role.DRAFTER, heartbeat_ms=interval_ms)
        pinged.manual = True
        ping = await pinged.expect(m.Ping, 0, "H-1", within=8 * interval_ms / 1000)
        other = await t.connect(Role.DRAFTER, **_like(pinged, same_node=same_node))
        await other.send(m.Pong(sequence=ping.sequence), remark="it answers a PING of another link")
        await other.refused(0, "H-2", ErrorCode.MESSAGE_UNEXPECTED)
        await pinged.hang_up()


async def flood_allowance(t: LiveHarness) -> None:
    """Each link of a node has its own allowance, whether or not the node has restarted in between."""
    peer = await t.connect(Role.DRAFTER)
    for restarted in (*[False] * ALLOWANCE_LINKS, *[True] * ALLOWANCE_LINKS):
        await peer.raw(encode_message(0, m.StatusRequest()) * BURST_FRAMES, "a burst that every link may carry")
        for _ in range(BURST_FRAMES):
            await peer.expect(m.Status, 0, "C-11")
        await peer.hang_up()
        peer = await t.connect(Role.DRAFTER, **_like(peer, same_node=True, restarted=restarted))


SCENARIOS = (  # Columns: role under test, the peer's role, how a job starts.
    (Role.CLIENT, Role.LEADER, Scenario.client),
    (Role.VERIFIER, Role.LEADER, Scenario.verifier),
    (Role.DRAFTER, Role.LEADER, Scenario.drafter),
    (Role.STAGE, Role.VERIFIER, Scenario.stage),
    (Role.VOTER, Role.LEADER, Scenario.voter_leader),
    (Role.VOTER, Role.CLIENT, Scenario.voter_client),
    (Role.LEADER, Role.CLIENT, Scenario.leader_client),
    (Role.LEADER, Role.VERIFIER, Scenario.leader_verifier),
    (Role.LEADER, Role.DRAFTER, Scenario.leader_drafter),
)
FLOWS = (  # Columns: case name, the end of the title, clauses, flow.
    ("together", "beside another one", "CH-8 CH-4 C-14", together),
    ("after-goodbye", "after it has left", "CH-2 C-13", partial(succeeds, end=_end_cleanly, overlap=False)),
    ("after-loss", "after its link was lost", "CH-2 CH-8", partial(succeeds, end=_hang_up, overlap=False)),
    ("after-refusal", "after it was refused", "CH-2 E-3", partial(succeeds, end=_end_with_violation, overlap=False)),
    ("before-loss", "before its old link is lost", "C-14 CH-8", partial(succeeds, end=_hang_up, overlap=True)),
)

_register = partial(register, "reuse", since="draft-11")
for _role, _peer, _start in SCENARIOS:
    for _name, _when, _clauses, _flow in FLOWS:
        # A stage serves one verifier at a time, and a client may choose either link to one node.
        if (_role, _name) not in ((Role.STAGE, "together"), (Role.CLIENT, "before-loss")):
            _title = f"A {_peer.name.lower()} uses the same identifiers {_when}"
            _check = partial(_with_scenario, flow=_flow, start=_start)
            _register(_role, f"{_peer.name.lower()}-{_name}", _title, _clauses, _check)
for _role, _start in (
    (Role.VERIFIER, Scenario.verifier),
    (Role.DRAFTER, Scenario.drafter),
    (Role.VOTER, Scenario.voter_leader),
    (Role.LEADER, Scenario.leader_client),
):
    _register(_role, "similar-ids", "Session ids differ in one bit", "S-1", partial(similar_ids, start=_start))
for _role in Role:
    _register(_role, "ping-sequence", "A PONG for a PING of another link is refused", "H-2", foreign_pong)
    _register(_role, "flood-allowance", "A new link begins with a full flood allowance", "C-11", flood_allowance)
