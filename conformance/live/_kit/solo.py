"""Scripts that run a `solo` session at a leader under test, with mock verifiers that pause, fail or lie."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import trio

from conformance.live._kit.client import Stream, open_stream
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.sessions import Session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Assign, Assigned, Attach, Block, Detach, Error, Release

OVERLOADED_ERROR = Error(code=int(ErrorCode.OVERLOADED), clause="V-9", text="full, simulated by the suite")
WATCH_S = 0.2
"""Seconds to watch for a forbidden action. A slower leader goes undetected, but none fails wrongly."""


async def run_until_paused(
    t: LiveHarness, session: Session, *, verdicts: int, **options: Any
) -> tuple[MockVerifier, Stream]:
    """Start a mock verifier with ``options``, and run a session until the verifier has sent this many verdicts."""
    verifier = await mock_verifier(t, session.model, allowed=verdicts, **options)
    stream = await open_stream(t, session)
    await stream.start()
    await verifier.wait_for_verify(verdicts + 1)
    return verifier, stream


async def verifier_with_response(t: LiveHarness, answer: Error | dict[str, Any], **options: Any) -> MockVerifier:
    """Connect a mock verifier that answers ASSIGN with this ERROR, or with these fields overridden in ASSIGNED."""

    async def on_assign(_: Assign) -> Error | Assigned:
        return answer if isinstance(answer, Error) else replace(verifier.assigned(), **answer)

    verifier = await mock_verifier(t, t.own_model(), take=on_assign, **options)
    return verifier


async def expect_assigned_refused(verifier: MockVerifier, clause: str, *codes: ErrorCode) -> None:
    """Check that the leader refuses the verifier's ASSIGNED with one of ``codes``."""
    await verifier.until(
        lambda: bool(verifier.errors or verifier.requests), clause, "ASSIGNED for a wrong target is not refused"
    )
    wanted = " or ".join(code.name for code in codes)
    if verifier.requests:
        raise Failed(clause, "the leader sends VERIFY although ASSIGNED named a wrong target model", wanted, "VERIFY")
    if verifier.errors[0].code not in codes:
        raise Failed(clause, "the leader refuses a wrong target model with the wrong code", wanted, verifier.errors[0])


def has_open_session(peer: Peer) -> bool:
    """Return whether the leader has given this peer a session that is still open."""
    opened = {each.frame.channel for each in peer.arrivals if isinstance(each.message, Assign | Attach)}
    closed = {each.frame.channel for each in peer.arrivals if isinstance(each.message, Release | Detach | Error)}
    return bool(opened - closed)


def forbid_sessions(
    t: LiveHarness, peer: Peer, clause: str, why: str, kinds: tuple[type, ...] = (Assign, Attach)
) -> None:
    """Fail the case as soon as ``peer`` is given a session."""

    async def watch() -> None:
        if (opened := await peer.next_opening(*kinds)) is not None:
            raise Failed(clause, f"{peer.name} is given a session, though {why}", "nothing", described(opened[1]))

    t.nursery.start_soon(watch)


async def expect_session_error(stream: Stream, clause: str, code: ErrorCode, within: float | None = None) -> None:
    """Check that the session ends with this ERROR, after any blocks in flight."""
    with trio.move_on_after(stream.peer.trial.seconds(within or 5.0)):
        while (arrival := await stream.peer.next(stream.channel)) is not None:
            if not isinstance(arrival.message, Block):
                stream.peer.put_back(arrival)
                break
        await stream.peer.refused(stream.channel, clause, code)
        return
    raise Failed(clause, "the session does not end with the required ERROR", code.name, "nothing", timed=True)
