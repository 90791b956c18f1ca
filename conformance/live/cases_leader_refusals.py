"""Clients that a leader has to refuse, and what they offer in vain: each costs its own session and nothing else."""

from __future__ import annotations

from dataclasses import replace

import trio

from conformance.case import ALONE
from conformance.live import hands
from conformance.live._refusal_tables import Refusal, in_contract, invalid_token, refusals
from conformance.live._session_helpers import live_case
from conformance.live.hands import delayed_by as pace
from conformance.live.peer import Peer
from conformance.live.streams import open_stream
from conformance.live.streams import run_stream as whole
from conformance.live.streams import solo_session as solo
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import (
    Block,
    Close,
    Error,
    Open,
    Opened,
    Propose,
)

INVALID = ErrorCode.MESSAGE_INVALID
UNEXPECTED = ErrorCode.MESSAGE_UNEXPECTED


async def _refuse_open(t: LiveTestee, row: Refusal, *, serve: bool = True) -> None:
    model = t.own_model()
    if serve:
        await hands.verifier(t, model)
    changes = {key: value(model) if callable(value) else value for key, value in row.invalid.items()}
    stream = await open_stream(t, solo(t, **changes))
    await stream.peer.refused(stream.channel, row.clause, *row.codes)
    await stream.peer.alive("E-3")
    if serve:
        await whole(t, solo(t, max_tokens=3), peer=stream.peer)


refusals(_refuse_open, "leader/open-", also="E-3", bracket=True, rows=[
    Refusal("method", "A method that is reserved is refused", "S-4", {"method": 2}, ErrorCode.METHOD_UNSUPPORTED),
    Refusal("method-odd", "An unknown odd method is refused as well", "S-4", {"method": 0xC001},
            ErrorCode.METHOD_UNSUPPORTED),
    Refusal("commit-profile", "A reserved commit profile is refused", "K-1", {"commit_profile": 4},
            ErrorCode.COMMIT_PROFILE_UNSUPPORTED),
    Refusal("commit-profile-odd", "An unknown odd commit profile is refused as well", "K-1", {"commit_profile": 0xC001},
            ErrorCode.COMMIT_PROFILE_UNSUPPORTED),
    Refusal("no-such-model", "A model that no verifier has is refused", "L-3", {"model": "tm-1:v=8,s=9"},
            ErrorCode.MODEL_UNAVAILABLE),
    Refusal("vocabulary", "A vocabulary that no verifier has is refused", "S-3", {"vocabulary_digest": bytes(32)},
            ErrorCode.VOCABULARY_MISMATCH, ErrorCode.MODEL_UNAVAILABLE),
    Refusal("vocabulary-of-any-model",
            "If no model is named and none has the vocabulary, the code is VOCABULARY_MISMATCH", "S-3",
            {"model": "", "vocabulary_digest": bytes(32)}, ErrorCode.VOCABULARY_MISMATCH),
    Refusal("no-verifier", "Without a matching verifier, OPEN is refused at once", "L-3", {},
            ErrorCode.MODEL_UNAVAILABLE, ErrorCode.VOCABULARY_MISMATCH, serve=False),
])  # fmt: skip


async def _refuse_open_field(t: LiveTestee, row: Refusal) -> None:
    await hands.verifier(t, t.own_model())
    session = solo(t)
    peer = await t.connect(Role.CLIENT)
    item = cbor.decode(
        encode_payload(Open(session=session.id, contract=session.contract, max_drafters=0, origins=0))
    )
    row.invalid(item, session)
    channel = peer.channel()
    await peer.frame(int(MessageType.OPEN), channel, cbor.encode(dict(sorted(item.items()))), f"violates {row.clause}")
    await peer.refused(channel, row.clause, INVALID)
    await whole(t, solo(t, max_tokens=3), peer=peer)


refusals(_refuse_open_field, "leader/open-", also="E-2 E-3", bracket=True, rows=[
    Refusal("contract-odd-key", "A contract with an unknown odd key is refused", "S-12",
            lambda i, s: in_contract(i, 63, 0)),
    Refusal("contract-even-key", "A contract with an unknown even key is refused", "S-12",
            lambda i, s: in_contract(i, 64, 0)),
    Refusal("prompt-outside", "A prompt outside the vocabulary is refused", "R-7",
            lambda i, s: in_contract(i, 1, invalid_token(s))),
    Refusal("prompt-empty", "An empty prompt is refused", "R-5", lambda i, s: in_contract(i, 1, b"")),
    Refusal("no-max-drafters", "OPEN without max_drafters is refused", "R-4", lambda i, s: i.pop(3)),
    Refusal("origins-two", "`origins` is 0 or 1", "R-5", lambda i, s: i.update({4: 2})),
    Refusal("even-key", "An unknown even key in OPEN is refused", "R-1", lambda i, s: i.update({66: b""})),
])  # fmt: skip


@live_case("leader/open-twice", "OPEN for a running session is refused from any client; the session continues", "S-1",
           "L-7", bracket=True)  # fmt: skip
async def open_twice(t: LiveTestee) -> None:
    await hands.verifier(t, t.own_model(), twist=pace(0.03))
    session = solo(t, max_tokens=12)
    stream = await open_stream(t, session)
    await stream.start()
    for peer in (await t.connect(Role.CLIENT), stream.peer):
        again = await open_stream(t, replace(session, committed=[]), peer=peer)
        await peer.refused(again.channel, "S-1", ErrorCode.SESSION_EXISTS)
    await stream.finish()


@live_case("leader/client-says-wrong", "A client that sends a leader-only message loses only that session", "CH-6",
           "S-1", "E-3", bracket=True)  # fmt: skip
async def client_says_wrong(t: LiveTestee) -> None:
    await hands.verifier(t, t.own_model(), twist=pace(0.02))
    peer = await t.connect(Role.CLIENT)
    kept = await open_stream(t, solo(t, max_tokens=40), peer=peer)
    await kept.start()
    for message in (
        Block(position=3, tokens=(4,)),
        Opened(position=3, model="", profile=bytes(32), profile_text=""),
        Propose(position=3, base=bytes(16), tokens=(4,)),
    ):
        stream = await open_stream(t, solo(t, max_tokens=2000), peer=peer)
        await stream.start()
        await peer.send(message, stream.channel, "not allowed from a client", wild=True)
        await peer.alive("E-3")
        for _ in range(len(peer.waiting(stream.channel)) + 100):  # BLOCK messages may be on their way
            if isinstance((arrival := await peer.anything(stream.channel, "E-3", "ERROR")).message, Error):
                break
        else:
            raise Failed("CH-6", "the leader keeps streaming after an illegal client message", "ERROR", arrival.message)
        t.trial.expect_code("CH-6", "an illegal message gets the wrong ERROR code", UNEXPECTED, arrival.message)
    await kept.finish()


@live_case("leader/offer-without-role", "Offers from a node that lacks their role are ignored, without an error", "C-9",
           "L-1", "L-7", bracket=True)  # fmt: skip
async def offer_without_role(t: LiveTestee) -> None:
    model = t.own_model()
    offers = (model.offer(), model.drafter().offer())
    pretender = await t.connect(Role.CLIENT, models=offers, name="pretender")
    await pretender.alive("H-2")
    stream = await open_stream(t, solo(t))
    await stream.peer.refused(stream.channel, "L-3", ErrorCode.MODEL_UNAVAILABLE, ErrorCode.VOCABULARY_MISMATCH)
    await hands.verifier(t, model)
    await whole(t, solo(t))
    await pretender.alive("C-9")


MANY = 1200
"""Sessions that are tried before a testee counts as one that is never full."""
ATTEMPTS = 10
"""To find room again: a leader may have something to store first."""


@live_case("leader/overloaded", "A full leader refuses with OVERLOADED, and accepts again once a session ends", "L-2",
           "E-3", timeout=120.0, serial=ALONE)  # fmt: skip
async def overloaded(t: LiveTestee) -> None:
    """The verifier never answers, so that sessions stay where they are."""

    async def take(_: object) -> None:
        await trio.sleep_forever()

    await hands.verifier(t, t.own_model(), take=take, connect={"max_channels": 65535})
    peer = await t.connect(Role.CLIENT)
    streams = []
    for count in range(MANY):
        stream = await open_stream(t, solo(t), max_drafters=0, peer=peer)
        streams.append(stream)
        if count % 16 == 15:
            await peer.alive("H-2")
        refusals = _refusals(peer)
        if refusals:
            t.trial.expect_code("L-2", "wrong ERROR code at session limit", ErrorCode.OVERLOADED, refusals[0])
            t.trial.note(f"full with about {count} sessions")
            break
    else:
        t.trial.note(f"{MANY} sessions were accepted")
    for stream in streams:
        if stream.channel in peer.channels.open:
            await peer.send(Close(), stream.channel)
    await peer.alive("L-2")
    for _ in range(ATTEMPTS):
        before = len(_refusals(peer))
        await open_stream(t, solo(t), max_drafters=0, peer=peer)
        await peer.alive("L-2")
        if len(_refusals(peer)) == before:
            return
        await trio.sleep(t.trial.seconds(0.1))
    raise Failed("L-2", "the leader refuses new sessions after all ended", "no ERROR", _refusals(peer)[-1], timed=True)


def _refusals(peer: Peer) -> list[Error]:
    return [arrival.message for arrival in peer.arrivals if isinstance(arrival.message, Error)]
