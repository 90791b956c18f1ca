"""Drafter cases for section 12: boundary values, and state that an ADVANCE must leave unchanged.

The suite plays the leader, and records each node of the draft tree as its whole token sequence. ADVANCE extends the
drafter's prefix, first to the tree node numbered `ref` (0 for none) and then by explicit tokens.
"""

from __future__ import annotations

import trio

from conformance.live._session_helpers import live_case
from conformance.live.cases_drafter import _attached
from conformance.live.cases_drafter import _drafted as attach_with_drafts
from conformance.live.cases_drafter import _goes_on as expect_progress
from conformance.live.cases_drafter import settle as read_until_idle
from conformance.live.cases_drafter_refusals import attach_of
from conformance.live.drafting import attach
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Skipped
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Advance, Attached, Error

MAX_FILLED_CONTEXT = 1 << 17
"""Longest context that the suite fills, in tokens."""
ROUND_S = 1.0
"""Seconds between two ADVANCE messages: long enough for a drafter to collect nodes for the next one (clause D-17)."""


@live_case("drafter/context-at-its-end",
           "A prefix that leaves context for one token is accepted; a longer one is refused", "D-2")  # fmt: skip
async def context_at_its_end(t: LiveHarness) -> None:
    limit, peer = await t.max_context(), await t.connect(Role.LEADER)
    if limit > MAX_FILLED_CONTEXT:
        raise Skipped(f"max_context is {limit}; the suite fills contexts of at most {MAX_FILLED_CONTEXT} tokens")
    session = await t.session(prompt=(4,) * (limit - 3), max_tokens=40)
    session.extend((5, 6, 7))
    await peer.refused(await peer.open(attach_of(session, credit=0)), "D-2", ErrorCode.CONTEXT_TOO_LONG)
    session = await t.session(prompt=(4,) * (limit - 3), max_tokens=40)
    session.extend((5, 6))
    channel = await peer.open(attach_of(session, credit=0))
    arrival = await peer.anything(channel, "D-2", "ATTACHED")
    if isinstance(arrival.message, Error) and arrival.message.code == ErrorCode.OVERLOADED:
        raise Skipped("the drafter is too busy with other sessions to hold a prefix this long")
    peer.put_back(arrival)
    await peer.expect(Attached, channel, "D-2")


@live_case("drafter/advance-any-id", "ADVANCE may carry the lowest and highest id, and 256 tokens after `ref`", "D-7")
async def advance_any_id(t: LiveHarness) -> None:
    leader = await attach_with_drafts(t, chain=1, max_tokens=400)
    node = leader.ahead[0][leader.session.position :]  # The first draft that extends the current prefix.
    ref = leader.nodes.index(leader.ahead[0]) + 1
    await leader.advance((*node, 0, *(leader.model.v - 1,) * 255), ref=ref)  # `v` is the vocabulary size.
    await leader.follows()  # A valid ADVANCE must be accepted, and a misplaced one refused.


@live_case("drafter/advance-empty", "An empty path changes no draft node, node number or outstanding count", "D-7",
           "D-6")  # fmt: skip
async def advance_empty(t: LiveHarness) -> None:
    """After two ADVANCE messages without tokens, the longest pending draft can still be accepted by its number."""
    leader = await attach_with_drafts(t, credit=3)
    deepest = max(leader.ahead, key=len)
    await leader.advance((), window=1)
    await leader.advance(())
    await read_until_idle(leader)
    await leader.advance(deepest[leader.session.position :], ref=leader.nodes.index(deepest) + 1)
    await expect_progress(leader)


@live_case("drafter/advance-node-off-path", "A `ref` that an earlier ADVANCE left off the path is refused", "D-7")
async def advance_node_off_path(t: LiveHarness) -> None:
    """Advance by a token that starts none of the pending drafts, then refer to one of those discarded drafts."""
    leader = await attach_with_drafts(t)
    deepest, first_ids = max(leader.ahead, key=len), {node[leader.session.position] for node in leader.ahead}
    await leader.advance((next(token for token in range(leader.model.v) if token not in first_ids),))
    wrong = Advance(position=len(deepest), ref=leader.nodes.index(deepest) + 1, tokens=())
    await leader.peer.send(wrong, leader.channel, "violates D-7")
    await leader.refused("D-7", ErrorCode.ADVANCE_INVALID)


@live_case("drafter/advance-wrong-in-part",
           "ADVANCE is refused for an unknown `ref`, a wrong position or one invalid token", "D-7")  # fmt: skip
async def advance_wrong_in_part(t: LiveHarness) -> None:
    peer, model = await t.connect(Role.LEADER), await t.model()
    for steps, ref, tokens in ((0, 1, ()), (1, 1, ()), (1, 0, ()), (-1, 0, ()), (3, 0, (4, model.v, 5))):
        session = await t.session(max_tokens=40)
        leader = await attach(peer, session, model, credit=0)
        wrong = Advance(position=session.position + steps, ref=ref, tokens=tokens)
        await peer.send(wrong, leader.channel, "violates D-7")
        await leader.refused("D-7", ErrorCode.ADVANCE_INVALID)


@live_case("drafter/credit-with-a-step", "Credit set by an ADVANCE that moves the prefix stays in force", "D-6", "D-7")
async def credit_persists_after_advance(t: LiveHarness) -> None:
    leader = await _attached(t)
    before = len(leader.nodes)
    for credit in (0, None):
        # `other` picks a token that the target would not choose.
        await leader.advance(leader.session.other(leader.session.tokens), credit=credit)
    await leader.peer.alive("H-2")
    await read_until_idle(leader)
    new = [node for node in leader.nodes[before:] if node in leader.ahead]
    t.trial.expect("D-6", "the drafter proposes new tokens after ADVANCE set its token allowance to 0", 0, len(new))


@live_case("drafter/credit-lowered-for-long", "No PROPOSE while the count is at a lowered credit", "D-6",
           since="draft-4")  # fmt: skip
async def credit_lowered_for_long(t: LiveHarness) -> None:
    leader = await attach_with_drafts(t)
    position, before = leader.session.position, len(leader.nodes)
    await leader.advance(max(leader.ahead, key=len)[position : position + 1], credit=1)
    await read_until_idle(leader)
    new = [node for node in leader.nodes[before:] if node in leader.ahead]
    t.trial.expect("D-6", "the drafter proposes new tokens although its token allowance is used up", 0, len(new))


@live_case("drafter/credit-lowered-in-a-round", "A drafter does not send buffered nodes once its credit drops to 0",
           "D-6", since="draft-4", waits=2 * ROUND_S)  # fmt: skip
async def credit_lowered_in_a_round(t: LiveHarness) -> None:
    """The suite's protocol checker detects the violation, because it knows when the drafter has read the ADVANCE."""
    peer, model = await t.connect(Role.LEADER), await t.model()
    leaders = [
        await attach(peer, await t.session(max_tokens=80, temperature=0), model, credit=11, window=window, width=3)
        for window in (3, 4, 6, 7)
    ]
    round_s = max(ROUND_S, t.trial.seconds(ROUND_S))
    for pause in (0.0, round_s):
        await trio.sleep(pause)
        for leader in leaders:
            await leader.chance()  # Wait for a first draft, if the drafter sends any.
            await leader.take_waiting()  # Check the proposals received so far.
            await leader.advance(max(leader.ahead, key=len, default=())[leader.session.position :])
    await trio.sleep(round_s / 8)
    for leader in leaders:
        await leader.advance((), credit=0)
    await peer.alive("H-2")
    await trio.sleep(round_s)
