"""Scripts in which a mock verifier lies or fails, and a second one finishes the leader's stream."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import trio

from conformance.live._kit.client import open_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.recovery import recover
from conformance.live._kit.refusals import Refusal
from conformance.live._kit.register import Recovery
from conformance.live._kit.sessions import Session
from conformance.live._kit.verifier import MockVerifier, Twist, mock_verifier
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Verdict, Verify


async def run_with_verifiers(
    t: LiveHarness, session: Session, verifiers: Sequence[dict[str, Any]], **options: Any
) -> list[MockVerifier]:
    """Run a whole stream, starting at the first verifier. Each later one connects once the previous has ASSIGN.

    :param verifiers: options for :func:`mock_verifier`, one dict per verifier: its limits, its connection options,
        and a hook that may delay, replace or drop each verdict.
    :param options: options for :func:`open_stream`.
    """
    connected = [await mock_verifier(t, session.model, **verifiers[0])]
    stream = await open_stream(t, session, **options)
    await stream.start()
    for more in verifiers[1:]:
        await connected[-1].until(lambda: bool(connected[-1].assigns), "L-4", "the session is not reassigned")
        connected.append(await mock_verifier(t, session.model, **more))
    await stream.finish()
    return connected


async def passed_on(
    t: LiveHarness,
    twist: Twist,
    *,
    contract: dict[str, Any] | None = None,
    hello: dict[str, Any] | None = None,
    grammars: str | None = None,
    logprobs: int | None = None,
    after: Recovery | None = None,
    **how: Any,
) -> tuple[MockVerifier, MockVerifier, Session]:
    """A session that begins at a verifier with this ``twist`` and is read to its end, where a good one is there as
    well, though later: (the first, the other, the session). ``hello``: of all three neighbours."""
    model, hello = t.own_model(), hello or {}
    if after:
        at = await recover(t, after, twist, contract=contract, hello=hello, grammars=grammars, logprobs=logprobs)
        other = await mock_verifier(t, model, connect={"name": "good-verifier", **hello}, grammars=grammars)
        at.verifier.allow()
        await at.read_to_end()
        return at.verifier, other, at.session
    first = await mock_verifier(
        t, model, twist=twist, connect={"name": "bad-verifier", **hello}, grammars=grammars, **how
    )
    stream = await open_stream(t, solo_session(t, **(contract or {})), logprobs=logprobs, **hello)
    await first.until(lambda: bool(first.assigns), "L-1", "no ASSIGN")
    other = await mock_verifier(t, model, connect={"name": "good-verifier", **hello}, grammars=grammars)
    await stream.start()
    await stream.finish()
    return first, other, stream.session


async def expect_refusal(liar: MockVerifier, clause: str, what: str, *codes: ErrorCode) -> None:
    """It was refused with one of these codes."""
    await liar.until(lambda: bool(liar.errors), clause, f"{what} was not refused")
    if liar.errors[0].code not in codes:
        wanted = " or ".join(code.name for code in codes)
        raise Failed(clause, f"{what} is refused with the wrong code", wanted, liar.errors[0])


async def refuse_verdict(t: LiveHarness, row: Refusal, after: Recovery | None = None, **scene: Any) -> None:
    """The liar answers wrong in its second round. It is told so, and a second verifier brings the stream to its end.

    :param scene: see :func:`_passed_on`.
    """

    async def twist(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        await trio.sleep(0.02)
        if request.round < 2 and not after:
            return right
        return row.invalid(right, session, request)

    liar, other, session = await passed_on(t, twist, after=after, **scene)
    await expect_refusal(liar, row.clause, "a verdict that contradicts itself", *row.codes)
    continued(other, session)


def continued(other: MockVerifier, session: Session) -> None:
    """The second verifier was given the verified tokens (clause L-4)."""
    if not other.assigns:
        raise Failed("L-4", "the session was not assigned to the other verifier", "ASSIGN", "nothing")
    committed = other.assigns[0].committed
    if committed != tuple(session.committed[: len(committed)]):
        raise Failed("L-4", "ASSIGN's `committed` differs from the verified tokens", session.committed, committed)
