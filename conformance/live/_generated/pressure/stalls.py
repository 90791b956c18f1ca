"""A peer stops reading while the node has much to send to it (clause H-2).

The link buffers only tens of kilobytes. A scenario fills it, and then causes messages that must not get lost.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import trio

from conformance.live._kit.client import ResumedClient, open_stream, quorum_session, resume_at, solo_session
from conformance.live._kit.counters import MAX_BLOCK_TOKENS, PROMPT
from conformance.live._kit.dimensions import WITH_VOTERS, filler, max_tokens_per_message, register
from conformance.live._kit.drafter import DraftSession
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import LAYERS_FEATURES, chain, offer_of, reserve_stage
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.serving import serve
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.links import BEAT_MS, FATAL_FRAME, GREASE_FRAME, MAX_SLOWDOWN
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import lock_voters
from conformance.live._kit.sessions import Model, make_session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.live._kit.voter import MockVoter, mock_voter
from conformance.verdict import Failed, Silence
from dsdproto.registry import MAX_ROWS, UNANSWERED_ROWS, Role
from dsdproto.wire import messages as m
from dsdproto.wire.codec import encode_message

Step = Callable[[], Awaitable[object]]
LARGE_MESSAGES = 12
"""Each has 60 kB, where a role sends large messages."""
SMALL_MESSAGES = 300
STATUS_REQUESTS = 32
LONG_CONTEXT = 2 * MAX_BLOCK_TOKENS
BATCH_SESSIONS = 8
PAUSE_S = 0.02
"""Time for the node to act, where the suite cannot read its response."""
MAX_FILL_S = 3.0
"""A node may stop reading too, or pause the session."""


@dataclass(frozen=True)
class Scenario:
    """A running session, and the steps that the case takes once ``peer`` has stopped reading."""

    peer: Peer
    fill: Step
    """Makes the node send. It may block."""
    resumed: Step
    """Checks what the peer finds when it reads again."""
    meanwhile: Step | None = None
    """Checks that the session's other peers are served."""
    released: Step | None = None
    """Checks that the node has released what the peer held."""


async def _client(t: LiveHarness, **link: Any) -> Scenario:
    """A client sends too little to fill a link, except in STATUS."""
    server = await serve(t, **link)
    await server.start()
    return Scenario(server.peer, server.send_all, partial(server.peer.alive, "H-2"))


async def _verifier(t: LiveHarness, **link: Any) -> Scenario:
    peer = await t.connect(**link)
    work, other = await assign(peer, await t.session()), await t.session()
    await work.ask()
    count = min(BATCH_SESSIONS, (await t.hello()).limits.max_channels - 1)

    async def fill() -> None:
        for _ in range(2 * SMALL_MESSAGES // BATCH_SESSIONS):
            async with peer.batch():
                opening = partial(m.Assign, contract=other.contract, committed=())
                channels = [await peer.open(opening(session=t.rng.randbytes(16))) for _ in range(count)]
            await trio.sleep(PAUSE_S)
            async with peer.batch():
                for channel in channels:
                    await peer.send(m.Release(), channel)
        await peer.send(work.request(), work.channel)

    return Scenario(peer, fill, work.judge)


async def _drafter(t: LiveHarness, **link: Any) -> Scenario:
    peer = await t.connect(**link)
    work = await attach(peer, await t.session(max_tokens=2 * SMALL_MESSAGES), await t.model(), credit=0, window=1)

    async def fill() -> None:
        for _ in range(min(SMALL_MESSAGES, await t.max_context() // 2)):
            await work.advance((t.rng.randrange(4, work.model.v),), ref=0, credit=16)
            await trio.sleep(PAUSE_S / 4)

    async def resumed() -> None:
        await work.works()
        await work.follows()

    return Scenario(peer, fill, resumed)


async def _stage(t: LiveHarness, **link: Any) -> Scenario:
    offer = await offer_of(t)
    peer = await t.connect(features=LAYERS_FEATURES, **link)
    rows = min(MAX_ROWS, offer.max_context, offer.slots or MAX_ROWS, max_tokens_per_message(peer) // 7)
    head = await reserve_stage(t, peer, slots=rows, max_context=rows)

    async def fill() -> None:
        request = head.make_request(chain(filler(rows)))
        head.due = [(job, head.due[0][1]) for job in range(1, UNANSWERED_ROWS + 1)]
        for job, _ in head.due:
            await peer.send(replace(request, job=job), head.channel)

    async def resumed() -> None:
        while head.due:
            await head.answered()

    return Scenario(peer, fill, resumed, released=t.happy_path)


async def _voter(t: LiveHarness, *, leads: bool, **link: Any) -> Scenario:
    """The peer resumes a long stream many times. It may be the session's leader too."""
    group = await make_group(t, prompt=PROMPT, max_tokens=LONG_CONTEXT)
    peer = await (group.link(0, Role.CLIENT, Role.LEADER, **link) if leads else t.connect(Role.CLIENT, **link))
    leader = await group.lead(peer=peer if leads else None)
    log = (*PROMPT, *filler(MAX_BLOCK_TOKENS))
    await leader.prepare(PROMPT, log[len(PROMPT) :])
    await leader.commit()
    readers: list[ResumedClient] = []
    block = leader.prepare_of(log, (6,))

    async def fill() -> None:
        for _ in range(min(LARGE_MESSAGES, (await t.hello()).limits.max_channels - 1)):
            readers.append(await resume_at(peer, group, PROMPT))
        if leads:
            await peer.send(block, leader.channel)

    async def meanwhile() -> None:
        await leader.prepare(log, (6,))
        await leader.commit()

    async def resumed() -> None:
        for reader in readers:
            await reader.started()
            await reader.read_to(log if leads else (*log, 6))
        if leads:
            await leader.voted(block)

    if leads:
        return Scenario(peer, fill, resumed, released=partial(group.lead, 2, len(log)))
    return Scenario(peer, fill, resumed, meanwhile)


async def _connect_fillable(
    t: LiveHarness, role: Role, model: Model | None = None, *offers: m.ModelOffer, **link: Any
) -> tuple[Peer, Step]:
    """Connect to a leader in ``role``, and as a verifier to which the returned step has long prompts assigned."""
    model = model or Model(t.site.vocabulary())
    peer = await t.connect(*sorted({role, Role.VERIFIER}), models=(model.offer(LONG_CONTEXT), *offers), **link)
    await peer.alive("H-2")

    async def fill() -> None:
        client = await t.connect(Role.CLIENT, name="filler")
        prompt = filler(min(MAX_BLOCK_TOKENS, max_tokens_per_message(client)))
        session = make_session(t.rng, model, prompt=prompt, max_tokens=1, max_context=LONG_CONTEXT)
        for _ in range(min(LARGE_MESSAGES, (await t.hello()).limits.max_channels)):
            await open_stream(t, replace(session, id=t.rng.randbytes(16)), peer=client, max_drafters=0)
        await client.alive("H-2")
        await client.hang_up()

    return peer, fill


async def _leader_client(t: LiveHarness, **link: Any) -> Scenario:
    peer, fill_link = await _connect_fillable(t, Role.CLIENT, **link)
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
    stream = await open_stream(t, solo_session(t, max_tokens=SMALL_MESSAGES), peer=peer, max_drafters=0)
    await stream.start()

    async def fill() -> None:
        await fill_link()
        verifier.allow()
        while not verifier.released:
            await verifier.change.wait()

    return Scenario(peer, fill, stream.finish)


async def _leader_drafter(t: LiveHarness, **link: Any) -> Scenario:
    model = t.own_model()
    peer, fill = await _connect_fillable(t, Role.DRAFTER, None, model.drafter().offer(), **link)
    verifier = await mock_verifier(t, model, allowed=0)
    stream = await open_stream(t, solo_session(t, max_tokens=SMALL_MESSAGES))
    await stream.start()
    drafts = DraftSession.of(peer, *await peer.opening(m.Attach, "L-12"), model)
    await drafts.answer()

    async def meanwhile() -> None:
        verifier.allow()
        await stream.finish()

    return Scenario(peer, fill, drafts.receive_until, meanwhile)


async def _leader_verifier(t: LiveHarness, **link: Any) -> Scenario:
    model = t.own_model()
    peer, fill_link = await _connect_fillable(t, Role.VERIFIER, model, **link)
    verifier = MockVerifier(t, peer, model, max_context=LONG_CONTEXT, allowed=0)
    t.nursery.start_soon(verifier.serve)
    stream = await open_stream(t, solo_session(t), max_drafters=0)
    await stream.start()
    await verifier.wait_for_verify(1)

    async def fill() -> None:
        await fill_link()
        verifier.allow()

    async def add_spare() -> None:  # A leader waits only briefly for one that comes after the loss (clause L-4).
        await mock_verifier(t, model, max_context=LONG_CONTEXT)

    return Scenario(peer, fill, stream.finish, add_spare, stream.finish)


async def _leader_voter(t: LiveHarness, **link: Any) -> Scenario:
    await lock_voters(t)
    model = t.own_model()
    peer, fill = await _connect_fillable(t, Role.VOTER, **link)
    voter = MockVoter(t, peer, model)
    t.nursery.start_soon(voter.serve)
    await mock_voter(t, model)
    verifier = await mock_verifier(t, model, allowed=0)
    stream = await open_stream(t, quorum_session(t), max_drafters=0)
    await stream.start()

    async def meanwhile() -> None:
        verifier.allow()
        await stream.finish()

    def is_closed() -> bool:
        return voter.dismissed is not None or bool(voter.errors)

    return Scenario(peer, fill, partial(voter.until, is_closed, "Q-37", "a voter is never dismissed"), meanwhile)


async def _keep_alive(peer: Peer, interval_s: float, stop: trio.Event) -> None:
    """Any byte counts as a heartbeat, so the peer need not read a PING."""
    while not stop.is_set():
        await peer.raw(GREASE_FRAME, "a sign of life")
        with trio.move_on_after(interval_s / 2):
            await stop.wait()


async def _fill(scenario: Scenario, filled: trio.Event) -> None:
    await scenario.fill()
    await scenario.peer.raw(encode_message(0, m.StatusRequest()) * STATUS_REQUESTS, "a burst of STATUS_REQUEST")
    filled.set()


async def _resume(t: LiveHarness, scenario: Scenario, filled: trio.Event, is_silent: trio.Event) -> None:
    peer = scenario.peer
    peer.resume_reading()
    try:
        with trio.move_on_after(t.trial.seconds()):
            await filled.wait()
        for _ in range(STATUS_REQUESTS):
            await peer.expect(m.Status, 0, "H-2")
        is_silent.set()  # The node's PINGs are no longer behind a backlog.
        await scenario.resumed()
    except Failed:
        is_silent.set()
        if not peer.ended:
            raise
        peer.check()
        t.trial.note(f"the node closed the stalled link, which is legal: {peer.ended}")


async def stall(t: LiveHarness, *, setup: Callable[..., Awaitable[Scenario]], ending: str) -> None:
    """Stop reading, check that others are served, and then read again or end the link."""
    # A node that has stopped reading too sees no last frame, and has to time the link out.
    offered_ms = round(2 * BEAT_MS * min(t.trial.slowness, MAX_SLOWDOWN)) * (1 if ending in LAST_FRAMES else 20)
    interval_s = min(offered_ms, (await t.hello()).limits.heartbeat_ms) / 1000
    scenario = await setup(t, narrow=True, heartbeat_ms=offered_ms)
    peer, filled, is_silent = scenario.peer, trio.Event(), trio.Event()
    peer.stop_reading()
    t.nursery.start_soon(_keep_alive, peer, interval_s, is_silent)
    t.nursery.start_soon(_fill, scenario, filled)
    with trio.move_on_after(t.trial.seconds(MAX_FILL_S)):
        await filled.wait()
    await trio.sleep(5 * PAUSE_S)
    try:
        if scenario.meanwhile is not None:
            await scenario.meanwhile()
        if t.role is Role.STAGE:  # Its seat is taken.
            await (await t.connect()).alive("H-2")
        else:
            await t.happy_path()
    except Failed as failure:
        if not failure.finding.timed:
            raise
        raise Silence("H-2", f"while one peer does not read: {failure.finding.said}") from failure
    if ending == "reads-again":
        await _resume(t, scenario, filled, is_silent)
        return
    is_silent.set()
    if ending in LAST_FRAMES:
        t.nursery.start_soon(peer.raw, LAST_FRAMES[ending], ending)
        await trio.sleep(6 * interval_s)
    else:
        await peer.hang_up()
        await trio.sleep(5 * PAUSE_S)
    await (scenario.released or t.happy_path)()


LAST_FRAMES = {"falls-silent": b"", "leaves": encode_message(0, m.Goodbye(reason=0)), "breaks-a-rule": FATAL_FRAME}
"""Endings after which the peer neither reads nor closes."""
SCENARIOS = (  # Columns: role under test, the peer's role, setup, whether the peer holds something exclusively.
    (Role.CLIENT, Role.LEADER, _client, False),
    (Role.VERIFIER, Role.LEADER, _verifier, False),
    (Role.DRAFTER, Role.LEADER, _drafter, False),
    (Role.STAGE, Role.VERIFIER, _stage, True),
    (Role.VOTER, Role.CLIENT, partial(_voter, leads=False), False),
    (Role.VOTER, Role.LEADER, partial(_voter, leads=True), True),
    (Role.LEADER, Role.CLIENT, _leader_client, False),
    (Role.LEADER, Role.DRAFTER, _leader_drafter, False),
    (Role.LEADER, Role.VERIFIER, _leader_verifier, True),
    (Role.LEADER, Role.VOTER, _leader_voter, False),
)

for _role, _peer, _setup, _is_exclusive in SCENARIOS:
    for _ending in ("reads-again", "hangs-up", *(LAST_FRAMES if _is_exclusive else ())):
        register(
            "stalls",
            _role,
            f"{_peer.name.lower()}-{_ending}",
            f"A {_peer.name.lower()} stops reading, and then {_ending.replace('-', ' ')}",
            "H-2 H-3" if _ending == "falls-silent" else "H-2",
            partial(stall, setup=_setup, ending=_ending),
            since="draft-11",
            **(WITH_VOTERS if _peer is Role.VOTER else {}),
        )
