"""Cases that check that a session's timeouts are cancelled on recovery, and restart from zero at the next failure.

The node chooses each timeout's duration, so a case first measures it in a session that never recovers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from conformance.case import Level
from conformance.live._kit.client import open_stream, quorum_session, resume_at, solo_session
from conformance.live._kit.dimensions import TRANSITIONS, WITH_VOTERS, Check, register
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import serve_resumable
from conformance.live._kit.quorum import disconnect, error_of, lock_voters, open_group, start_group, wait_for_enlist
from conformance.live._kit.recovery import TAKEOVER_TIMEOUT_S, prepare_takeover
from conformance.live._kit.solo import expect_session_error, run_until_paused
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.live._kit.voter import mock_voter
from conformance.verdict import Failed, Skipped
from dsdproto.registry import DismissReason, ErrorCode, Role
from dsdproto.wire import messages as m

MAX_TIMEOUT_S = 30.0
OUTAGE_FRACTIONS = (0.5, 0.4)
"""Lengths of the first outage, as fractions of the timeout. The second is tried only if the first fails."""
MIN_RATIO = 0.7
"""Lowest passing ratio of the second timeout to the first. A timer that does not restart gives 1 - fraction."""
Outage = Callable[[LiveHarness, float | None], Awaitable[float]]
"""Causes an outage of the given seconds (None: skip it), then a permanent one. Returns the measured timeout."""


async def _measure_seconds(expiry: Awaitable[object]) -> float:
    began = trio.current_time()
    await expiry
    return trio.current_time() - began


async def _without_verifier(t: LiveHarness, outage_s: float | None) -> float:
    """Return the seconds until the leader fails a session that has lost its verifier."""
    # The verifier withholds its verdicts.
    verifier, stream = await run_until_paused(t, solo_session(t), verdicts=0)
    if outage_s is not None:
        await verifier.peer.hang_up()
        await trio.sleep(outage_s)
        # The verifier pauses after one verdict.
        verifier = await mock_verifier(t, t.own_model(), allowed=1)
        await stream.step()
    await verifier.peer.hang_up()
    return await _measure_seconds(expect_session_error(stream, "L-4", ErrorCode.VERIFIER_LOST, MAX_TIMEOUT_S))


async def _without_majority(t: LiveHarness, outage_s: float | None) -> float:
    """Return the seconds until the leader fails a session that has lost its majority of voters."""
    if outage_s is None:
        await lock_voters(t)
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
    session = quorum_session(t)
    stream, voter, other = await open_group(t, session)
    await other.peer.hang_up()
    if outage_s is not None:
        await voter.peer.hang_up()
        await trio.sleep(outage_s)
        voter = await wait_for_enlist(t, await t.connect(Role.VOTER, identity=voter.peer.identity), session, "Q-44")
        await voter.report()
        verifier.allow(1)
        await voter.vote(await voter.expect(m.Prepare, "Q-33"))
        await stream.step()
        await trio.sleep(outage_s / 2)  # A leader may check for a majority only periodically.
    await voter.peer.hang_up()
    return await _measure_seconds(expect_session_error(stream, "Q-43", ErrorCode.QUORUM_LOST, MAX_TIMEOUT_S))


async def _without_vote(t: LiveHarness, outage_s: float | None) -> float:
    """Return the seconds until the leader times out a voter that does not vote. The other one keeps the majority."""
    if outage_s is None:
        await lock_voters(t)
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
    healthy = await mock_voter(t, t.own_model())
    peer = await t.connect(Role.VOTER)
    session = quorum_session(t)
    await open_stream(t, session)
    voter = await wait_for_enlist(t, peer, session, "Q-30")
    await voter.report()
    verifier.allow(1)
    prepare = await voter.expect(m.Prepare, "Q-33")
    if outage_s is not None:
        await trio.sleep(outage_s)
        await voter.vote(prepare)
        await trio.sleep(outage_s / 2)  # Otherwise the next PREPARE can come just before a periodic check.
        verifier.allow(2)
        await voter.expect(m.Prepare, "Q-33")
    seconds = await _measure_seconds(voter.expect(m.Error, "Q-44"))
    await peer.hang_up()
    await healthy.peer.hang_up()
    return seconds


async def _silent_voter(t: LiveHarness, outage_s: float | None) -> float:
    """Return the seconds until a resumed client gives up on a voter that sends nothing."""
    if Role.LEADER in (await t.hello()).roles:
        raise Skipped("the node is also a leader, and would enlist this case's voters")
    server = await serve_resumable(t)  # A mock leader that has received the client's OPEN.
    await server.start()
    await server.interrupt()  # Drop the leader, so that the client resumes at a voter.
    await server.start()
    if outage_s is not None:
        await trio.sleep(outage_s)
        await server.send(1)
    return await _measure_seconds(
        server.peer.refused(server.channel, "Q-53", ErrorCode.COMPUTE_FAILED, within=MAX_TIMEOUT_S)
    )


async def timeout_restarts(t: LiveHarness, *, outage: Outage, clause: str) -> None:
    """Measure a timeout without and with an earlier outage, and fail if the outage shortens it.

    If a node checks its timeout periodically, the result also depends on when in that period the failure begins.
    An outage of another length shifts that moment, while a timer that does not restart is short after both.
    """
    first_s = await outage(t, None)
    for fraction in OUTAGE_FRACTIONS:
        t.forget_own_model()
        second_s = await outage(t, fraction * first_s)
        if second_s >= MIN_RATIO * first_s:
            return
    reason = "the timeout does not restart after a recovery"
    raise Failed(clause, reason, f"about {first_s:.1f} s, as without one", f"{second_s:.1f} s", timed=True)


async def enlist_timeout(t: LiveHarness) -> None:
    """A voter never answers ENLIST. The leader must time out both the first attempt and the retry."""
    await lock_voters(t)
    await mock_verifier(t, t.own_model(), allowed=0)
    session = quorum_session(t)
    _, silent, other = await start_group(t, session)
    await other.report()
    await silent.expect(m.Error, "Q-44")
    again = await wait_for_enlist(t, silent.peer, session, "Q-44")
    await again.expect(m.Error, "Q-44")


async def resigns_after_takeover(t: LiveHarness, *, lost: Role) -> None:
    """The node takes over as leader, commits a block, and loses its other voter or its verifier. It must resign."""
    await t.need_role(Role.VOTER)
    setup = await prepare_takeover(t)
    verifier = await t.connect(Role.VERIFIER, models=(t.own_model().offer(),))
    peer = await t.connect(Role.VOTER, identity=setup.group.last)
    await disconnect(setup.leading.peer)
    voter = await wait_for_enlist(t, peer, setup.group.session, "Q-41", within=TAKEOVER_TIMEOUT_S)
    await voter.report()
    channel, _ = await verifier.opening(m.Assign, "Q-30")
    await verifier.send(MockVerifier(t, verifier, t.own_model()).assigned(), channel)
    await verifier.expect(m.Verify, channel, "L-6")
    prepare = await voter.expect(m.Prepare, "Q-32")
    await voter.vote(prepare)
    await voter.wait_for_commit(prepare.height, "Q-39")
    if lost is Role.VOTER:
        await peer.hang_up()
        await verifier.expect(m.Release, channel, "Q-43", within=MAX_TIMEOUT_S)
    else:
        await verifier.hang_up()
        await peer.expect(m.Dismiss, voter.channel, "Q-43", within=MAX_TIMEOUT_S)


async def suspects_again(t: LiveHarness, *, how: str) -> None:
    """The node's takeover fails. A later leader replicates a block and is lost too, so the node must try again."""
    setup = await prepare_takeover(t)
    group = setup.group
    await mock_verifier(t, t.own_model())
    peer = await t.connect(Role.VOTER, identity=group.last)
    await disconnect(setup.leading.peer)
    attempt = await wait_for_enlist(t, peer, group.session, "Q-41", within=TAKEOVER_TIMEOUT_S)
    await attempt.say(error_of(ErrorCode.VIEW_STALE))
    view = 30
    leader = await group.lead(view)
    await leader.prepare(setup.log, (group.session.say(setup.log),))
    if how == "resignation":
        await leader.dismiss(int(DismissReason.RESIGNED))
    elif how == "error":
        await leader.peer.send(error_of(ErrorCode.COMPUTE_FAILED), leader.channel)
    else:
        await leader.peer.hang_up()
    # Any later view will do: the node skips one if its leader is still busy with the failed attempt.
    await wait_for_enlist(t, peer, group.session, "Q-41", within=TAKEOVER_TIMEOUT_S, skip=range(view))


async def keeps_suspecting(t: LiveHarness, *, message: str) -> None:
    """A voter considers its leader failed until it accepts an ENLIST (Q-40), despite a RESUME or a refused ENLIST.

    The verifier connects last, so that the takeover cannot start before that message.
    """
    setup = await prepare_takeover(t)
    group = setup.group
    peer = await t.connect(Role.CLIENT, Role.LEADER, Role.VOTER, identity=group.last)
    await disconnect(setup.leading.peer)
    if message == "resume":
        await (await resume_at(peer, group, setup.prompt)).started()
    else:
        channel = await peer.open(group.enlist_of(0), remark="for another member's view")
        await peer.refused(channel, "Q-11", ErrorCode.LEDGER_MISMATCH)
    await mock_verifier(t, t.own_model())
    await wait_for_enlist(t, peer, group.session, "Q-41", within=TAKEOVER_TIMEOUT_S)


TIMERS = (  # Columns: role under test, timer name, clause, measuring function, case options.
    (Role.LEADER, "verifier", "L-4", _without_verifier, {"waits": 25.0, "timeout": 120.0}),
    (Role.LEADER, "resignation", "Q-43", _without_majority, WITH_VOTERS),
    (Role.LEADER, "vote", "Q-44", _without_vote, WITH_VOTERS),
    (Role.CLIENT, "silence", "Q-53", _silent_voter, {"waits": 13.0, "timeout": 120.0, "level": Level.SHOULD}),
)


def _with_voters(role: Role, name: str, title: str, clauses: str, check: Check) -> None:
    register(TRANSITIONS, role, name, title, clauses, check, **WITH_VOTERS)


for _role, _name, _clause, _outage, _options in TIMERS:
    _title = f"The {_name} timeout restarts after a recovery, and expires again"
    _check = partial(timeout_restarts, outage=_outage, clause=_clause)
    register(TRANSITIONS, _role, f"{_name}-timer-restarts", _title, _clause, _check, **_options)
_with_voters(Role.LEADER, "enlist-timer-restarts", "A repeated ENLIST also times out", "Q-44", enlist_timeout)
for _lost, _name in ((Role.VOTER, "resignation"), (Role.VERIFIER, "verifier")):
    _title = f"The {_name} timeout also applies in a later view"
    _check = partial(resigns_after_takeover, lost=_lost)
    _with_voters(Role.LEADER, f"{_name}-timer-after-takeover", _title, "Q-43", _check)
for _how in ("resignation", "error", "disconnect"):
    _title = f"Suspicion restarts with a new leader (after: {_how})"
    _with_voters(Role.VOTER, f"suspicion-after-{_how}", _title, "Q-41 Q-42", partial(suspects_again, how=_how))
for _name in ("refused-enlist", "resume"):
    _title = f"A voter keeps suspecting (after: {_name})"
    _check = partial(keeps_suspecting, message=_name)
    _with_voters(Role.VOTER, f"suspicion-after-{_name}", _title, "Q-41 Q-42", _check)
