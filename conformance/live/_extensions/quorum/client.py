"""Section 16.9: a client of a quorum session resumes wherever it is interrupted. The suite is its group's voters."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from conformance.live._kit.failover import mock_group
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import MockServer, serve
from conformance.live._kit.register import live_case
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, MessageType
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Error, Resume

ADVANCE, INVALID = ErrorCode.ADVANCE_INVALID, ErrorCode.MESSAGE_INVALID


def _interrupted(name: str, title: str, how: Callable[[MockServer], Awaitable[None]], *more: str) -> None:
    async def check(t: LiveHarness) -> None:
        at = await mock_group(t)
        await how(at.serving)
        await at.go_on(await at.anywhere())

    live_case(f"client/resume-after-{name}", title, "Q-53", "Q-50", *more, timeout=90.0)(check)


async def _hang_up(serving: MockServer) -> None:
    await serving.peer.hang_up()


async def _goodbye(serving: MockServer) -> None:
    await serving.peer.leave()


async def _quorum_lost(serving: MockServer) -> None:
    await serving.say(Error(code=int(ErrorCode.QUORUM_LOST), clause="Q-43", text="simulated by the suite"))


async def _unknown_error(serving: MockServer) -> None:
    await serving.say(Error(code=0x7FFE, clause="Q-43", text="made up by the suite"))


async def _gap(serving: MockServer) -> None:
    await serving.say(serving.block_of(position=serving.session.position + 1), wild=True)
    await serving.peer.refused(serving.channel, "S-8", ADVANCE)


def _false_end(**changes: Any) -> Callable[[MockServer], Awaitable[None]]:
    """END has closed the channel, so that nothing more can be said on it (clause CH-8): the client goes elsewhere."""

    async def say(serving: MockServer) -> None:
        session = serving.session
        values = {name: value(session) if callable(value) else value for name, value in changes.items()}
        await serving.say(serving.end_of(**values))
        await serving.peer.alive("E-3")

    return say


_interrupted(
    "lost-link",
    "The leader dies: the client resumes at another member of the group",
    _hang_up,
    "S-8",
    "S-10",
)
_interrupted("goodbye", "The leader leaves: the client resumes at another member", _goodbye, "C-13")
_interrupted("quorum-lost", "The leader resigns: the client resumes at another member", _quorum_lost)
_interrupted("unknown-error", "The client resumes after an unknown ERROR code", _unknown_error, "E-5")
_interrupted("gap", "The client discards an invalid BLOCK and resumes", _gap, "S-8")
_interrupted(
    "end-of-another-digest",
    "The client resumes after an END with a wrong digest",
    _false_end(digest=bytes(32)),
    "S-10",
    "E-4",
)
_interrupted(
    "end-of-half-the-digest",
    "The client resumes after an END whose digest matches only in its short form",
    _false_end(digest=lambda s: s.short + bytes(16)),
    "S-10",
    "S-PFX-3",
    "S-PFX-4",
)
_interrupted(
    "end-of-another-position",
    "The client resumes after an END with a wrong position",
    _false_end(position=lambda s: s.position + 1),
    "S-10",
    "E-4",
)
_interrupted(
    "end-of-the-prefix-before",
    "The client resumes after an END that omits the last block",
    _false_end(position=lambda s: s.position - 2, digest=lambda s: s.digest_of(s.tokens[:-2])),
    "S-10",
    "E-4",
)


@live_case("client/resume-twice", "A voter dies too: the client resumes at the next one", "Q-53", "Q-50", "S-8",
           timeout=90.0)  # fmt: skip
async def resume_twice(t: LiveHarness) -> None:
    at = await mock_group(t)
    await at.serving.peer.hang_up()
    first = await at.anywhere()
    at.serving.peer, at.serving.channel = first.peer, first.channel
    await at.serving.say(at.serving.opened_of(view=1))
    await at.serving.send(3)
    await first.peer.alive("H-2")
    await first.peer.hang_up()
    at.voters.remove(first.peer)
    await at.go_on(await at.anywhere(), view=2)


@live_case("client/resume-refused", "A voter that does not know the session: the client asks another one", "Q-53",
           timeout=90.0)  # fmt: skip
async def resume_refused(t: LiveHarness) -> None:
    at = await mock_group(t)
    await at.serving.peer.hang_up()
    first = await at.anywhere()
    error = Error(code=int(ErrorCode.SESSION_UNKNOWN), clause="Q-50", text="simulated by the suite")
    await first.peer.send(error, first.channel)
    at.voters.remove(first.peer)
    await at.go_on(await at.anywhere())


@live_case("client/resume-silent", "A silent voter: the client times out and tries another one", "Q-53", timeout=90.0)
async def resume_silent(t: LiveHarness) -> None:
    at = await mock_group(t)
    await at.serving.peer.hang_up()
    first = await at.anywhere()
    at.voters.remove(first.peer)
    await at.go_on(await at.anywhere(within=20.0))
    if not any(isinstance(a.message, Error) and a.frame.channel == first.channel for a in first.peer.arrivals):
        raise Failed("Q-53", "the client abandons a silent voter without an ERROR", "COMPUTE_FAILED", "nothing")


@live_case("client/resume-other-stream",
           "PREFIX_UNKNOWN in answer to RESUME is final: that voter has a different stream", "Q-53", "Q-52",
           bracket=True, timeout=90.0)  # fmt: skip
async def resume_other_stream(t: LiveHarness) -> None:
    at = await mock_group(t)
    await at.serving.peer.hang_up()
    first = await at.anywhere()
    error = Error(code=int(ErrorCode.PREFIX_UNKNOWN), clause="Q-52", text="simulated by the suite")
    await first.peer.send(error, first.channel)
    await trio.sleep(t.trial.seconds(2.0))
    again = [a.message for peer in at.voters for a in peer.arrivals if isinstance(a.message, Resume)]
    t.trial.expect("Q-53", "the client retries RESUME after a voter answered PREFIX_UNKNOWN", 1, len(again))


@live_case("client/resume-answered-elsewhere", "OPENED at another position than RESUME named is refused", "S-7", "Q-50",
           "Q-53", timeout=90.0)  # fmt: skip
async def resume_answered_elsewhere(t: LiveHarness) -> None:
    at = await mock_group(t)
    await at.serving.peer.hang_up()
    first = await at.anywhere()
    wrong = at.serving.opened_of(position=at.serving.session.position - 1, view=1)
    await first.peer.send(wrong, first.channel, wild=True)
    await first.peer.refused(first.channel, "S-7", ErrorCode.PREFIX_UNKNOWN)


@live_case("client/resume-duplicates", "A voter resends earlier tokens: the client does not accept them twice", "S-8",
           "Q-50", "Q-53", timeout=90.0)  # fmt: skip
async def resume_duplicates(t: LiveHarness) -> None:
    at = await mock_group(t)
    await at.serving.peer.hang_up()
    first = await at.anywhere()
    await first.peer.send(at.serving.opened_of(view=1), first.channel)
    early = at.serving.block_of(
        position=at.serving.session.position - 1, tokens=at.serving.session.tokens[-1:], origins=None
    )
    await first.peer.send(early, first.channel, wild=True)
    await first.peer.refused(first.channel, "S-8", ADVANCE)


@live_case("client/group-missing", "OPENED without a group under `quorum` is refused", "Q-1", "E-3", bracket=True)
async def group_missing(t: LiveHarness) -> None:
    serving = await serve(t, quorum=True)
    await serving.say(serving.opened_of(), wild=True)
    await serving.peer.refused(serving.channel, "Q-1", INVALID)


@live_case("client/group-even", "A group must be an odd number of distinct ids", "Q-1", "E-3", bracket=True)
async def group_even(t: LiveHarness) -> None:
    for ids in (bytes(32) + bytes(31) + b"\1", bytes(96)):
        serving = await serve(t, quorum=True)
        item = cbor.decode(encode_payload(serving.opened_of(group=bytes(32), view=0)))
        payload = cbor.encode({**item, 5: ids})
        await serving.peer.frame(
            int(MessageType.OPENED), serving.channel, payload, "not an odd number of different ids"
        )
        await serving.peer.refused(serving.channel, "Q-1", INVALID)
