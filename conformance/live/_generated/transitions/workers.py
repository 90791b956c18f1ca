"""Conformance cases that interrupt a drafter, verifier or pipeline stage, and continue on a new channel.

The session's limits must still apply there, and the per-channel counters must restart.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

import trio

from conformance.live._kit.dimensions import TRANSITIONS, register, require_payload
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import chain, reserve_stage
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import disconnect, error_of
from conformance.live._kit.solo import WATCH_S
from conformance.verdict import Skipped
from dsdproto.registry import DetachReason, ErrorCode, Role
from dsdproto.wire import messages as m

Interrupt = Callable[[LiveHarness, Peer, int], Awaitable[Peer]]
"""Closes a channel, and returns the link on which to continue."""
MAX_FILLED_CONTEXT = 1 << 17  # Longest context that the suite fills, in tokens.
CLOSING = {
    Role.DRAFTER: m.Detach(reason=int(DetachReason.LEAVING)),
    Role.VERIFIER: m.Release(),
    Role.STAGE: m.Vacate(),
}


async def _close(t: LiveHarness, peer: Peer, channel: int) -> Peer:
    await peer.send(CLOSING[t.role], channel)
    return peer


async def _error(t: LiveHarness, peer: Peer, channel: int) -> Peer:
    await peer.send(error_of(ErrorCode.COMPUTE_FAILED), channel)
    return peer


async def _reconnect(t: LiveHarness, peer: Peer, channel: int) -> Peer:
    await disconnect(peer)
    return await t.connect(identity=peer.identity, instance=peer.hello.instance, features=peer.hello.features)


async def verifier_length(t: LiveHarness, *, interrupt: Interrupt, fills_context: bool = False) -> None:
    """Check that a stream ends at `max_tokens` or `max_context` although it was reassigned twice."""
    peer = await t.connect()
    if fills_context:
        context = await t.max_context()
        if context > MAX_FILLED_CONTEXT:
            raise Skipped(f"a max_context of {context} takes too long to fill (S-9)")
        require_payload(peer, context)
        session = await t.session(prompt=(5,) * (context - 4))
    else:
        session = await t.session(max_tokens=4)
    verifier = await assign(peer, session)
    for _ in range(2):
        await verifier.ask()  # Run one VERIFY round and check its verdict.
        verifier = await assign(await interrupt(t, verifier.peer, verifier.channel), session)
    while session.finish_at(session.tokens) is None:
        await verifier.ask(session.drafts(min(4, session.max_context - session.position)))
    # Deliberately invalid, so exempt from the suite's own checks.
    await verifier.peer.send(verifier.request(), verifier.channel, "after the end of the stream", wild=True)
    await verifier.peer.refused(verifier.channel, "V-3", ErrorCode.MESSAGE_UNEXPECTED)


async def drafter_credit(t: LiveHarness, *, interrupt: Interrupt) -> None:
    """Reattach a drafter while it has drafts outstanding, and check that it obeys a lower flow-control limit."""
    session = await t.session(max_tokens=60)
    model = await t.model()
    first = await attach(await t.connect(), session, model, credit=8)
    await first.chance()  # Wait for a first draft, if the drafter sends any.
    peer = await interrupt(t, first.peer, first.channel)
    if peer is first.peer:  # D-13 forbids attaching the same session again on this link.
        session = replace(session, id=t.rng.randbytes(16))
    second = await attach(peer, session, model, credit=2)
    await second.works()  # The drafter must propose, or at least accept an ADVANCE.
    await trio.sleep(WATCH_S)
    await second.take_waiting()  # Check the proposals received so far.
    await second.follows()  # A valid ADVANCE must be accepted, and a misplaced one refused.


async def stage_limit(t: LiveHarness, *, interrupt: Interrupt, limit: str) -> None:
    """Reserve a pipeline stage again with a lower slot or context limit, and check that it rejects rows beyond it."""
    first = await reserve_stage(t)
    await first.compute(chain([5, 6, 7, 4]))
    smaller: dict[str, Any] = {limit: 2}
    second = await reserve_stage(t, await interrupt(t, first.peer, first.channel), **smaller)
    await second.compute(chain([6, 5]))
    rows = second.make_request([(2, 1, 5), (3, 2, 5)])
    await second.peer.send(rows, second.channel, f"beyond `{limit}`", wild=True)
    await second.peer.refused(second.channel, "LY-4", ErrorCode.MESSAGE_INVALID)


async def pause_holds(t: LiveHarness, *, tokens: int, window: int | None) -> None:
    """Check that a drafter paused by zero flow-control credit stays paused when later updates omit the credit."""
    session = await t.session(max_tokens=60)
    drafter = await attach(await t.connect(), session, await t.model(), credit=1)
    await drafter.gather(1)  # Wait for one draft token.
    await drafter.advance((), credit=0)
    await drafter.advance(session.other(session.tokens))  # `other` picks a token that the target would not choose.
    await drafter.advance(session.ahead(tokens), window=window)
    await drafter.peer.alive("H-2")
    await drafter.peer.silent(drafter.channel, "D-6", WATCH_S)
    await drafter.advance((), credit=1)
    await drafter.gather(1)


INTERRUPTIONS = {"close": _close, "error": _error, "reconnect": _reconnect}
# Columns: role under test, case name, title, clauses, check.
CHECKS: tuple[tuple[Role, str, str, str, Callable[..., Awaitable[None]]], ...] = (
    (Role.VERIFIER, "length", "Rounds restart, but `max_tokens` does not", "S-9 V-2 V-3", verifier_length),
    (Role.VERIFIER, "context", "`max_context` still applies", "S-9", partial(verifier_length, fills_context=True)),
    (Role.DRAFTER, "credit", "Credit and draft token numbers restart", "D-6 D-4", drafter_credit),
    (Role.STAGE, "slots", "The new seat's `slots` applies", "LY-3 LY-4", partial(stage_limit, limit="slots")),
    (Role.STAGE, "context", "The new seat's context applies", "LY-3 LY-4", partial(stage_limit, limit="max_context")),
)
ADVANCES = {"tokens": (2, None), "window": (0, 8), "tokens-and-window": (2, 8)}  # (token count, window)

for _role, _name, _title, _clauses, _check in CHECKS:
    for _how, _interrupt in INTERRUPTIONS.items():
        _bound = partial(_check, interrupt=_interrupt)
        register(TRANSITIONS, _role, f"{_name}-after-{_how}", f"{_title} (after: {_how})", _clauses, _bound)
for _name, (_tokens, _window) in ADVANCES.items():
    _title = f"A credit of 0 holds after an ADVANCE with only {_name.replace('-', ' ')}"
    _check = partial(pause_holds, tokens=_tokens, window=_window)
    register(TRANSITIONS, Role.DRAFTER, f"pause-after-{_name}", _title, "D-6", _check)
