"""Edge cases of channels (section 9.2), for each role that opens or answers them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from conformance.live import hands as mocks
from conformance.live.cases_channels import MISUSED, UNEXPECTED, _open_channel
from conformance.live.cases_channels import ORPHANS as SESSION_MESSAGES
from conformance.live.cases_channels import opener as connect_opener
from conformance.live.cases_channels import opening as opening_message
from conformance.live.cases_client import content as expect_accepted
from conformance.live.every_role import link_case
from conformance.live.hands import delayed_by
from conformance.live.hello import FEATURES
from conformance.live.peer import Peer
from conformance.live.serving import serve
from conformance.live.sessions import of_contract
from conformance.live.streams import open_stream, run_stream, solo_session
from conformance.live.testee import LiveTestee as LiveHarness
from dsdproto.registry import ErrorCode, Feature, Finish, Role
from dsdproto.wire.codec import encode_message, encode_payload, type_of
from dsdproto.wire.messages import (
    Advance,
    Assign,
    Attach,
    Attached,
    Detach,
    DrafterEntry,
    Error,
    Goodbye,
    Ping,
    Pong,
    Progress,
    Propose,
    Release,
    StatusRequest,
    Verdict,
    Verify,
    Wait,
)

INVALID = ErrorCode.MESSAGE_INVALID
WORKERS = (Role.VERIFIER, Role.DRAFTER)
WITH_PROGRESS = (*FEATURES, int(Feature.PROGRESS))
UNKNOWN_EVEN_TYPE, UNKNOWN_EVEN_KEY = 0xDE, 64
FAILED = Error(code=int(ErrorCode.COMPUTE_FAILED), clause="E-7", text="made up by the suite")
SOME_VERDICT = Verdict(round=1, accepted=0, token=4, digest=bytes(16), margin=0)
QUIET_S = 0.15
"""Seconds to wait for a message that a node would send immediately."""

worker_case = partial(link_case, roles=WORKERS)
leader_link_case = partial(link_case, roles=(Role.LEADER,))
client_link_case = partial(link_case, roles=(Role.CLIENT,))


def _closing_message(t: LiveHarness) -> Release | Detach:
    return Release() if t.role is Role.VERIFIER else Detach(reason=0)


async def _send_invalid(peer: Peer, message: Any, channel: int) -> None:
    await peer.frame(type_of(message), channel, encode_payload(message, {UNKNOWN_EVEN_KEY: 0}), "with an even key")


async def _expect_no_response(peer: Peer, channel: int, clause: str) -> None:
    """Check that the link is still up and that the node sends nothing on ``channel``."""
    await peer.alive(clause)
    await peer.silent(channel, clause, QUIET_S)


# ---------------------------------------------------------------- verifier and drafter


@worker_case(
    "channel-closed-ones",
    "Messages, even ERROR, are dropped on a skipped channel number and on a channel closed in any way",
    *("CH-2", "CH-3", "CH-4", "CH-7", "CH-8", "E-3", "E-5", "E-6"),
)
async def closed_channels_drop_messages(t: LiveHarness) -> None:
    peer = await connect_opener(t)  # A mock peer whose role may open channels at the node.
    closed = [peer.channel()]
    # The channel determines the scope of an ERROR, even if its code is below 0x0100.
    for closing in (_closing_message(t), FAILED, Error(code=0x00FE, clause="E-7", text="an unknown code")):
        closed.append(await _open_channel(t, peer))
        await peer.send(closing, closed[-1])
    for channel in closed:
        for message in (*SESSION_MESSAGES[t.role], FAILED):  # These are valid only on an open channel.
            await peer.frame(type_of(message), channel, encode_payload(message), "on a closed channel")
    await _expect_no_response(peer, closed[0], "CH-4")
    for channel in closed:
        t.trial.expect("CH-8", "the node sends a message on a closed channel", [], peer.waiting(channel))


@link_case("channel-used-up", "The number of a closed or refused channel cannot be reused", "CH-2")
async def number_not_reusable(t: LiveHarness) -> None:
    message = (await opening_message(t))[1]
    peer = await connect_opener(t)
    channel = await _open_channel(t, peer)
    await peer.send(_closing_message(t), channel)
    used = [(peer, channel)]
    for role, code in ((Role.DRAFTER, ErrorCode.ROLE_UNSUPPORTED), (Role.LEADER, INVALID)):
        peer = await t.connect(role)
        await (_send_invalid(peer, message, 3) if code is INVALID else peer.send(message, 3))
        await peer.refused(3, "R-1" if code is INVALID else "C-9", code)
        used.append((peer, 3))
    for peer, channel in used:
        # Deliberately invalid, so exempt from the suite's own checks.
        await peer.send(message, channel, "the same number once more", wild=True)
        await peer.refused(0, "CH-2", MISUSED)


@link_case(
    "channel-next-never-opened", "A message just above the highest opened channel ends the connection", "CH-4", "E-2",
    since="draft-2",
)  # fmt: skip
async def next_never_opened(t: LiveHarness) -> None:
    for message in (SESSION_MESSAGES[t.role][0], _closing_message(t), FAILED):
        peer = await connect_opener(t)
        await peer.send(message, await _open_channel(t, peer) + 2, "never opened", wild=True)
        await peer.refused(0, "CH-4", UNEXPECTED)


@link_case(
    "channel-wrong-plane", "Session messages on channel 0 are refused, as are connection messages elsewhere", "CH-3"
)
async def wrong_plane(t: LiveHarness) -> None:
    for message in SESSION_MESSAGES[t.role]:
        peer = await connect_opener(t)
        await peer.send(message, 0, "on channel 0", wild=True)
        await peer.refused(0, "CH-3", UNEXPECTED)
    for message in (Ping(sequence=1), StatusRequest(), Goodbye(reason=0)):
        peer = await connect_opener(t)
        channel = await _open_channel(t, peer)
        await peer.send(message, channel, "on the channel of a session", wild=True)
        await peer.send(Ping(sequence=2))
        # This also violates CH-6, so the node may refuse it under that clause (clause E-9).
        first = await peer.anything(0, "CH-3", "ERROR")
        peer.put_back(first)
        await peer.refused(channel if first.message == Pong(sequence=2) else 0, "CH-3", UNEXPECTED)


@link_case("channel-of-an-error", "PREFIX_UNKNOWN ends the session, MESSAGE_UNKNOWN the connection", "E-2")
async def channel_of_an_error(t: LiveHarness) -> None:
    peer = await connect_opener(t)
    channel = await _open_channel(t, peer)
    await peer.send(SESSION_MESSAGES[t.role][0], channel, "names another prefix")
    await peer.refused(channel, "V-4", ErrorCode.PREFIX_UNKNOWN)
    await peer.frame(UNKNOWN_EVEN_TYPE, await _open_channel(t, peer), b"\xa0", "an unknown even type")
    await peer.refused(0, "E-2", ErrorCode.MESSAGE_UNKNOWN)


@link_case(
    "channel-faulty-closing", "An invalid closing message is answered with ERROR", "CH-8",
    roles=(*WORKERS, Role.CLIENT, Role.LEADER), since="draft-2",
)  # fmt: skip
async def faulty_closing(t: LiveHarness) -> None:
    closing: Any = _closing_message(t)
    if t.role is Role.CLIENT:
        server = await serve(t)  # A mock leader that has received the client's OPEN.
        await server.start()
        peer, channel, closing = server.peer, server.channel, server.end_of()
    elif t.role is Role.LEADER:
        peer, channel, _ = await _wait_for_attach(t)
    else:
        peer = await connect_opener(t)
        channel = await _open_channel(t, peer)
    await _send_invalid(peer, closing, channel)
    await _refuses(peer, channel, "CH-8", INVALID)
    await peer.alive("E-3")


# ---------------------------------------------------------------- leader


async def _wait_for_attach(t: LiveHarness, **hello: Any) -> tuple[Peer, int, Attach]:
    """Connect a drafter and wait for its ATTACH. The session stays in its first round."""

    async def never(*_: object) -> None:
        await trio.sleep_forever()

    await mocks.verifier(t, t.own_model(), twist=never)
    peer = await t.connect(Role.DRAFTER, models=(t.own_model().drafter().offer(),), **hello)
    await open_stream(t, solo_session(t))
    return peer, *await peer.opening(Attach, "L-1")


async def _wait_for_assign(t: LiveHarness, **hello: Any) -> tuple[Peer, int, Peer]:
    """Connect a verifier and wait for its ASSIGN. Return the verifier, its channel and the client."""
    peer = await t.connect(Role.VERIFIER, models=(t.own_model().offer(),), **hello)
    await peer.alive("H-2")
    stream = await open_stream(t, solo_session(t))
    return peer, (await peer.opening(Assign, "L-1"))[0], stream.peer


async def _refuses(peer: Peer, channel: int, clause: str, code: ErrorCode) -> None:
    """Like :meth:`Peer.refused`, but skip ADVANCE messages, which a leader may send at any time."""
    while isinstance((arrival := await peer.anything(channel, clause, "ERROR")).message, Advance):
        pass
    peer.put_back(arrival)
    await peer.refused(channel, clause, code)


@leader_link_case(
    "channels-in-turn",
    "A verifier with max_channels 1 gets sessions one at a time; its messages after RELEASE are dropped",
    *("CH-1", "CH-2", "CH-3", "CH-4", "CH-5", "CH-6", "CH-7", "CH-8"),
)
async def one_channel_at_a_time(t: LiveHarness) -> None:
    verifier = await mocks.verifier(t, t.own_model(), connect={"max_channels": 1})
    for count in (1, 2, 3):
        stream = await run_stream(t, solo_session(t, max_tokens=2))
        await verifier.until(partial(lambda n: len(verifier.released) == n, count), "L-13", "no RELEASE after END")
        await verifier.peer.raw(encode_message(verifier.released[-1], SOME_VERDICT), "crosses RELEASE")
        await verifier.peer.alive("CH-4")
    await _expect_no_response(stream.peer, stream.channel, "CH-8")
    t.trial.expect(
        "CH-4", "the leader must ignore a VERDICT after RELEASE", [], verifier.peer.waiting(verifier.released[0])
    )


@leader_link_case("ends-with-its-channels", "A session ends when its client's link ends in any way", "CH-8", "C-13",
                  "E-6")  # fmt: skip
async def ends_with_its_channels(t: LiveHarness) -> None:
    verifier = await mocks.verifier(t, t.own_model(), twist=delayed_by(0.05))
    internal = Error(code=int(ErrorCode.INTERNAL), clause="E-7", text="made up by the suite")
    ends: dict[str, Callable[[Peer], Awaitable[None]]] = {
        "hung up": Peer.hang_up,
        "sent GOODBYE": Peer.leave,
        "sent ERROR": lambda peer: peer.send(internal),
        "was refused": lambda peer: peer.send(Pong(sequence=77), remark="unsolicited"),
    }
    for count, (how, end) in enumerate(ends.items(), 1):
        stream = await open_stream(t, solo_session(t, max_tokens=2000, stop_tokens=()))
        await stream.start()
        await end(stream.peer)
        reason = f"no RELEASE for the session of a client that {how}"
        await verifier.until(partial(lambda n: len(verifier.released) == n, count), "CH-8", reason)


@leader_link_case("detach-for-an-answer", "DETACH in place of ATTACHED is accepted", "CH-7")
async def detach_for_an_answer(t: LiveHarness) -> None:
    peer, channel, _ = await _wait_for_attach(t)
    await peer.send(Detach(reason=0), channel)
    await peer.alive("CH-7")
    await peer.silent(channel, "CH-7", QUIET_S, but=(Advance,))


@leader_link_case("verdict-for-an-answer", "VERDICT in place of ASSIGNED is refused", "CH-7")
async def verdict_for_an_answer(t: LiveHarness) -> None:
    peer, channel, _ = await _wait_for_assign(t)
    await peer.send(SOME_VERDICT, channel, wild=True)
    await peer.refused(channel, "CH-7", UNEXPECTED)


@leader_link_case(
    "news-before-the-answer", "PROGRESS before ASSIGNED is accepted; a client without the feature gets no WAIT",
    "CH-7", "C-17", needs=("PROGRESS",), since="draft-2",
)  # fmt: skip
async def progress_first(t: LiveHarness) -> None:
    peer, channel, client = await _wait_for_assign(t, features=WITH_PROGRESS)
    await peer.send(Progress(place=0, computed=1), channel)
    await peer.send(mocks.VerifierHand(t, peer, t.own_model()).assigned(), channel)
    await peer.expect(Verify, channel, "CH-7")
    await peer.send(Progress(place=0, computed=2), channel)
    await peer.alive("CH-7")
    await client.alive("C-17")


@leader_link_case("scores-unagreed", "`scores` without the feature SCORES are refused", "C-10")
async def scores_not_negotiated(t: LiveHarness) -> None:
    peer, channel, attach = await _wait_for_attach(t, features=(int(Feature.TREES), int(Feature.ORIGINS)))
    session = of_contract(attach.session, attach.contract, t.own_model())
    await peer.send(Attached(model=t.own_model().drafter().name), channel)
    scored = Propose(position=session.position, base=session.short, tokens=(4,), scores=b"\4")
    await peer.send(scored, channel, wild=True)
    await _refuses(peer, channel, "C-10", INVALID)


# ---------------------------------------------------------------- client


@client_link_case("opens-at-leaders", "A client opens sessions only at leaders, with its own channel parity", "C-9",
                  "CH-1")  # fmt: skip
async def opens_at_leaders(t: LiveHarness) -> None:
    others = await t.connect(Role.DRAFTER, Role.VERIFIER, Role.VOTER)
    await serve(t)
    await others.alive("C-9")


@client_link_case("end-for-an-answer", "END in place of OPENED is accepted", "CH-7")
async def end_for_an_answer(t: LiveHarness) -> None:
    t.trial.referee.mocks.allow("S-9")  # The suite cannot make the client send CLOSE first.
    server = await serve(t)
    await server.say(server.end_of(finish=int(Finish.CLOSED)))
    await _expect_no_response(server.peer, server.channel, "CH-7")


@client_link_case("news-before-the-answer", "WAIT before OPENED is legal", "CH-7", needs=("PROGRESS",), since="draft-2")
async def wait_first(t: LiveHarness) -> None:
    server = await serve(t, features=WITH_PROGRESS)
    await server.say(Wait(place=1, computed=0))
    await server.start()
    await server.send_all()
    await expect_accepted(server)


@client_link_case("drafters-unagreed", "`drafters` without the feature ORIGINS are refused", "C-10")
async def origins_not_negotiated(t: LiveHarness) -> None:
    server = await serve(t, features=(int(Feature.TREES), int(Feature.SCORES)))
    await server.start()
    await server.say(server.block_of(drafters=(DrafterEntry(number=1, node_id=bytes(32), model="x"),)), wild=True)
    await server.peer.refused(server.channel, "C-10", INVALID)
