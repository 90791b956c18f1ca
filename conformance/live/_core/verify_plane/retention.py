"""Section 14: what a node must discard after a session, and who may reuse cached prefixes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

import trio

from conformance.case import ALONE
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.verifying import Assignment, assign
from conformance.live._kit.peer import Peer
from conformance.live._kit.random_scenario import retry_if_overloaded
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import Model, Session, flip_last_bit, make_session
from conformance.live._kit.verifier import mock_verifier
from conformance.verdict import Failed, Skipped
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Close, Detach, Error, Open, Opened, Release

LEADER_ERROR = Error(code=int(ErrorCode.COMPUTE_FAILED), clause="L-8", text="stopped by the suite")
LINKS, SESSIONS = 5, 54
"""Number of links, and of consecutive sessions on each. A link may have a burst of 64 refusals (clause C-11)."""
SHARED_PREFIX_TOKENS = 200
"""Length in tokens of the prefix that prompts share: long enough to be worth caching."""
PREFIX_RETENTION_S = 10.0
"""Seconds for which a prefix may outlive its link (clause V-12)."""


# ---------------------------------------------------------------- capacity


def _capacity_case(name: str, title: str, end: Callable[[Assignment], Awaitable[None]]) -> None:
    """Register a case that ends many sessions with ``end``. Links stay open, as closing them also frees capacity."""

    async def check(t: LiveHarness) -> None:
        session = await t.session(max_tokens=1)
        # Hundreds of prompts would take a real model minutes.
        links, sessions = (LINKS, SESSIONS) if session.model.known else (1, 8)
        for _ in range(links):
            peer = await t.connect(name="crowd")
            for _ in range(sessions):
                try:
                    assignment = await retry_if_overloaded(
                        t.trial, partial(assign, peer, replace(session, committed=[]))
                    )
                except Failed as failed:
                    if "OVERLOADED" not in failed.finding.got:
                        raise
                    raise failed.restated("V-12", "ended sessions still use capacity") from failed
                await end(assignment)

    live_case(f"verifier/room-after-{name}", title, "V-12", "V-9", serial="lives")(check)


async def _end_by_release(assignment: Assignment) -> None:
    await assignment.ask()  # Run one VERIFY round and check its verdict.
    await assignment.release()


async def _end_by_error(assignment: Assignment) -> None:
    await assignment.peer.send(LEADER_ERROR, assignment.channel)


async def _end_by_refusal(assignment: Assignment) -> None:
    await assignment.peer.send(replace(assignment.request(), base=bytes(16)), assignment.channel, "violates V-4")
    await assignment.peer.refused(assignment.channel, "V-4", ErrorCode.PREFIX_UNKNOWN)


_capacity_case("finish", "Hundreds of streams finish and are released: each frees its capacity", _end_by_release)
_capacity_case("error", "Hundreds of sessions end with the leader's ERROR: each frees its capacity", _end_by_error)
_capacity_case(
    "refusal", "Hundreds of sessions end with the verifier's ERROR: each frees its capacity", _end_by_refusal
)


# ---------------------------------------------------------------- computed prefixes


async def _sessions_sharing_prefix(t: LiveHarness, count: int) -> list[Session]:
    """Return sessions whose prompts share a prefix that no other case uses."""
    model = await t.model()
    if await t.max_context() < 2 * SHARED_PREFIX_TOKENS:
        raise Skipped(f"the verifier's max_context is below {2 * SHARED_PREFIX_TOKENS}, too small for this case")
    prefix = tuple(t.rng.randrange(model.v) for _ in range(SHARED_PREFIX_TOKENS))  # `v` is the vocabulary size.
    return [await t.session(prompt=(*prefix, *model.prompt(t.rng))) for _ in range(count)]


async def _prefill(peer: Peer, session: Session, domain: bytes | None = None) -> tuple[Assignment, int]:
    """Run the first round. Return the assignment and the number of positions that the verifier reports as cached."""
    assignment = await assign(peer, replace(session, committed=[]), domain=domain)
    return assignment, (await assignment.ask()).cached or 0


async def _expect_cache_miss(peer: Peer, session: Session, domain: bytes | None, clause: str, what: str) -> Assignment:
    assignment, cached = await _prefill(peer, session, domain)
    if cached:
        raise Failed(clause, f"the verifier wrongly reuses the KV cache of {what}", "`cached` 0", cached)
    return assignment


@live_case("verifier/domains-apart", "No cache is shared across domains, or without a domain", "V-20", "V-12")
async def domains_are_isolated(t: LiveHarness) -> None:
    peer, ours = await t.connect(), t.rng.randbytes(32)
    for running in (True, False):
        for session, domain in zip(await _sessions_sharing_prefix(t, 4), (ours, flip_last_bit(ours), None, None)):
            what = f"a {'running' if running else 'released'} session outside the domain"
            assignment = await _expect_cache_miss(peer, session, domain, "V-20", what)
            if not running:
                await assignment.release()


@live_case("verifier/forgotten", "Nothing stays cached after ERROR, or after RELEASE without a domain", "V-12", "V-20")
async def cache_is_discarded(t: LiveHarness) -> None:
    peer = await t.connect()
    for domain, end in ((None, Assignment.release), (t.rng.randbytes(32), _end_by_error)):
        (session,) = await _sessions_sharing_prefix(t, 1)
        await end((await _prefill(peer, session, domain))[0])
        await peer.alive("H-2")
        await _expect_cache_miss(peer, session, domain, "V-12", "a session that it had to discard")


@live_case("verifier/forgotten-with-the-link",
           "After a link is lost, a prefix is cached only for its contract and at most 10 s", "V-12", "V-20",
           waits=PREFIX_RETENTION_S + 3)  # fmt: skip
async def cache_expires_after_link_loss(t: LiveHarness) -> None:
    lost, peer = await t.connect(), await t.connect()
    (soon, other), (late,) = await _sessions_sharing_prefix(t, 2), await _sessions_sharing_prefix(t, 1)
    for session in (soon, late):
        await _prefill(lost, session)
    await lost.hang_up()
    await trio.sleep(0.2)  # Let the verifier notice that the link is closed.
    await _expect_cache_miss(peer, other, None, "V-12", "the prefix of another contract, whose link was lost")
    if (await _prefill(peer, soon))[1]:
        await peer.leave()
        await trio.sleep(PREFIX_RETENTION_S + t.trial.seconds(3.0))
        await _expect_cache_miss(
            await t.connect(), late, None, "V-12", f"a prefix whose link was lost over {PREFIX_RETENTION_S:g} s ago"
        )


@live_case("verifier/rows-that-are-known", "`rows` does not count what was computed for another session", "V-20",
           serial=ALONE, since="draft-3")  # fmt: skip
async def cached_rows_not_counted(t: LiveHarness) -> None:
    peer, domain, (first, second) = await t.connect(), t.rng.randbytes(32), await _sessions_sharing_prefix(t, 2)
    await (await _prefill(peer, first, domain))[0].release()
    verdict = await (await assign(peer, second, domain=domain)).ask()
    max_rows = len(second.prompt) - (verdict.cached or 0) + 1
    if verdict.cached and (verdict.rows or 0) > max_rows:
        raise Failed("V-20", "VERDICT counts cached tokens as computed (`rows`)", f"at most {max_rows}", verdict.rows)


# ---------------------------------------------------------------- more sessions than a node can hold at once

NUM_LINKS, SESSIONS_PER_LINK = 60, 5
"""Number of consecutive links, and of sessions on each."""
ABORT = Error(code=int(ErrorCode.COMPUTE_FAILED), clause="E-7", text="stopped by the suite")


async def _churn_sessions(
    t: LiveHarness, open_session: Callable[[Peer], Awaitable[int]], close_message: object
) -> None:
    """Start and end many sessions. The callback opens one on a link and returns its channel.

    Half of the links end gracefully, with a PING round trip and GOODBYE. The others are closed abruptly.
    """
    for number in range(NUM_LINKS):
        peer = await t.connect(name="crowd")
        channels = [await retry_if_overloaded(t.trial, partial(open_session, peer)) for _ in range(SESSIONS_PER_LINK)]
        # On every other link, end the sessions first, alternating between a normal close and an ERROR.
        for channel in channels if number % 2 else ():
            await peer.send(close_message if channel % 4 == 1 else ABORT, channel)
        if number % 4 > 1:
            await peer.alive("E-3")
            await peer.leave()
        else:
            await peer.hang_up()


@live_case("verifier/room-comes-back",
           "Hundreds of sessions are assigned, then released, failed or lost: capacity is freed", "V-9", "V-12", "CH-8",
           serial="lives")  # fmt: skip
async def verifier_capacity(t: LiveHarness) -> None:
    session = await t.session(max_tokens=4)

    async def open_session(peer: Peer) -> int:
        return (await assign(peer, session)).channel

    await _churn_sessions(t, open_session, Release())
    await t.happy_path()


@live_case("drafter/room-comes-back",
           "Hundreds of sessions are attached, then detached, failed or lost: capacity is freed", "D-2", "D-13", "CH-8",
           serial="lives")  # fmt: skip
async def drafter_capacity(t: LiveHarness) -> None:
    session, model = await t.session(max_tokens=4), await t.model()

    async def open_session(peer: Peer) -> int:
        return (await attach(peer, session, model, credit=0)).channel

    await _churn_sessions(t, open_session, Detach(reason=0))
    await t.happy_path()


@live_case("leader/room-comes-back", "Hundreds of sessions are opened, then closed, aborted or lost: capacity is freed",
           "L-2", "L-13", "S-15", serial="lives")  # fmt: skip
async def leader_capacity(t: LiveHarness) -> None:
    model = Model(t.site.vocabulary())

    async def never_answer(*_: object) -> None:
        """Make the mock verifier withhold its verdicts, so that no session gets beyond its first round."""

    await mock_verifier(t, model, twist=never_answer)

    async def open_session(peer: Peer) -> int:
        session = make_session(t.rng, model, max_tokens=200, temperature=0)
        channel = await peer.open(Open(session=session.id, contract=session.contract, max_drafters=0, origins=0))
        await peer.expect(Opened, channel, "L-2")
        return channel

    await _churn_sessions(t, open_session, Close())
    await t.happy_path()
