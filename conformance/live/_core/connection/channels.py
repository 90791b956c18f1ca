"""Section 9.2: channels, their numbers, and who may send what on them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from conformance.live._kit.client import open_stream, run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.hello import FEATURES
from conformance.live._kit.leader.serving import expect_accepted, serve
from conformance.live._kit.links import connect_opener, open_channel, opening_message
from conformance.live._kit.peer import Peer
from conformance.live._kit.register import every_role, link_case
from conformance.live._kit.sessions import make_session, of_contract
from conformance.live._kit.verifier import MockVerifier, delayed_by, mock_verifier
from dsdproto.registry import ErrorCode, Feature, Finish, MessageType, Role
from dsdproto.wire.codec import encode_message, encode_payload, type_of
from dsdproto.wire.messages import (
    Advance,
    Assign,
    Assigned,
    Attach,
    Attached,
    Block,
    Close,
    Commit,
    Detach,
    DrafterEntry,
    Error,
    Goodbye,
    Open,
    Opened,
    Ping,
    Pong,
    Prepare,
    Progress,
    Propose,
    Release,
    Resume,
    StatusRequest,
    Verdict,
    Verify,
    Vote,
    Wait,
)

UNEXPECTED, MISUSED = ErrorCode.MESSAGE_UNEXPECTED, ErrorCode.CHANNEL_MISUSED
CLIENT = (Role.CLIENT,)
"""Nobody opens a channel to a client."""

SESSION_MESSAGES: dict[Role, tuple[Any, ...]] = {
    Role.CLIENT: (Opened(position=3, model="", profile=bytes(32), profile_text=""), Block(position=3, tokens=(4,))),
    Role.LEADER: (Close(), Propose(position=3, base=bytes(16), tokens=(4,))),
    Role.DRAFTER: (Advance(position=3, ref=0, tokens=()),),
    Role.VERIFIER: (Verify(round=1, position=3, base=bytes(16), tokens=()), Release()),
    Role.VOTER: (Commit(view=0, height=1, position=3, digest=bytes(32)), Close()),
}
"""Messages that the role under test takes, in a channel that was opened."""


@every_role("channel-parity", "A channel number of the wrong parity is refused", "CH-1", bracket=True, but=CLIENT)
async def parity(t: LiveHarness) -> None:
    peer = await connect_opener(t)
    await peer.send((await opening_message(t))[1], 2, "the dialer opens odd numbers", wild=True)
    await peer.refused(0, "CH-1", MISUSED)


@every_role("channel-again", "Reuse of a channel number is refused", "CH-2", bracket=True, but=CLIENT)
async def again(t: LiveHarness) -> None:
    peer = await connect_opener(t)
    await peer.send((await opening_message(t))[1], 5, wild=True)
    await peer.anything(5, "CH-7", "an answer")
    await peer.send((await opening_message(t))[1], 5, "the same number once more", wild=True)
    await peer.refused(0, "CH-2", MISUSED)


@every_role("channel-lower", "Channel numbers must increase", "CH-2", bracket=True, but=CLIENT)
async def lower(t: LiveHarness) -> None:
    peer = await connect_opener(t)
    await peer.send((await opening_message(t))[1], 1001, "a gap is allowed", wild=True)
    await peer.anything(1001, "CH-7", "an answer")
    await peer.send((await opening_message(t))[1], 999, "below the last one", wild=True)
    await peer.refused(0, "CH-2", MISUSED)


@every_role("channel-gaps", "Gaps between channel numbers are allowed, up to the largest number", "CH-2", but=CLIENT)
async def gaps(t: LiveHarness) -> None:
    peer = await connect_opener(t)
    for number in (1, 3, 1001, (1 << 31) + 1, (1 << 32) - 1):
        await peer.send((await opening_message(t))[1], number)
        await peer.anything(number, "CH-2", "an answer")
    await peer.alive("CH-2")


@every_role("channel-zero", "A channel message on channel 0 is refused", "CH-3", bracket=True, but=CLIENT)
async def zero(t: LiveHarness) -> None:
    peer = await connect_opener(t)
    await peer.send((await opening_message(t))[1], 0, "on channel 0", wild=True)
    await peer.refused(0, "CH-3", UNEXPECTED)


@every_role("channel-ping", "A connection-plane message on a nonzero channel is refused", "CH-3", bracket=True)
async def ping_on_a_channel(t: LiveHarness) -> None:
    peer = await t.connect()
    await peer.send(Ping(sequence=1), 1, "on channel 1", wild=True)
    await peer.refused(0, "CH-3", UNEXPECTED)


@every_role(
    "channel-never-opened", "A message on a channel that was never opened ends the connection", "CH-4", bracket=True
)
async def never_opened(t: LiveHarness) -> None:
    for message in SESSION_MESSAGES[t.role]:
        for number in (4001, 4002):  # far from what the testee may open on its own
            peer = await t.connect()
            await peer.send(message, number, "never opened", wild=True)
            await peer.refused(0, "CH-4", UNEXPECTED)


@every_role(
    "channel-other-role",
    "An opening message for a role that the node lacks is refused, and the link stays up",
    "C-9",
    "E-3",
    bracket=True,
    revision=2,
)
async def other_role(t: LiveHarness) -> None:
    roles = (await t.hello()).roles
    model = t.own_model()
    session = make_session(t.rng, model)
    contract = session.contract
    openings: list[tuple[Role, Any]] = [
        (Role.VERIFIER, Assign(session=session.id, contract=contract, committed=())),
        (Role.DRAFTER, Attach(session=session.id, contract=contract, committed=(), credit=4, window=2, width=1)),
        (Role.LEADER, Open(session=session.id, contract=contract, max_drafters=0, origins=0)),
    ]
    peer = await t.connect(Role.CLIENT, Role.LEADER)
    for role, message in openings:
        if role in roles:
            continue
        channel = await peer.open(message)
        await peer.refused(channel, "C-9", ErrorCode.ROLE_UNSUPPORTED)
        await peer.alive("E-3")
    if Role.VOTER not in roles:
        channel = await peer.open(Resume(session=session.id, position=3, digest=bytes(32)), wild=True)
        await _refused_or_unknown(peer, channel, "C-9", ErrorCode.ROLE_UNSUPPORTED)


async def _refused_or_unknown(peer: Peer, channel: int, clause: str, code: ErrorCode) -> None:
    """Expect the refusal of a `quorum` message. A node without that extension does not know its type (section 2.5)."""
    assert peer.their is not None
    with trio.move_on_after(peer.trial.seconds()):
        if (arrival := await peer.next(channel)) is not None:
            peer.put_back(arrival)
    if peer.ended and not peer.waiting(channel) and Role.VOTER not in peer.their.roles:
        await peer.refused(0, "R-1", ErrorCode.MESSAGE_UNKNOWN)
    else:
        await peer.refused(channel, clause, code)
        await peer.alive("E-3")


@every_role(
    "channel-undeclared-role",
    "An opening message from a peer that lacks the role to send it is refused",
    "C-9",
    "E-3",
    bracket=True,
    but=CLIENT,
)
async def undeclared_role(t: LiveHarness) -> None:
    role, message = await opening_message(t)
    peer = await t.connect(*(r for r in Role if r not in (role, Role.VOTER)))
    channel = await peer.open(message)
    await peer.refused(channel, "C-9", ErrorCode.ROLE_UNSUPPORTED)
    await peer.alive("E-3")


@every_role(
    "channel-refused-then-dropped",
    "Messages on a refused channel are dropped, but must still be valid CBOR",
    "CH-4",
    bracket=True,
    but=CLIENT,
)
async def refused_then_dropped(t: LiveHarness) -> None:
    role, message = await opening_message(t)
    peer = await t.connect(*(r for r in Role if r not in (role, Role.VOTER)))
    channel = await peer.open(message)
    await peer.refused(channel, "C-9", ErrorCode.ROLE_UNSUPPORTED)
    for orphan in SESSION_MESSAGES[t.role]:
        await peer.frame(type_of(orphan), channel, encode_payload(orphan), "crosses the refusal")
    await peer.alive("CH-4")
    await peer.silent(channel, "CH-4", 0.1)
    await peer.frame(int(MessageType.CLOSE), channel, b"\xa0\xff", "invalid CBOR")
    await peer.refused(0, "B-6", ErrorCode.CBOR_MALFORMED)


@every_role(
    "channel-faults",
    "Fifty refused opening messages close their channels, not the link",
    "C-11",
    "E-3",
    bracket=True,
    but=CLIENT,
)
async def faults(t: LiveHarness) -> None:
    role, message = await opening_message(t)
    peer = await t.connect(*(r for r in Role if r not in (role, Role.VOTER)))
    for _ in range(50):
        channel = await peer.open(message)
        await peer.refused(channel, "C-9", ErrorCode.ROLE_UNSUPPORTED)
    await peer.alive("C-11")


NEIGHBOURS_ONLY = (Role.CLIENT, Role.LEADER, Role.VOTER)


@every_role(
    "channel-second-opening",
    "A second opening message on an open channel is refused",
    "CH-6",
    "CH-2",
    bracket=True,
    but=NEIGHBOURS_ONLY,
)
async def second_opening(t: LiveHarness) -> None:
    peer = await connect_opener(t)
    channel = await open_channel(t, peer)
    await peer.send((await opening_message(t))[1], channel, "the channel is open already", wild=True)
    await peer.refused(0, "CH-2", MISUSED)


@every_role(
    "channel-other-plane",
    "A message of the wrong plane or direction ends only its session",
    "CH-6",
    "E-2",
    "E-3",
    "D-1",
    "V-1",
    bracket=True,
    but=NEIGHBOURS_ONLY,
    revision=2,
)
async def other_plane(t: LiveHarness) -> None:
    messages = (
        Verdict(round=1, accepted=0, token=5, digest=bytes(16), margin=1),
        Propose(position=3, base=bytes(16), tokens=(4,)),
        Close(),
        Advance(position=3, ref=0, tokens=()) if t.role is Role.VERIFIER else Release(),
        Assigned(model="x", profile=bytes(32), profile_text="", max_nodes=1, max_context=9)
        if t.role is Role.VERIFIER
        else Attached(model="x"),
        Block(position=3, tokens=(4,)),
    )
    peer = await connect_opener(t)
    kept = await open_channel(t, peer)
    for message in messages:
        channel = await open_channel(t, peer)
        await peer.send(message, channel, "not allowed from this side", wild=True)
        await peer.refused(channel, "CH-6", UNEXPECTED)
    await peer.alive("E-3")
    t.trial.expect("E-3", "another session on the link was ended", [], peer.waiting(kept))
    for foreign in (
        Prepare(view=0, height=1, position=3, base=bytes(32), tokens=(), digest=bytes(32)),
        Vote(view=0, height=1, digest=bytes(32)),
    ):
        if not peer.ended:
            channel = await open_channel(t, peer)
            await peer.send(foreign, channel, "a message of the commit plane", wild=True)
            await _refused_or_unknown(peer, channel, "CH-6", UNEXPECTED)


# ---------------------------------------------------------------- edge cases, for each role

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
        closed.append(await open_channel(t, peer))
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
    channel = await open_channel(t, peer)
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
        await peer.send(message, await open_channel(t, peer) + 2, "never opened", wild=True)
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
        channel = await open_channel(t, peer)
        await peer.send(message, channel, "on the channel of a session", wild=True)
        await peer.send(Ping(sequence=2))
        # This also violates CH-6, so the node may refuse it under that clause (clause E-9).
        first = await peer.anything(0, "CH-3", "ERROR")
        peer.put_back(first)
        await peer.refused(channel if first.message == Pong(sequence=2) else 0, "CH-3", UNEXPECTED)


@link_case("channel-of-an-error", "PREFIX_UNKNOWN ends the session, MESSAGE_UNKNOWN the connection", "E-2")
async def channel_of_an_error(t: LiveHarness) -> None:
    peer = await connect_opener(t)
    channel = await open_channel(t, peer)
    await peer.send(SESSION_MESSAGES[t.role][0], channel, "names another prefix")
    await peer.refused(channel, "V-4", ErrorCode.PREFIX_UNKNOWN)
    await peer.frame(UNKNOWN_EVEN_TYPE, await open_channel(t, peer), b"\xa0", "an unknown even type")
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
        channel = await open_channel(t, peer)
    await _send_invalid(peer, closing, channel)
    await _refuses(peer, channel, "CH-8", INVALID)
    await peer.alive("E-3")


# ---------------------------------------------------------------- leader


async def _wait_for_attach(t: LiveHarness, **hello: Any) -> tuple[Peer, int, Attach]:
    """Connect a drafter and wait for its ATTACH. The session stays in its first round."""

    async def never(*_: object) -> None:
        await trio.sleep_forever()

    await mock_verifier(t, t.own_model(), twist=never)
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
    verifier = await mock_verifier(t, t.own_model(), connect={"max_channels": 1})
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
    verifier = await mock_verifier(t, t.own_model(), twist=delayed_by(0.05))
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
    await peer.send(MockVerifier(t, peer, t.own_model()).assigned(), channel)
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
