"""Cases for the verifier of a pool (section 14.17). The suite is its leader, and its stages of layers 0 to 11."""

from __future__ import annotations

from functools import partial

import trio

from conformance.case import POOL
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import Assignment, assign, random_tree
from conformance.live._kit.peer import Peer
from conformance.live._kit.pool import FEATURES, POOL_MODEL
from conformance.live._kit.pool_stage import SEAT_DELAY_S, MockStage, mock_stage, stage_offer
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import make_session
from conformance.verdict import Failed, Wrong
from dsdproto.registry import Role
from dsdproto.wire.messages import ModelOffer, Offers

CUT, LAST = 5, 12
LONG_PROMPT = 2600
"""More than four passes."""

pool_case = partial(live_case, needs=("SEQUENCES", "LAYERS", POOL), since="draft-11")


def _target_in(peer: Peer) -> ModelOffer | None:
    """Return the target in the node's latest offers."""
    assert peer.their is not None
    models = [peer.their.models, *(each.message.models for each in peer.arrivals if type(each.message) is Offers)][-1]
    return next((offer for offer in models if offer.role == Role.VERIFIER), None)


async def _connect_leader(t: LiveHarness) -> Peer:
    """Wait until the target is offered, and return a link whose HELLO has it."""
    watcher = await t.connect(Role.LEADER, features=FEATURES)
    while _target_in(watcher) is None:
        await watcher.expect(Offers, 0, "LY-9", within=15.0)
    return await t.connect(Role.LEADER, features=FEATURES)


async def _two_stages(t: LiveHarness, *, is_paused: bool = False) -> tuple[MockStage, MockStage]:
    first = await mock_stage(t, stage_offer(POOL_MODEL, 0, CUT))
    return first, await mock_stage(t, stage_offer(POOL_MODEL, CUT, LAST), is_paused=is_paused)


async def _session(t: LiveHarness, leader: Peer, length: int = 8) -> Assignment:
    offer = _target_in(leader)
    assert offer is not None
    prompt = (POOL_MODEL.v - 1, *t.rng.choices(range(4, POOL_MODEL.v), k=min(length, offer.max_context // 2)))
    return await assign(
        leader, make_session(t.rng, POOL_MODEL, prompt=prompt, max_tokens=200, max_context=offer.max_context)
    )


@pool_case(
    "verifier/pool-sessions", "Sessions with draft trees are exact, and all passes valid", "SQ-3", "SQ-4", "SQ-6"
)
async def sessions(t: LiveHarness) -> None:
    await _two_stages(t)
    leader = await _connect_leader(t)
    for _ in range(3):  # Later sessions reuse the sequences.
        works = [await _session(t, leader), await _session(t, leader, 300)]
        for _ in range(4):
            for work in works:
                await work.ask(*random_tree(t.rng, work.session, 8))
        for work in works:
            await work.release()


@pool_case("verifier/pool-slow-stage", "A long prompt keeps to four unanswered passes", "SQ-6", "SQ-3")
async def slow_stage(t: LiveHarness) -> None:
    _, stage = await _two_stages(t)
    leader = await _connect_leader(t)
    stage.is_paused, before = True, stage.passes
    work = await _session(t, leader, LONG_PROMPT)
    await leader.send(work.request(), work.channel)
    await stage.until(lambda: stage.passes > before, "SQ-3", "a prompt does not reach the second stage")
    await trio.sleep(5 * SEAT_DELAY_S)
    stage.is_paused = False
    stage.note()
    await work.judge(within=30.0)


@pool_case(
    "verifier/pool-unfit-stages", "Stages without `sequences`, or of another function, get no seat", "SQ-1", "LY-9"
)
async def unfit_stages(t: LiveHarness) -> None:
    await mock_stage(t, stage_offer(POOL_MODEL, 0, LAST, sequences=None))
    other = await mock_stage(t, stage_offer(POOL_MODEL, 0, LAST, profile_text="tm-2\n"))
    await trio.sleep(5 * SEAT_DELAY_S)
    await _two_stages(t)
    await (await _session(t, await _connect_leader(t))).ask()
    if other.seats:
        raise Wrong("LY-9", "a stage with another `profile_text` is used", "no SEAT", other.seats[0])


@pool_case("verifier/pool-trial", "The target is offered only after a pass through all stages", "SQ-10")
async def trial_pass(t: LiveHarness) -> None:
    watcher = await t.connect(Role.LEADER, features=FEATURES)
    _, stage = await _two_stages(t, is_paused=True)
    await stage.until(lambda: stage.passes > 0, "SQ-10", "no pass precedes the first session")
    await trio.sleep(3 * SEAT_DELAY_S)
    if (offer := _target_in(watcher)) is not None:
        raise Failed("SQ-10", "the target is offered before a pass has gone through all stages", "no offer", offer)
    stage.is_paused = False
    stage.note()
    await (await _session(t, await _connect_leader(t))).ask()


@pool_case("verifier/pool-stage-lost", "A session continues exactly on new seats after a stage is lost", "SQ-8")
async def stage_lost(t: LiveHarness) -> None:
    stages = await _two_stages(t)
    work = await _session(t, await _connect_leader(t))
    for lost in stages:
        await work.ask(work.session.drafts(2))
        await lost.peer.hang_up()
        await mock_stage(t, lost.offer)
        await trio.sleep(3 * SEAT_DELAY_S)
    await work.ask(work.session.drafts(2), within=15.0)
