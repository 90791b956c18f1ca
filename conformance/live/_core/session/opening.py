"""Section 11 at a leader: the sessions that it refuses, and which peers get one before OPENED."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import trio

from conformance.case import ALONE
from conformance.live._kit.client import open_stream, run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.refusals import Refusal, in_contract, invalid_token, refusals
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import NO_PROFILE, Session, flip_last_bit
from conformance.live._kit.solo import (
    OVERLOADED_ERROR,
    WATCH_S,
    expect_assigned_refused,
    expect_session_error,
    forbid_sessions,
    verifier_with_response,
)
from conformance.live._kit.verifier import MockVerifier, delayed_by, mock_verifier
from conformance.verdict import Failed, Skipped
from dsdproto.registry import ErrorCode, Finish, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Assign, Attach, Block, Close, End, Error, ModelOffer, Open, Opened, Propose, Release

INVALID = ErrorCode.MESSAGE_INVALID
UNEXPECTED = ErrorCode.MESSAGE_UNEXPECTED


async def _refuse_open(t: LiveHarness, row: Refusal, *, serve: bool = True) -> None:
    model = t.own_model()
    if serve:
        await mock_verifier(t, model)
    changes = {key: value(model) if callable(value) else value for key, value in row.invalid.items()}
    stream = await open_stream(t, solo_session(t, **changes))
    await stream.peer.refused(stream.channel, row.clause, *row.codes)
    await stream.peer.alive("E-3")
    if serve:
        await run_stream(t, solo_session(t, max_tokens=3), peer=stream.peer)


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


async def _refuse_open_field(t: LiveHarness, row: Refusal) -> None:
    await mock_verifier(t, t.own_model())
    session = solo_session(t)
    peer = await t.connect(Role.CLIENT)
    item = cbor.decode(encode_payload(Open(session=session.id, contract=session.contract, max_drafters=0, origins=0)))
    row.invalid(item, session)
    channel = peer.channel()
    await peer.frame(int(MessageType.OPEN), channel, cbor.encode(dict(sorted(item.items()))), f"violates {row.clause}")
    await peer.refused(channel, row.clause, INVALID)
    await run_stream(t, solo_session(t, max_tokens=3), peer=peer)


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
async def open_twice(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model(), twist=delayed_by(0.03))
    session = solo_session(t, max_tokens=12)
    stream = await open_stream(t, session)
    await stream.start()
    for peer in (await t.connect(Role.CLIENT), stream.peer):
        again = await open_stream(t, replace(session, committed=[]), peer=peer)
        await peer.refused(again.channel, "S-1", ErrorCode.SESSION_EXISTS)
    await stream.finish()


@live_case("leader/client-says-wrong", "A client that sends a leader-only message loses only that session", "CH-6",
           "S-1", "E-3", bracket=True)  # fmt: skip
async def client_says_wrong(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model(), twist=delayed_by(0.02))
    peer = await t.connect(Role.CLIENT)
    kept = await open_stream(t, solo_session(t, max_tokens=40), peer=peer)
    await kept.start()
    for message in (
        Block(position=3, tokens=(4,)),
        Opened(position=3, model="", profile=bytes(32), profile_text=""),
        Propose(position=3, base=bytes(16), tokens=(4,)),
    ):
        stream = await open_stream(t, solo_session(t, max_tokens=2000), peer=peer)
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
async def offer_without_role(t: LiveHarness) -> None:
    model = t.own_model()
    offers = (model.offer(), model.drafter().offer())
    pretender = await t.connect(Role.CLIENT, models=offers, name="pretender")
    await pretender.alive("H-2")
    stream = await open_stream(t, solo_session(t))
    await stream.peer.refused(stream.channel, "L-3", ErrorCode.MODEL_UNAVAILABLE, ErrorCode.VOCABULARY_MISMATCH)
    await mock_verifier(t, model)
    await run_stream(t, solo_session(t))
    await pretender.alive("C-9")


MANY = 1200
"""Sessions that are tried before a testee counts as one that is never full."""
ATTEMPTS = 10
"""To find room again: a leader may have something to store first."""


@live_case("leader/overloaded", "A full leader refuses with OVERLOADED, and accepts again once a session ends", "L-2",
           "E-3", timeout=120.0, serial=ALONE)  # fmt: skip
async def overloaded(t: LiveHarness) -> None:
    """The verifier never answers, so that sessions stay where they are."""

    async def take(_: object) -> None:
        await trio.sleep_forever()

    await mock_verifier(t, t.own_model(), take=take, connect={"max_channels": 65535})
    peer = await t.connect(Role.CLIENT)
    streams = []
    for count in range(MANY):
        stream = await open_stream(t, solo_session(t), max_drafters=0, peer=peer)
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
        await open_stream(t, solo_session(t), max_drafters=0, peer=peer)
        await peer.alive("L-2")
        if len(_refusals(peer)) == before:
            return
        await trio.sleep(t.trial.seconds(0.1))
    raise Failed("L-2", "the leader refuses new sessions after all ended", "no ERROR", _refusals(peer)[-1], timed=True)


def _refusals(peer: Peer) -> list[Error]:
    return [arrival.message for arrival in peer.arrivals if isinstance(arrival.message, Error)]


# ---------------------------------------------------------------- from OPEN to OPENED

SMALLEST_MAX_PAYLOAD = 1 << 16
RESERVED = range(0x5C, 0x70)
"""Message types of later commit profiles (clause K-5)."""


@live_case("leader/open-twice-early", "A duplicate OPEN before ASSIGNED is refused; the first session continues", "S-1")
async def open_twice_early(t: LiveHarness) -> None:
    """The second OPEN has a different contract, because only the session id counts."""
    answer = trio.Event()

    async def on_assign(_: Assign) -> None:
        await answer.wait()

    verifier = await mock_verifier(t, t.own_model(), take=on_assign)
    stream = await open_stream(t, solo_session(t, max_tokens=3))
    await verifier.until(lambda: bool(verifier.assigns), "L-1", "no ASSIGN")
    again = await open_stream(t, replace(solo_session(t), id=stream.session.id))
    await again.peer.refused(again.channel, "S-1", ErrorCode.SESSION_EXISTS)
    answer.set()
    await stream.start()
    await stream.finish()


@live_case(
    "leader/client-says-wrong-early", "Leader-only messages from a client are refused before OPENED too", "S-1", "L-13",
    bracket=True,
)  # fmt: skip
async def unexpected_before_opened(t: LiveHarness) -> None:
    """The verifier never answers, but must still get RELEASE."""
    verifier = await t.connect(Role.VERIFIER, models=(t.own_model().offer(),))
    await verifier.alive("H-2")
    peer = await t.connect(Role.CLIENT)
    for message in (Block(position=3, tokens=(4,)), End(finish=int(Finish.CLOSED), position=3, digest=bytes(32))):
        stream = await open_stream(t, solo_session(t), peer=peer)
        channel, _ = await verifier.opening(Assign, "L-1")
        # Deliberately invalid, so exempt from the suite's own checks.
        await peer.send(message, stream.channel, "not allowed from a client", wild=True)
        await expect_session_error(stream, "S-1", ErrorCode.MESSAGE_UNEXPECTED)
        await verifier.expect(Release, channel, "L-13")


@live_case(
    "leader/open-nearly-right", "OPEN is refused if a digest bit, the vocabulary size or a code's high byte is wrong",
    "S-3", "S-4", "K-1", bracket=True,
)  # fmt: skip
async def open_nearly_right(t: LiveHarness) -> None:
    model = t.own_model()
    verifier = await t.connect(Role.VERIFIER, models=(model.offer(),))
    await verifier.alive("H-2")
    forbid_sessions(t, verifier, "L-1", "the contract must be refused")
    peer = await t.connect(Role.CLIENT)
    contracts: tuple[tuple[str, ErrorCode, dict[str, Any]], ...] = (
        # `v` is the vocabulary size.
        ("S-3", ErrorCode.VOCABULARY_MISMATCH, {"model": "", "vocabulary_size": model.v + 1}),
        ("S-3", ErrorCode.VOCABULARY_MISMATCH, {"model": "", "vocabulary_digest": flip_last_bit(model.digest)}),
        ("S-4", ErrorCode.METHOD_UNSUPPORTED, {"method": 0x100}),
        ("K-1", ErrorCode.COMMIT_PROFILE_UNSUPPORTED, {"commit_profile": 0x100}),
    )
    for clause, code, changes in contracts:
        stream = await open_stream(t, solo_session(t, **changes), peer=peer)
        await peer.refused(stream.channel, clause, code)


@live_case("leader/open-says-what-there-is", "The refusal of an unknown model names an available one", "L-3")
async def refusal_names_a_model(t: LiveHarness) -> None:
    """Other cases' verifiers are connected too, so any TM-1 model will do."""
    await mock_verifier(t, t.own_model())
    stream = await open_stream(t, solo_session(t, model="no-such-model"))
    error = await stream.peer.refused(stream.channel, "L-3", ErrorCode.MODEL_UNAVAILABLE)
    if "tm-1" not in error.text:
        raise Failed("L-3", "the refusal does not name an available model", t.own_model().name, error.text)


def _refusal_passed_on(name: str, title: str, codes: tuple[int, int], **more: Any) -> None:
    async def check(t: LiveHarness) -> None:
        errors = [
            Error(code=code, clause=clause, text=f"refusal {clause}, made up by the suite")
            for code, clause in zip(codes, ("V-9", "S-7"))
        ]

        async def on_assign(_: Assign) -> Error:
            sent.append(errors[len(sent) % 2])
            return sent[-1]

        sent: list[Error] = []
        for _ in errors:
            await mock_verifier(t, t.own_model(), take=on_assign)
        stream = await open_stream(t, solo_session(t))
        got = await stream.peer.expect(Error, stream.channel, "L-3")
        if not sent or (got.code, got.clause) != (sent[-1].code, sent[-1].clause) or sent[-1].text not in got.text:
            wanted = described(sent[-1]) if sent else "ASSIGN"
            raise Failed("L-3", "the last verifier's ERROR is not relayed to the client", wanted, described(got))

    live_case(f"leader/{name}", title, "L-3", bracket=True, **more)(check)


_refusal_passed_on(
    "verifiers-refuse",
    "Two verifiers refuse ASSIGN: the client gets code, clause and text of the last one",
    (int(ErrorCode.OVERLOADED), int(ErrorCode.CONTEXT_TOO_LONG)),
)
_refusal_passed_on(
    "verifiers-refuse-oddly",
    "A verifier's refusal reaches the client with its code, even one that the leader does not know",
    (0x7FFE, 0x7FFF),
    since="draft-4",
)


async def _refuse_assigned(t: LiveHarness, row: Refusal) -> None:
    """The row overrides fields of ASSIGNED. A callable value is called with the offered model."""
    model = t.own_model()
    verifier = await verifier_with_response(
        t, {key: value(model) if callable(value) else value for key, value in row.invalid.items()}
    )
    stream = await open_stream(t, solo_session(t, profile=model.profile))
    await expect_assigned_refused(verifier, row.clause, *row.codes)
    await stream.peer.expect(Error, stream.channel, row.clause)


refusals(_refuse_assigned, "leader/assigned-", bracket=True, rows=[
    Refusal("other-model", "ASSIGNED with another model than the contract's is refused", "S-14",
            {"model": lambda model: f"{model.name}0"}, ErrorCode.MODEL_UNAVAILABLE),
    Refusal("no-profile", "ASSIGNED without a profile is refused if the contract has one", "S-6",
            {"profile": NO_PROFILE}, ErrorCode.PROFILE_MISMATCH),
    Refusal("nearly-the-profile", "ASSIGNED whose profile differs in its last bit is refused", "S-6",
            {"profile": lambda model: flip_last_bit(model.profile)}, ErrorCode.PROFILE_MISMATCH),
])  # fmt: skip


@live_case("leader/opened-names-who-answered", "OPENED names the target that answers, not one that refused", "S-14")
async def opened_names_who_answered(t: LiveHarness) -> None:
    async def on_assign(_: Assign) -> Error | None:
        return OVERLOADED_ERROR if sum(len(verifier.assigns) for verifier in both) == 1 else None

    both = [await mock_verifier(t, replace(t.own_model(), s=seed), take=on_assign) for seed in (7, 8)]
    stream = await open_stream(t, solo_session(t, model="", max_tokens=4))
    arrival = await stream.peer.anything(stream.channel, "S-1", "OPENED")
    if not isinstance(arrival.message, Opened):
        raise Skipped("this case needs a leader that tries a second verifier, and this one does not")
    stream.peer.put_back(arrival)
    opened = await stream.start()
    named = [
        verifier.model
        for verifier in both
        if (verifier.model.name, verifier.model.profile) == (opened.model, opened.profile)
    ]
    if not named:
        raise Failed("S-14", "OPENED's model and `profile` match no verifier", "model and profile of one", opened)
    stream.session = Session(stream.session.id, stream.session.contract, named[0])
    await stream.finish()


@live_case(
    "leader/offers-that-do-not-fit", "No verifier with a mismatched offer is assigned, at first or on failover", "L-1"
)
async def offers_that_do_not_fit(t: LiveHarness) -> None:
    """The matching verifiers list the matching offer second."""
    model = t.own_model()
    offer = model.offer()
    wrong = {
        "role": replace(offer, role=int(Role.DRAFTER), profile=None, profile_text=None),
        "vocabulary size": replace(offer, vocabulary_size=model.v + 1),
        "vocabulary digest": replace(offer, vocabulary_digest=flip_last_bit(model.digest)),
        "model name": replace(offer, name=f"{model.name}0"),
    }
    for what, each in wrong.items():
        decoy = await t.connect(Role.DRAFTER, Role.VERIFIER, models=(each,), name="decoy")
        await decoy.alive("H-2")
        forbid_sessions(t, decoy, "L-1", f"its offer has the wrong {what}", (Assign,))

    async def connect_matching() -> Peer:
        peer = await t.connect(Role.VERIFIER, models=(wrong["model name"], offer))
        await peer.alive("H-2")
        return peer

    refused = await open_stream(t, solo_session(t), max_drafters=0)
    await refused.peer.refused(refused.channel, "L-3", ErrorCode.MODEL_UNAVAILABLE, ErrorCode.VOCABULARY_MISMATCH)
    first = await connect_matching()
    stream = await open_stream(t, solo_session(t, max_tokens=3), max_drafters=0, peer=refused.peer)
    channel, _ = await first.opening(Assign, "L-1")
    await first.send(MockVerifier(t, first, model).assigned(), channel)
    await stream.start()
    await first.hang_up()
    await trio.sleep(WATCH_S)
    t.nursery.start_soon(MockVerifier(t, await connect_matching(), model).serve)
    await stream.finish()


@live_case("leader/max-payload-by-a-little", "Peers whose max_payload is below ATTACH or ASSIGN are skipped", "L-11")
async def max_payload_by_a_little(t: LiveHarness) -> None:
    """The prompt alone would fit. The first verifier is lost; another with a large enough limit connects later."""
    model, max_context = t.own_model(), 1 << 15
    if (await t.hello()).limits.max_payload < 2 * SMALLEST_MAX_PAYLOAD:
        raise Skipped("the leader's own max_payload is too small for this OPEN")

    async def connect_small(role: Role, offer: ModelOffer) -> None:
        peer = await t.connect(
            role, models=(offer,), max_payload=SMALLEST_MAX_PAYLOAD, name=f"small-{role.name.lower()}"
        )
        forbid_sessions(t, peer, "L-11", "the message is longer than its max_payload")
        await peer.alive("H-2")

    await connect_small(Role.DRAFTER, model.drafter().offer(max_context))
    first = await t.connect(Role.VERIFIER, models=(model.offer(max_context),))
    await first.alive("H-2")
    stream = await open_stream(
        t, solo_session(t, prompt=(5,) * (SMALLEST_MAX_PAYLOAD // 3 - 1), max_context=max_context)
    )
    channel, _ = await first.opening(Assign, "L-11")
    await first.send(MockVerifier(t, first, model, max_context=max_context).assigned(), channel)
    await stream.start()
    await connect_small(Role.VERIFIER, model.offer(max_context))
    await first.hang_up()
    await trio.sleep(WATCH_S)
    await (await t.connect(Role.VERIFIER, models=(model.offer(max_context),))).opening(Assign, "L-4")


@live_case("leader/latecomers-get-nothing", "A peer that connects after a session has ended is not sent it", "ROLE-1")
async def latecomers_get_nothing(t: LiveHarness) -> None:
    """One session is complete, one closed, and one was refused."""
    model = t.own_model()
    refused = await open_stream(t, solo_session(t))
    await refused.peer.expect(Error, refused.channel, "L-3")
    await mock_verifier(t, model)
    await run_stream(t, solo_session(t, max_tokens=2), peer=refused.peer)
    closed = await open_stream(t, solo_session(t, max_tokens=500), peer=refused.peer)
    await closed.start()
    await closed.peer.send(Close(), closed.channel)
    await closed.finish()
    late = await t.connect(Role.DRAFTER, Role.VERIFIER, models=(model.drafter().offer(), model.offer()))
    forbid_sessions(t, late, "ROLE-1", "it ended before this peer connected", (Assign, Attach))
    await late.alive("H-2")
    await trio.sleep(WATCH_S)


@live_case("leader/reserved-types", "Each message type of later commit profiles is unknown", "K-5", bracket=True)
async def reserved_types(t: LiveHarness) -> None:
    for even in RESERVED[::2]:
        peer = await t.connect()
        await peer.raw(encode_frame(even + 1, 0, b"\xa0"), "a reserved odd type")
        await peer.alive("K-5")
        await peer.frame(even, 0, b"\xa0", "a reserved even type")
        await peer.refused(0, "K-5", ErrorCode.MESSAGE_UNKNOWN)
