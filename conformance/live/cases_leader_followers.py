"""Leader cases for followers: standby verifiers that keep a session's KV cache (clauses L-1, L-4, L-16, L-17).

Using followers is optional. To make it worthwhile for the leader, the mock verifiers report half a second for each
forward pass.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import trio

from conformance.live import hands as mocks
from conformance.live._session_helpers import live_case
from conformance.live.hands import VerifierHand as MockVerifier
from conformance.live.sessions import Session
from conformance.live.streams import Stream, open_stream, solo_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Failed, Unsupported
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Assigned, Capacity, Error, Verdict, Verify

FEATURES = (1, 3, 5, int(Feature.FOLLOWERS))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
NEEDS = ("FOLLOWERS",)  # Features that the node must support.
SLOW_FORWARD_US = 500_000
"""Forward pass duration that the mock verifiers report, in microseconds."""


@dataclass
class FollowerSetup:
    """A stream at one of two verifiers; the other may follow it."""

    first: MockVerifier
    """The verifier that serves the session."""
    other: MockVerifier
    stream: Stream
    busy: dict[bytes, str]  # Name of the verifier that has a VERIFY outstanding, by session id.


async def start_with_standby(
    t: LiveHarness,
    *,
    followers: int | None = 1,
    features: tuple[int, ...] = FEATURES,
    take: Any = None,
    tokens: int = 120,
) -> FollowerSetup:
    """Start a stream at one verifier, then connect a second with the given features and ASSIGN hook (``take``)."""
    busy: dict[bytes, str] = {}
    """The verifier that has a VERIFY outstanding, by session."""

    async def on_verify(
        verifier: MockVerifier, channel: int, session: Session, request: Verify, verdict: Verdict
    ) -> Any:
        if session.id in busy:
            raise Failed(
                "L-10", "two VERIFY of one session are in flight at once", busy[session.id], verifier.peer.name
            )
        busy[session.id] = verifier.peer.name
        await trio.sleep(0.005)
        busy.pop(session.id, None)
        return replace(verdict, compute_us=SLOW_FORWARD_US)

    model = t.own_model()
    first = await mocks.verifier(t, model, twist=on_verify, connect={"name": "first", "features": FEATURES})
    prompt = tuple(t.rng.randrange(4, model.v) for _ in range(60))  # `v` is the vocabulary size.
    stream = await open_stream(
        t, solo_session(t, prompt=prompt, max_tokens=tokens), max_drafters=0, followers=followers
    )
    await stream.start()
    options = {"name": "other", "features": features}
    other = await mocks.verifier(t, model, twist=on_verify, take=take, connect=options)
    return FollowerSetup(first, other, stream, busy)


async def read_until(at: FollowerSetup, what: Any) -> None:
    """Read the stream until ``what()`` is true. Raise Unsupported if the stream ends first."""
    while not what():
        await at.stream.step()
        if at.stream.end is not None:
            raise Unsupported("this leader does not use standby verifiers (followers), which are optional (L-1)")


@live_case("leader/follower-takes-over",
           "The verifier is lost: the follower gets the missing tokens and continues without another ASSIGN", "L-4",
           "L-16", "L-10", "V-14", "S-17", needs=NEEDS)  # fmt: skip
async def follower_takes_over(t: LiveHarness) -> None:
    setup = await start_with_standby(t)
    await read_until(setup, lambda: len(setup.other.follows) > 1)
    followed_to = setup.other.follows[-1].position + len(setup.other.follows[-1].tokens)
    await read_until(setup, lambda: setup.stream.session.position > followed_to + 5)
    await setup.first.peer.hang_up()
    setup.busy.clear()
    await setup.stream.finish()
    t.trial.expect(
        "L-4", "failover wrongly reassigns the standby verifier", [1], [a.follow for a in setup.other.assigns]
    )
    if not setup.other.requests:
        raise Failed("L-4", "the leader did not fail over to the standby verifier", "VERIFY", "nothing")


@live_case("leader/followers-as-allowed", "A session has no follower unless its client allows one", "ROLE-1", "L-1",
           "S-17", needs=NEEDS)  # fmt: skip
async def followers_as_allowed(t: LiveHarness) -> None:
    for allowed in (None, 0):
        setup = await start_with_standby(t, followers=allowed, tokens=40)
        await setup.stream.finish()
        if setup.other.assigns:
            raise Failed("ROLE-1", "the prompt went to a verifier that the client did not allow", "nothing", "ASSIGN")
        await setup.first.peer.hang_up()
        await setup.other.peer.hang_up()


@live_case("leader/follower-of-an-earlier-version",
           "A verifier without FOLLOWERS is not asked to follow, but can still take over", "C-10", "C-17", "L-4",
           "S-17", needs=NEEDS)  # fmt: skip
async def follower_of_an_earlier_version(t: LiveHarness) -> None:
    setup = await start_with_standby(t, features=FEATURES[:3], tokens=60)
    for _ in range(20):
        await setup.stream.step()
    await setup.first.peer.hang_up()
    setup.busy.clear()
    await setup.stream.finish()
    if setup.other.follows or any(assign.follow is not None for assign in setup.other.assigns):
        reason = "the leader uses a verifier as a standby although it lacks the FOLLOWERS feature"
        raise Failed("C-10", reason, "ASSIGN without `follow`", "`follow`")


@live_case("leader/follower-refuses", "A follower's OVERLOADED is not a failure: it may still take over later", "L-9",
           "L-4", "S-17", needs=NEEDS)  # fmt: skip
async def follower_refuses(t: LiveHarness) -> None:
    async def on_assign(assign: Any) -> Error | None:
        return (
            Error(code=int(ErrorCode.OVERLOADED), clause="V-9", text="simulated by the suite")
            if assign.follow
            else None
        )

    setup = await start_with_standby(t, take=on_assign)
    await read_until(setup, lambda: bool(setup.other.assigns))
    await setup.first.peer.hang_up()
    setup.busy.clear()
    await setup.stream.finish()


@live_case("leader/follower-differs", "The stream continues if a follower reports a different token", "L-18", "V-21",
           "S-17", needs=NEEDS)  # fmt: skip
async def follower_differs(t: LiveHarness) -> None:
    setup = await start_with_standby(t)
    await read_until(setup, lambda: bool(setup.other.follows))
    setup.other.differs = True
    await setup.stream.finish()


@live_case("leader/follower-of-another-profile",
           "A follower that answers with another numeric profile is refused, and never continues the stream", "L-5",
           "L-1", "S-17", needs=NEEDS)  # fmt: skip
async def follower_of_another_profile(t: LiveHarness) -> None:
    model = t.own_model()

    async def on_assign(_: Any) -> Assigned:
        return Assigned(model=model.name, profile=bytes(31) + b"\7", profile_text="", max_nodes=3, max_context=4096)

    setup = await start_with_standby(t, take=on_assign)
    await read_until(setup, lambda: bool(setup.other.assigns))
    refused = "ASSIGNED with another numeric profile was not refused"
    await setup.other.until(lambda: bool(setup.other.errors), "L-5", refused)
    t.trial.expect_code(
        "L-5",
        "the leader refuses a standby verifier's mismatched numeric profile with the wrong ERROR code",
        ErrorCode.PROFILE_MISMATCH,
        setup.other.errors[0],
    )
    await setup.stream.finish()


@live_case("leader/verifier-is-to-leave", "A verifier announces that it will leave: the running session moves", "L-17",
           "C-15", needs=NEEDS)  # fmt: skip
async def verifier_is_to_leave(t: LiveHarness) -> None:
    setup = await start_with_standby(t, followers=None)
    leaving = Capacity(role=int(Role.VERIFIER), sessions=1, room=0, leaving_ms=30_000)
    await setup.first.peer.send(leaving)
    await setup.first.peer.alive("H-2")
    more = [await open_stream(t, solo_session(t, max_tokens=8), max_drafters=0) for _ in range(2)]
    for stream in more:
        await stream.start()
        await stream.finish()
    t.trial.expect("L-17", "sessions are assigned to a verifier that is leaving", 1, len(setup.first.assigns))
    await read_until(setup, lambda: bool(setup.other.requests))
    await setup.first.until(lambda: bool(setup.first.released), "L-17", "the leaving verifier was not released")
    await setup.stream.finish()
    t.trial.expect("L-17", "the leaving verifier got another ASSIGN", 1, len(setup.first.assigns))
