"""Integer overflow cases for a session: positions, lengths, rounds, draft token numbers, credit, jobs and slots.

Each drives a counter past ``boundary``, the lowest value that does not fit in a u8, u16 or i32.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from conformance.live._kit.client import open_stream, run_stream, solo_session
from conformance.live._kit.counters import (
    MARGIN,
    PREFIXES,
    WORKER_CLAUSES,
    advance_worker,
    require_context,
    worker_prefix,
)
from conformance.live._kit.dimensions import BOUNDARIES, counter, filler, require_payload
from conformance.live._kit.drafter import MockDrafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import chain, offer_of, reserve_stage
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.serving import expect_accepted, serve
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.solo import run_until_paused
from conformance.live._kit.stepping import SteppedSession
from conformance.live._kit.verifier import mock_verifier
from conformance.verdict import Skipped
from dsdproto.registry import MAX_NODES, Role
from dsdproto.wire import messages as m

# Budget of a case that counts draft token numbers up to the boundary.
MAX_DRAFT_ROUNDS = 600
MAX_PROPOSALS = 5000
SAMPLE_ROUNDS = 16
"""Rounds after which a drafter that proposes too little to reach the boundary is skipped."""


def wide_limits(boundary: int) -> tuple[int, ...]:
    """Return limits that become small or negative when truncated, or when a prompt's length is added."""
    return boundary + 1, 2 * boundary - 1


async def worker_max_tokens(t: LiveHarness, *, boundary: int) -> None:
    for limit in wide_limits(boundary):
        await advance_worker(t, await t.session(max_tokens=limit))
        await t.peers[-1].leave()


async def verifier_rounds(t: LiveHarness, *, boundary: int) -> None:
    await require_context(t, boundary)
    assignment = await assign(await t.connect(), await t.session(max_tokens=boundary + 2))
    for _ in range(boundary + 2):
        await assignment.ask()


async def drafter_credit(t: LiveHarness, *, boundary: int) -> None:
    peer = await t.connect()
    for initial in (boundary, 0):
        attachment = await attach(peer, await t.session(), await t.model(), credit=initial)
        if not initial:
            await attachment.advance((), credit=boundary)
        await attachment.gather(1)  # Wait for one draft token.
        await attachment.detach()


async def drafter_numbers(t: LiveHarness, *, boundary: int) -> None:
    """Accept one draft token per round and reject the rest. The referee checks the base of each proposal."""
    if not (await t.model()).known:  # Only the test model's output is predictable.
        raise Skipped("only a TM-1 drafter is sure to propose in every round (D-11)")
    await require_context(t, 2 * min(boundary, MAX_DRAFT_ROUNDS))
    peer = await t.connect()
    session = await t.session(max_tokens=4 * MAX_DRAFT_ROUNDS)
    credit = min(boundary // 16, MAX_NODES)
    attachment = await attach(peer, session, await t.model(), credit=credit, window=credit)
    proposal = await attachment.propose()
    number = 1  # Of the proposal's first token.
    ref = 0
    rounds = 0
    while ref <= boundary:
        budget_used = max(rounds / MAX_DRAFT_ROUNDS, peer.received / MAX_PROPOSALS)
        if rounds >= SAMPLE_ROUNDS and number / boundary < budget_used:
            raise Skipped(f"the drafter proposes too few tokens at a time to reach number {boundary} (D-17)")
        rounds += 1
        ref = number
        session.extend((proposal.tokens[0], 1))  # TM-1 never drafts token 1.
        await peer.send(m.Advance(position=session.position, ref=ref, tokens=(1,)), attachment.channel)
        base = session.short  # The truncated digest of the new prefix.
        while proposal.base != base:
            number += len(proposal.tokens)
            peer.put_back(await peer.anything(attachment.channel, "D-16", "PROPOSE"))  # Silence is only a SHOULD.
            proposal = await peer.expect(m.Propose, attachment.channel, "D-7")


async def leader_prefix(t: LiveHarness, *, boundary: int, offset: int) -> None:
    """Pass the boundary with a drafter attached, and then fail over."""
    require_payload(await t.connect(), boundary)
    context = boundary + MARGIN
    model = t.own_model()
    session = solo_session(t, prompt=filler(boundary + offset), max_tokens=4, max_context=context)
    drafter = await t.connect(Role.DRAFTER, models=(model.drafter().offer(context),))
    t.nursery.start_soon(MockDrafter(t, drafter, model.drafter()).serve)
    # The verifier pauses after one verdict.
    first, stream = await run_until_paused(t, session, verdicts=1, max_context=context, max_nodes=1)
    await mock_verifier(t, model, max_context=context)
    await first.peer.hang_up()
    await stream.finish()


async def leader_rounds(t: LiveHarness, *, boundary: int) -> None:
    first = await mock_verifier(t, t.own_model(), allowed=boundary + 1)
    stream = await open_stream(t, solo_session(t, max_tokens=boundary + 3))
    await stream.start()
    for count in range(boundary + 2):
        await first.wait_for_verify(count + 1, "V-2")
    await mock_verifier(t, t.own_model())
    await first.peer.hang_up()
    if stats := (await stream.finish()).stats:
        t.trial.expect("S-19", "`rounds` in END is not the number of verdicts", boundary + 3, stats.rounds)


async def leader_limits(t: LiveHarness, *, boundary: int) -> None:
    """A stop token ends each stream, long before `max_tokens` or `max_context`."""
    for limit in wide_limits(boundary):
        verifier = await mock_verifier(t, t.own_model(), max_context=limit)
        session = solo_session(t, max_tokens=limit, max_context=limit)
        contract = replace(session.contract, stop_tokens=session.ahead(4)[-1:])
        await run_stream(t, replace(session, contract=contract))
        await verifier.peer.leave()


async def leader_draft_numbers(t: LiveHarness, *, boundary: int) -> None:
    """Use up numbers with proposals that are off the verified path, and so take no credit (D-6).

    Each round also has a correct draft token, so that the drafter stays useful and `ref` names recent numbers.
    """
    stepped = SteppedSession(t, solo_session(t, max_tokens=3 * MAX_DRAFT_ROUNDS))
    await stepped.begin(origins=False)
    drafter = await stepped.drafter()
    session = stepped.verified
    per_round = min(boundary // 16, MAX_NODES)
    while len(drafter.nodes) < boundary + 3 * per_round:
        outdated = m.Propose(position=session.position, base=session.short, tokens=(1,) * per_round)
        if drafter.credit >= 3:  # One token of the previous round may still be outstanding.
            await drafter.peer.send(drafter.proposal(session.ahead(2)), drafter.channel)
        await stepped.release()
        await drafter.receive_until(session.position)
        if drafter.error is not None or drafter.detached is not None:
            await stepped.close()
            raise Skipped("the leader released the drafter, most of whose tokens are waste (D-19)")
        drafter.nodes += [()] * per_round
        await drafter.peer.send(outdated, drafter.channel)
    await drafter.receive_pending()
    attached = drafter.detached is None
    if (stats := (await stepped.close()).stats) and attached:
        counts = (stats.drafted, stats.accepted + sum(stats.waste))
        problem = "`stats` does not count each draft token once"
        t.trial.expect("TRIE-9", problem, (len(drafter.nodes),) * 2, counts, fields="drafted accepted+waste")


async def client_stats(t: LiveHarness, *, boundary: int) -> None:
    server = await serve(t)  # A mock leader that has received the client's OPEN.
    await server.start()
    while len(server.session.committed) < len(server.stream):
        await server.send(MAX_NODES)
    count = 2 * boundary
    stats = m.Stats(rounds=len(server.stream), drafted=count, verified=count, accepted=0, waste=(0, count))
    await server.say(server.end_of(stats=stats))
    await expect_accepted(server)


async def stage_jobs(t: LiveHarness, *, boundary: int) -> None:
    head = await reserve_stage(t)
    for token in filler(boundary + 2):
        await head.compute(chain([token]))


async def _require_slots(t: LiveHarness, slots: int, context: int) -> None:
    offer = await offer_of(t)
    if (offer.slots or slots) < slots or offer.max_context < context:
        raise Skipped(f"the case needs {slots} slots and a max_context of {context} (LY-2)")


async def stage_slots(t: LiveHarness, *, boundary: int) -> None:
    """Two sequences use slots that differ only in the boundary's bit."""
    await _require_slots(t, boundary + 3, 3)
    head = await reserve_stage(t, slots=boundary + 3, max_context=3)
    await head.compute(chain([5, 6]))
    await head.compute(chain([7, 4], boundary))
    await head.compute([(2, 1, 5), (boundary + 2, boundary + 1, 5)])


async def stage_positions(t: LiveHarness, *, boundary: int) -> None:
    count = boundary + 2
    await _require_slots(t, count, count)
    head = await reserve_stage(t, slots=count, max_context=count)
    await head.compute(chain(filler(count)))


_NUMBERS = "Draft token numbers"

# Each call registers one case per integer width: (role, name, subject of the title, clauses, check, widths in bits).
for _role, _clauses in WORKER_CLAUSES.items():
    counter(_role, "max-tokens", "`max_tokens`", _clauses, worker_max_tokens, BOUNDARIES)
    for _kind, (_subject, _) in PREFIXES.items():
        counter(_role, _kind, _subject, _clauses, partial(worker_prefix, kind=_kind), (8,))
counter(Role.VERIFIER, "round", "Round numbers", "V-2", verifier_rounds, (8,))
counter(Role.DRAFTER, "credit", "Credit", "D-6 D-16", drafter_credit, (8,))
counter(Role.DRAFTER, "ref", _NUMBERS, "D-4 D-7", drafter_numbers, (8, 16))
counter(Role.LEADER, "position", "Positions", "S-8 V-4 D-7 L-4", partial(leader_prefix, offset=-1), (8, 16))
counter(Role.LEADER, "prompt", "A prompt's length", "S-7 S-9 L-4", partial(leader_prefix, offset=1), (8, 16))
counter(Role.LEADER, "round", "Round numbers and stream lengths", "V-2 L-4 S-9", leader_rounds, (8,), timeout=180.0)
counter(Role.LEADER, "limits", "`max_tokens` and `max_context`", "S-9 V-6", leader_limits, BOUNDARIES)
counter(Role.LEADER, "ref", _NUMBERS, "D-4 D-7 TRIE-9", leader_draft_numbers, (8, 16), timeout=180.0)
counter(Role.CLIENT, "stats", "The counters in END", "R-5", client_stats, (32,))
counter(Role.STAGE, "job", "Job numbers", "LY-4 LY-5", stage_jobs, (8,))
counter(Role.STAGE, "slot", "Slot numbers", "LY-4", stage_slots, (8, 16))
counter(Role.STAGE, "position", "Positions, and rows in one message", "LY-4", stage_positions, (8,))
