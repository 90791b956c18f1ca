"""Integer overflow cases for a ledger's views, heights and positions: at a voter, in a takeover and at a client.

Each drives a counter past ``boundary``, the lowest value that does not fit in a u8, u16 or i32.
"""

from __future__ import annotations

from functools import partial

from conformance.live._kit.client import resume
from conformance.live._kit.counters import (
    GROUP_SIZE,
    LEDGER_COUNTERS,
    PROMPT,
    Start,
    cross_boundary,
    expect_stale,
    write_log,
)
from conformance.live._kit.dimensions import BOUNDARIES, WITH_VOTERS, counter
from conformance.live._kit.failover import mock_group
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.quorum import disconnect, lock_voters, wait_for_enlist
from conformance.live._kit.recovery import TAKEOVER_TIMEOUT_S
from conformance.live._kit.verifier import mock_verifier
from conformance.live._kit.voter import Log
from dsdproto.registry import ErrorCode, Finish, Role
from dsdproto.wire import messages as m


async def voter_ledger(t: LiveHarness, *, boundary: int, field: str) -> None:
    """Check that a voter still orders views, reports its log and serves clients once ``field`` is past the boundary."""
    start = Start.below(boundary, field)
    group = await make_group(t, prompt=PROMPT, max_tokens=start.position + 2)
    second, log = await cross_boundary(group, start)
    await disconnect(second.peer)
    await expect_stale(group, start.view)
    last = await group.lead(m.U32, len(log) - 1)
    group.check_report(last.answer, second.view, second.height, log, len(log), len(log) - 1)
    await last.prepare(log, (5,), int(Finish.LENGTH))
    await last.commit()
    for prefix in (PROMPT, log):
        reader = await resume(t, group, prefix)
        await reader.started(m.U32)
        await reader.read_to((*log, 5))
        await reader.ends(int(Finish.LENGTH))


async def takeover(t: LiveHarness, *, boundary: int, field: str) -> None:
    """The node's own log ends below the boundary, and another voter reports a better one beyond it."""
    await lock_voters(t)
    start = Start.below(boundary, field)
    context = start.position + 16
    group = await make_group(t, prompt=PROMPT, max_tokens=start.position + 2, max_context=context)
    first, log = await write_log(group, start)
    await disconnect(first.peer)
    second = await group.lead(start.view + GROUP_SIZE, len(log))
    await mock_verifier(t, t.own_model(), max_context=context)
    peer = await t.connect(Role.VOTER, identity=group.last)
    await disconnect(second.peer)
    voter = await wait_for_enlist(t, peer, group.session, "Q-41", within=TAKEOVER_TIMEOUT_S)
    view = voter.enlist.view
    if view < second.view or view % GROUP_SIZE != 1:
        t.trial.failed("Q-2", "the node requests a view that is stale or not its own", second.view + 1, view)
    best = Log(second.view if field == "view" else start.view, start.height + 1, (*log[1:], 6))
    await voter.report(best)
    prepare = await voter.expect(m.Prepare, "Q-32")
    if prepare.height <= best.height or prepare.tokens[: len(best.tokens)] != best.tokens:
        reason = "the first PREPARE does not continue the best log"
        t.trial.failed("Q-31", reason, f"its tokens, at height {best.height + 1}", f"height {prepare.height}")
    await voter.vote(prepare)
    while prepare.finish is None:
        prepare = await voter.expect(m.Prepare, "Q-33")
        await voter.vote(prepare)
    await voter.wait_for_commit(prepare.height, "Q-39")


async def client_view(t: LiveHarness, *, boundary: int) -> None:
    group = await mock_group(t, blocks=0)
    server = group.serving
    await server.peer.hang_up()
    for view in (boundary - 1, boundary):
        resumed = await group.anywhere()  # Waits for the client's RESUME at any voter.
        server.peer = resumed.peer
        server.channel = resumed.channel
        await server.say(server.opened_of(view=view))
        await server.say(m.Error(code=int(ErrorCode.VIEW_STALE), clause="Q-54", text="simulated by the suite"))
    await group.go_on(await group.anywhere(), m.U32)


for _field, _widths in LEDGER_COUNTERS.items():
    _check = partial(voter_ledger, field=_field)
    counter(Role.VOTER, _field, f"A ledger's {_field}", "Q-13 Q-17 Q-23 Q-39 Q-50", _check, _widths)
    _check = partial(takeover, field=_field)
    _subject = f"A takeover with a {_field}"
    counter(Role.LEADER, f"takeover-{_field}", _subject, "Q-31 Q-32 Q-34 Q-2", _check, _widths, **WITH_VOTERS)
counter(Role.CLIENT, "view", "The view in OPENED", "Q-53 R-5", client_view, BOUNDARIES)
