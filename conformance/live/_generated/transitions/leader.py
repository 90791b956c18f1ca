"""A leader's limits hold in each state of a session, and a closed channel frees its place in `max_channels`."""

from __future__ import annotations

from functools import partial

import trio

from conformance.live._kit.client import open_stream, quorum_session, run_stream, solo_session
from conformance.live._kit.dimensions import TRANSITIONS, WITH_VOTERS, filler, register, require_payload
from conformance.live._kit.drafter import DraftSession, mock_drafter, silent
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import described
from conformance.live._kit.quorum import MAX_UNCOMMITTED, disconnect, error_of, open_group, wait_for_enlist
from conformance.live._kit.recovery import TAKEOVER_TIMEOUT_S, prepare_takeover
from conformance.live._kit.register import Recovery
from conformance.live._kit.solo import WATCH_S, run_until_paused
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.live._kit.voter import VOTER_TIMEOUT_S
from conformance.verdict import Failed, Skipped
from dsdproto.registry import MAX_NODES, DetachReason, ErrorCode, Role
from dsdproto.wire import messages as m

STATES = ("assigning", "running", "failing-over", "reassigning", "reassigned")
MIN_PAYLOAD = 1 << 16


class _SessionDriver:
    """Takes a session through STATES. No verdict is sent, so the verified prefix stays the prompt."""

    def __init__(self, t: LiveHarness) -> None:
        self._t = t
        self._entered = 0
        self.session = solo_session(t, max_tokens=400)

    async def advance_to(self, state: str) -> None:
        """Reach ``state``. In order: a verifier gets ASSIGN, accepts, disconnects; a second gets ASSIGN, accepts."""
        t = self._t
        model = self.session.model
        for step in STATES[self._entered : STATES.index(state) + 1]:
            self._entered += 1
            if step in ("assigning", "reassigning"):
                self._verifier = await t.connect(Role.VERIFIER, models=(model.offer(),))
                if step == "assigning":
                    await open_stream(t, self.session, max_drafters=1)
                self._channel, _ = await self._verifier.opening(m.Assign, "L-4")
            elif step == "failing-over":
                await disconnect(self._verifier)
            else:
                await self._verifier.send(MockVerifier(t, self._verifier, model).assigned(), self._channel)
                await self._verifier.expect(m.Verify, self._channel, "L-6")


async def max_drafters(t: LiveHarness, *, state: str) -> None:
    """A third drafter connects in ``state``. The referee reports a second ATTACH."""
    add_drafter = partial(mock_drafter, t, t.own_model().drafter(), silent)
    await add_drafter()
    await add_drafter()
    await _SessionDriver(t).advance_to(state)
    await add_drafter()
    await trio.sleep(WATCH_S)


async def unique_id(t: LiveHarness, *, state: str) -> None:
    driver = _SessionDriver(t)
    await driver.advance_to(state)
    duplicate = await open_stream(t, driver.session)
    # Without a verifier, the OPEN also violates L-3 or S-3 (E-9).
    others = (ErrorCode.MODEL_UNAVAILABLE, ErrorCode.VOCABULARY_MISMATCH) if state == "failing-over" else ()
    await duplicate.peer.refused(duplicate.channel, "S-1", ErrorCode.SESSION_EXISTS, *others)


async def credit(t: LiveHarness, *, state: str) -> None:
    """A draft token sent before the change of state still counts against the drafter's flow control limit after it."""
    driver = _SessionDriver(t)
    model = t.own_model()
    peer = await t.connect(Role.DRAFTER, models=(model.drafter().offer(),))
    await driver.advance_to("running")
    channel, attach = await peer.opening(m.Attach, "L-12")
    drafter = DraftSession.of(peer, channel, attach, model)
    session = drafter.session
    await drafter.answer()  # Send ATTACHED.
    drafter.require_credit(1)
    await drafter.propose((1,), base=session.prompt)
    await driver.advance_to(state)
    await drafter.receive_pending()
    if drafter.detached is not None or drafter.credit_left >= MAX_NODES:
        raise Skipped("the leader released the drafter, or gave more credit than one PROPOSE can use (D-6, D-19)")
    # Deliberately invalid, so exempt from the suite's own checks.
    await drafter.say(drafter.proposal(filler(drafter.credit_left + 1), base=session.prompt), wild=True)
    await drafter.refused("D-6", ErrorCode.CREDIT_EXCEEDED)


async def detached_drafter(t: LiveHarness, *, state: str) -> None:
    """A new peer makes the leader look for drafters. The suite's protocol checker reports a second ATTACH."""
    driver = _SessionDriver(t)
    model = t.own_model().drafter()
    peer = await t.connect(Role.DRAFTER, models=(model.offer(),))
    await driver.advance_to("running")
    channel, _ = await peer.opening(m.Attach, "L-12")
    await peer.send(m.Attached(model=model.name), channel)
    await peer.send(m.Detach(reason=int(DetachReason.LEAVING)), channel)
    await peer.alive("H-2")  # A PING round trip ensures that the leader has read the DETACH.
    await driver.advance_to(state)
    await t.connect(Role.DRAFTER)
    await trio.sleep(WATCH_S)


async def full_channels(t: LiveHarness) -> None:
    """A leader may queue the second session. If it refuses, the reason is capacity, so that the client can retry."""
    verifier, first = await run_until_paused(t, solo_session(t, max_tokens=2), verdicts=0, connect={"max_channels": 1})
    second = await open_stream(t, solo_session(t, max_tokens=2))
    await second.peer.alive("H-2")
    await trio.sleep(WATCH_S)
    verifier.allow()
    await first.finish()
    response = (await second.peer.anything(second.channel, "L-2", "OPENED or ERROR")).message
    if isinstance(response, m.Error) and response.code != ErrorCode.OVERLOADED:
        raise Failed("L-2", "wrong error for a verifier without a free channel", "OVERLOADED", described(response))


async def channel_freed(t: LiveHarness, *, how: str) -> None:
    model = t.own_model()
    peer = await t.connect(Role.VERIFIER, models=(model.offer(),), max_channels=1)
    verifier = MockVerifier(t, peer, model)
    stream = await open_stream(t, solo_session(t))
    channel, _ = await peer.opening(m.Assign, "L-1")
    if how == "refusal":
        await peer.send(error_of(ErrorCode.CONTEXT_TOO_LONG), channel)
        await stream.peer.refused(stream.channel, "L-3", ErrorCode.CONTEXT_TOO_LONG)
    else:
        if how != "early-close":
            await peer.send(verifier.assigned(), channel)
            await peer.expect(m.Verify, channel, "L-6")
        await stream.peer.send(error_of(ErrorCode.COMPUTE_FAILED) if how == "error" else m.Close(), stream.channel)
        await peer.expect(m.Release, channel, "L-13")
    t.nursery.start_soon(verifier.serve)
    await run_stream(t, solo_session(t, max_tokens=2))


async def successor_channels(t: LiveHarness) -> None:
    """Two sessions fail over to a verifier with one channel. The suite's protocol checker reports a second ASSIGN."""
    first, _ = await run_until_paused(t, solo_session(t), verdicts=0)
    await (await open_stream(t, solo_session(t))).start()
    successor = await mock_verifier(t, t.own_model(), allowed=0, connect={"max_channels": 1})
    await first.peer.hang_up()
    await successor.wait_for_verify(1, "L-4")
    await trio.sleep(WATCH_S)


async def successor_payload(t: LiveHarness) -> None:
    """The verifier returns with a `max_payload` that ASSIGN would exceed."""
    length = MIN_PAYLOAD // 3
    require_payload(await t.connect(), length)
    session = solo_session(t, prompt=filler(length), max_tokens=1, max_context=MIN_PAYLOAD)
    first, _ = await run_until_paused(t, session, verdicts=0, max_context=MIN_PAYLOAD)
    await disconnect(first.peer)
    hello = {"identity": first.peer.identity, "max_payload": MIN_PAYLOAD}
    successor = await mock_verifier(t, session.model, max_context=MIN_PAYLOAD, connect=hello)
    await trio.sleep(WATCH_S)
    t.trial.expect("L-11", "ASSIGN exceeds the max_payload of the new connection", 0, len(successor.assigns))


async def pipeline(t: LiveHarness, *, after: Recovery) -> None:
    """Verdicts arrive at once and votes never, until the leader pauses or gives up on its voter."""
    await t.need_role(Role.VOTER)
    max_tokens = 4 * MAX_UNCOMMITTED
    if after is Recovery.TAKEOVER:
        before = await prepare_takeover(t, max_tokens=max_tokens)
        await mock_verifier(t, t.own_model())
        peer = await t.connect(Role.VOTER, identity=before.group.last)
        await disconnect(before.leading.peer)
        voter = await wait_for_enlist(t, peer, before.group.session, "Q-41", within=TAKEOVER_TIMEOUT_S)
        await voter.report()
    else:
        await t.keep("voters")  # Keep other cases from connecting voters until this one ends.
        first = await mock_verifier(t, t.own_model(), allowed=0)
        _, voter, _ = await open_group(t, quorum_session(t, max_tokens=max_tokens))
        await mock_verifier(t, t.own_model())
        await first.peer.hang_up()
    lowest = (await voter.expect(m.Prepare, "Q-33")).height
    with trio.move_on_after(VOTER_TIMEOUT_S):
        while (arrival := await voter.peer.next(voter.channel)) and isinstance(arrival.message, m.Prepare):
            if arrival.message.height - lowest > MAX_UNCOMMITTED:
                raise Failed("Q-36", f"the leader proposes more than {MAX_UNCOMMITTED} blocks without a vote")


CHECKS = (  # Columns: case name, title, clauses, check, states in which to run it.
    ("max-drafters", "`max_drafters` applies", "ROLE-1", max_drafters, STATES),
    ("unique-id", "The session's id stays in use", "S-1", unique_id, STATES),
    ("credit", "Outstanding draft tokens still count", "D-6", credit, STATES[1:]),
    ("detached", "A drafter that left is not attached again", "D-13", detached_drafter, STATES[2:]),
)
_register = partial(register, TRANSITIONS, Role.LEADER)

for _name, _title, _clauses, _check, _states in CHECKS:
    for _state in _states:
        _register(f"{_name}-when-{_state}", f"{_title} (state: {_state})", _clauses, partial(_check, state=_state))
for _how in ("refusal", "early-close", "close", "error"):
    _title = f"A closed channel no longer counts against `max_channels` (after: {_how})"
    _register(f"channel-freed-after-{_how}", _title, "CH-5 CH-8", partial(channel_freed, how=_how))
for _after in (Recovery.REASSIGNMENT, Recovery.TAKEOVER):
    _title = f"Uncommitted blocks are limited (after: {_after})"
    _register(f"pipeline-after-{_after}", _title, "Q-36", partial(pipeline, after=_after), **WITH_VOTERS)
_register("channels-full", "A session that finds no free channel waits or gets OVERLOADED", "L-2 CH-5", full_channels)
_register("max-channels-after-failover", "The next verifier's `max_channels` applies", "CH-5", successor_channels)
_register("max-payload-after-failover", "The next verifier's `max_payload` applies", "L-11 F-2", successor_payload)
