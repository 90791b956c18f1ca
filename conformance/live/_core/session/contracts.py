"""Section 11 at verifiers and drafters: how they validate a contract, and how they describe their models."""

from __future__ import annotations

import re
from base64 import b64encode, urlsafe_b64encode
from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256
from typing import Any

from conformance.live._kit.baseline import predictable_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.drafting import attach, attach_of
from conformance.live._kit.leader.verifying import assign, assign_of, decode, random_tree, require_short, with_bystander
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.peer import Peer
from conformance.live._kit.refusals import Refusal, in_contract, invalid_token, refusals
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import NO_PROFILE, Session, flip_last_bit, make_session
from conformance.verdict import Failed, Skipped, Unsupported
from dsdproto.registry import ErrorCode, MessageType, Method, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload, type_of
from dsdproto.wire.messages import Assigned, Error, Open, Verdict, Verify

ELSEWHERE = "tm-1:v=8,s=99"
"""A target that the testee has not got."""


async def _refuse_assign(t: LiveHarness, row: Refusal, *, asked: str | None = None) -> None:
    """ASSIGN of a contract that differs from a good one as the row says; a callable is given the node's model."""
    tm1 = await t.model()
    changes = {key: value(tm1) if callable(value) else value for key, value in row.invalid.items()}
    committed = changes.pop("committed", ())
    session = await t.session(**changes)
    session.extend(committed)

    async def act(peer: Peer) -> None:
        channel = await peer.open(assign_of(session, model=asked))
        await peer.refused(channel, row.clause, *row.codes)

    await with_bystander(t, act)


refusals(_refuse_assign, "verifier/assign-", also="E-3", bracket=True, rows=[
    Refusal("vocabulary-digest", "Another vocabulary is refused", "S-3", {"vocabulary_digest": bytes(32)},
            ErrorCode.VOCABULARY_MISMATCH),
    Refusal("vocabulary-size", "A vocabulary of another size is refused", "S-3",
            {"vocabulary_size": lambda model: model.v + 4}, ErrorCode.VOCABULARY_MISMATCH),
    Refusal("method", "A method that is reserved is refused", "S-4", {"method": 2}, ErrorCode.METHOD_UNSUPPORTED),
    Refusal("method-odd", "An unknown odd method is refused as well", "S-4", {"method": 0xC001},
            ErrorCode.METHOD_UNSUPPORTED),
    Refusal("model", "ASSIGN that names an unavailable model is refused", "S-5", {"model": ""},
            ErrorCode.MODEL_UNAVAILABLE, asked=ELSEWHERE),
    Refusal("two-models", "ASSIGN that names another model than its contract is refused", "S-5", {},
            ErrorCode.MODEL_UNAVAILABLE, asked=ELSEWHERE),
    Refusal("profile", "Another numeric profile is refused", "S-6", {"profile": bytes(31) + b"\1"},
            ErrorCode.PROFILE_MISMATCH),
    Refusal("ended-by-length", "A prefix that has ended already is refused: length", "V-9 S-9",
            {"max_tokens": 3, "committed": (4, 5, 6)}, ErrorCode.CONTRACT_INVALID),
    Refusal("ended-by-stop", "A prefix that has ended already is refused: stop token", "V-9 S-9",
            {"stop_tokens": (6,), "committed": (4, 5, 6)}, ErrorCode.CONTRACT_INVALID),
])  # fmt: skip


async def _refuse_contract_model(t: LiveHarness, row: Refusal, *, named_well: bool) -> None:
    """The contract's own model is one that is not there, whatever ASSIGN names besides."""
    session = await t.session()
    good = session.model.name if named_well else None
    session.contract = replace(session.contract, model=row.invalid)

    async def act(peer: Peer) -> None:
        channel = await peer.open(assign_of(session, model=good))
        await peer.refused(channel, "S-5", ErrorCode.MODEL_UNAVAILABLE)

    await with_bystander(t, act)


refusals(_refuse_contract_model, "verifier/", also="E-3", bracket=True, rows=[
    Refusal("assign-other-model", "A contract for an unavailable model is refused", "S-5", ELSEWHERE, named_well=False),
    Refusal("assign-other-model-and-good-one",
            "A contract for an unavailable model is refused, even if ASSIGN names an available one", "S-5", ELSEWHERE,
            named_well=True),
])  # fmt: skip


@live_case("verifier/assign-context-too-long", "A prefix that fills the context is refused", "S-7", "E-3", bracket=True)
async def assign_context_too_long(t: LiveHarness) -> None:
    limit, model = await t.max_context(), await t.model()
    require_short(limit)
    session = await t.session(prompt=tuple(t.rng.randrange(4, model.v) for _ in range(limit)), max_tokens=5)

    async def act(peer: Peer) -> None:
        channel = await peer.open(assign_of(session))
        await peer.refused(channel, "S-7", ErrorCode.CONTEXT_TOO_LONG)

    await with_bystander(t, act)


async def _refuse_assign_field(t: LiveHarness, row: Refusal) -> None:
    """ASSIGN whose map was changed by hand: MESSAGE_INVALID, session scope (clause E-2)."""
    session = await t.session()

    async def act(peer: Peer) -> None:
        item = cbor.decode(encode_payload(assign_of(session)))
        row.invalid(item, session)
        channel = peer.channel()
        await peer.frame(
            int(MessageType.ASSIGN), channel, cbor.encode(dict(sorted(item.items()))), f"violates {row.clause}"
        )
        await peer.refused(channel, row.clause, ErrorCode.MESSAGE_INVALID)

    await with_bystander(t, act)


def _sampling(key: int, value: Any) -> Callable[[dict[int, Any], Session], None]:
    def spoil(item: dict[int, Any], _: Session) -> None:
        item[2] = {**item[2], 2: dict(sorted({**item[2][2], key: value}.items()))}

    return spoil


refusals(_refuse_assign_field, "verifier/assign-", also="E-2 E-3", bracket=True, rows=[
    Refusal("contract-odd-key", "A contract with an unknown odd key is refused: its digest would differ", "S-12",
            lambda i, s: in_contract(i, 63, 0)),
    Refusal("contract-even-key", "A contract with an unknown even key is refused", "S-12",
            lambda i, s: in_contract(i, 64, b"")),
    Refusal("sampling-odd-key", "Sampling parameters with an unknown odd key are refused", "S-12", _sampling(7, 1)),
    Refusal("prompt-empty", "An empty prompt is refused", "R-5", lambda i, s: in_contract(i, 1, b"")),
    Refusal("prompt-outside", "A prompt with an id outside the vocabulary is refused", "R-7",
            lambda i, s: in_contract(i, 1, invalid_token(s))),
    Refusal("stop-outside", "A stop token outside the vocabulary is refused", "R-7",
            lambda i, s: in_contract(i, 4, invalid_token(s))),
    Refusal("committed-outside", "A committed token outside the vocabulary is refused", "R-7",
            lambda i, s: i.update({3: invalid_token(s)})),
    Refusal("stop-descends", "Stop tokens that do not ascend are refused", "R-6",
            lambda i, s: in_contract(i, 4, bytes.fromhex("000006000005"))),
    Refusal("stop-twice", "A stop token that is named twice is refused", "R-6",
            lambda i, s: in_contract(i, 4, bytes.fromhex("000006000006"))),
    Refusal("token-string", "A token string whose length is not a multiple of three is refused", "B-9",
            lambda i, s: in_contract(i, 1, b"\0\0\x05\0")),
    Refusal("top-p-zero", "top_p 0 is out of bounds", "R-5", _sampling(4, 0)),
    Refusal("no-contract", "ASSIGN without a contract is refused", "R-4", lambda i, s: i.pop(2)),
    Refusal("session-id", "A session id of 15 bytes is refused", "R-5", lambda item, _: item.update({1: bytes(15)})),
])  # fmt: skip


# ---------------------------------------------------------------- contracts and offers

PROFILE_TEXT = re.compile(r"weights=([0-9a-fA-F]{64}|none)\ndtype=[^\n]*\nkernels=[^\n]*\nthreads=[^\n]*\n")
"""The required format of `profile_text` (clause S-16)."""


async def _expect_refusal(t: LiveHarness, peer: Peer, session: Session, clause: str, code: ErrorCode) -> Error:
    message = assign_of(session) if t.role == Role.VERIFIER else attach_of(session)
    return await peer.refused(await peer.open(message), clause, code)


async def _near_miss_is_refused(t: LiveHarness) -> None:
    peer, model = await t.connect(), await t.model()
    contracts: tuple[tuple[str, ErrorCode, dict[str, Any]], ...] = (
        # `v` is the vocabulary size.
        ("S-3", ErrorCode.VOCABULARY_MISMATCH, {"vocabulary_size": model.v - 1, "prompt": (0,)}),
        ("S-3", ErrorCode.VOCABULARY_MISMATCH, {"vocabulary_digest": flip_last_bit(model.digest)}),
        ("S-4", ErrorCode.METHOD_UNSUPPORTED, {"method": 0x100}),
    )
    for clause, code, changes in contracts:
        await _expect_refusal(t, peer, await t.session(**changes), clause, code)


async def _error_describes_vocabularies(t: LiveHarness) -> None:
    """No format is prescribed, so accept a decimal or hexadecimal size and the first three bytes of a digest."""
    model = await t.model()
    size, digest = model.v + 1237, t.rng.randbytes(32)
    session = await t.session(vocabulary_size=size, vocabulary_digest=digest)
    text = (await _expect_refusal(t, await t.connect(), session, "S-3", ErrorCode.VOCABULARY_MISMATCH)).text
    plain = re.sub(r"[,_: ]", "", text).lower()
    for whose, number, start in (("the contract's", size, digest[:3]), ("its own", model.v, model.digest[:3])):
        if str(number) not in plain and f"{number:x}" not in plain:
            raise Failed("S-3", f"the ERROR text lacks the size of {whose} vocabulary", number, text)
        if start.hex() not in plain and not any(
            encode(start).decode() in text for encode in (b64encode, urlsafe_b64encode)
        ):
            raise Failed("S-3", f"the ERROR text lacks the digest of {whose} vocabulary", start.hex(), text)


for _name in ("verifier/assign", "drafter/attach"):
    live_case(
        f"{_name}-nearly-right", "A contract is refused for a wrong vocabulary size, digest bit or method high byte",
        "S-3", "S-4", bracket=True,
    )(_near_miss_is_refused)  # fmt: skip
    live_case(f"{_name}-vocabularies-told", "VOCABULARY_MISMATCH describes both sides", "S-3")(
        _error_describes_vocabularies
    )


async def _keys_refused(peer: Peer, message: Any) -> None:
    """Check that an unknown odd key is refused in the message's contract (key 2), and then in its Sampling."""
    for in_sampling in (False, True):
        item: Any = cbor.decode(encode_payload(message))
        (item[2][2] if in_sampling else item[2])[63] = 0
        channel = peer.channel()
        await peer.frame(type_of(message), channel, cbor.encode(item), "violates S-12")
        await peer.refused(channel, "S-12", ErrorCode.MESSAGE_INVALID)


@live_case("drafter/attach-sampling-key", "An unknown odd key in Sampling is refused too", "S-12", bracket=True)
async def attach_sampling_key(t: LiveHarness) -> None:
    await _keys_refused(await t.connect(), attach_of(await t.session()))


@live_case("leader/open-sampling-key", "An unknown odd key in Sampling is refused too", "S-12", bracket=True)
async def open_sampling_key(t: LiveHarness) -> None:
    session = make_session(t.rng, t.own_model())
    await _keys_refused(
        await t.connect(), Open(session=session.id, contract=session.contract, max_drafters=0, origins=0)
    )


@live_case(
    "voter/enlist-contract-key", "An unknown odd key in a contract or its Sampling is refused", "S-12", bracket=True
)
async def enlist_contract_key(t: LiveHarness) -> None:
    group = await make_group(t, t.own_model())
    await _keys_refused(await group.link(0), group.enlist_of(0))


@live_case("drafter/contract-with-profile", "Prefix digests include the contract's `profile`", "S-2", "S-4")
async def contract_with_profile(t: LiveHarness) -> None:
    model = await t.model()
    session = await t.session(profile=model.target.profile, max_tokens=40)
    # The drafter must propose, or at least accept an ADVANCE.
    await (await attach(await t.connect(), session, model)).works()


@live_case(
    "verifier/assign-nearly-the-profile", "A profile that is one bit off or all zeros is refused, even with no model",
    "S-6", bracket=True,
)  # fmt: skip
async def assign_nearly_the_profile(t: LiveHarness) -> None:
    peer, own = await t.connect(), (await t.model()).profile
    for profile in dict.fromkeys((flip_last_bit(own), NO_PROFILE)):
        if profile != own:
            await _expect_refusal(t, peer, await t.session(profile=profile), "S-6", ErrorCode.PROFILE_MISMATCH)
    await _expect_refusal(
        t, peer, await t.session(profile=flip_last_bit(own), model=""), "S-6", ErrorCode.PROFILE_MISMATCH
    )


@live_case("verifier/profile-and-text", "In offers and ASSIGNED, a profile is the digest of a four-line text", "S-16")
async def profile_and_text(t: LiveHarness) -> None:
    """This applies to any target, not only TM-1."""
    peer = await t.connect()
    for offer in [each for each in (await t.hello()).models if each.role == Role.VERIFIER]:
        changes = {"vocabulary_size": offer.vocabulary_size, "vocabulary_digest": offer.vocabulary_digest}
        session = await t.session(model=offer.name, prompt=(0,), **changes)
        answer = await peer.expect(Assigned, await peer.open(assign_of(session)), "V-1")
        if offer.profile == NO_PROFILE:
            raise Failed("S-16", "HELLO must omit a model's `profile`, not send zeros", "no `profile`", offer.profile)
        t.trial.expect(
            "S-16", "ASSIGNED and HELLO disagree on the model's `profile`", offer.profile or NO_PROFILE, answer.profile
        )
        if answer.profile == NO_PROFILE:
            continue
        if not PROFILE_TEXT.fullmatch(answer.profile_text):
            raise Failed("S-16", "`profile_text` has the wrong format", PROFILE_TEXT.pattern, answer.profile_text)
        digest = sha256(answer.profile_text.encode()).digest()
        t.trial.expect("S-16", "`profile` in ASSIGNED is not the SHA-256 of `profile_text`", digest, answer.profile)


@live_case(
    "verifier/context-edges", "`committed` counts toward the context; a prefix that leaves one token is accepted",
    "S-7", "S-9",
)  # fmt: skip
async def context_edges(t: LiveHarness) -> None:
    """The one token both fills the context and reaches max_tokens, which takes precedence as the finish reason."""
    peer, limit = await t.connect(), await t.max_context()
    require_short(limit)
    for position in (limit, limit + 1):
        session = await t.session(prompt=(5,), max_tokens=2 * limit)
        session.extend((5,) * (position - 1))
        await _expect_refusal(t, peer, session, "S-7", ErrorCode.CONTEXT_TOO_LONG)
    work = await assign(peer, await t.session(prompt=(5,) * (limit - 1), max_tokens=1))
    await work.ask(within=30.0)  # Run one VERIFY round and check its verdict.


@live_case(
    "verifier/own-rule", "A verifier refuses the method OWN, or ignores seed and temperature under it", "S-22", "S-4"
)
async def own_rule(t: LiveHarness) -> None:
    """At this temperature, no other rule would match the coupled rule for so many tokens."""
    peer, session = await t.connect(), await t.session(method=int(Method.OWN), temperature=10 << 16, max_tokens=40)
    channel = await peer.open(assign_of(session))
    answer = (await peer.anything(channel, "V-1", "ASSIGNED or ERROR")).message
    if isinstance(answer, Error):
        t.trial.expect_code("S-4", "wrong ERROR code for sampling OWN", ErrorCode.METHOD_UNSUPPORTED, answer)
        return
    if not session.model.known:  # Only the test model's output is predictable.
        raise Skipped("this case must predict the sampled tokens, which the suite cannot do for this model")
    coupled = replace(session.contract.sampling, method=int(Method.COUPLED))
    twin = Session(session.id, replace(session.contract, sampling=coupled), session.model)
    for number, token in enumerate(twin.ahead(32), 1):
        await peer.send(Verify(round=number, position=session.position, base=session.short, tokens=()), channel)
        if (await peer.expect(Verdict, channel, "V-10")).token != token:
            return
        session.extend((token,))
    reason = "the verifier uses shared-seed sampling (COUPLED) although its own sampler (OWN) was requested"
    raise Failed("S-22", reason, "its own rule", "the coupled one")


# ---------------------------------------------------------------- further cases


@live_case("verifier/drafts-change-nothing", "The same stream with no drafts, right ones, wrong ones and trees", "S-17",
           "V-11", "S-SAMP-13")  # fmt: skip
async def drafts_change_nothing(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    first = await predictable_session(t, max_tokens=14)
    streams = []
    for kind in range(4):
        session = replace(first, committed=[])
        work = await assign(peer, session)
        while True:
            draft: tuple[int, ...] = ()
            if kind == 1:
                draft = session.ahead(3)
            elif kind == 2:
                draft = session.other(session.tokens)
            parents = None
            if kind == 3 and 1 in peer.features:
                draft, parents = random_tree(t.rng, session, 6)
            if (await work.ask(draft, parents)).finish is not None:
                break
        streams.append(tuple(session.committed))
        await work.release()
    t.trial.expect("S-17", "the same prompt, seed and settings give different token streams", 1, len(set(streams)))


@live_case("verifier/stop-token", "A stop token is committed and ends the stream", "S-9", "S-SAMP-14", "V-10")
async def stop_token(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    plain = await t.session(max_tokens=12)
    stream, _ = plain.stream()
    stop = tuple(sorted({stream[4], 1, 2}))
    for drafted in (0, 3, 5, 8):
        session = Session(plain.id, replace(plain.contract, stop_tokens=stop), plain.model, plain.max_context)
        work = await assign(peer, session)
        while True:
            verdict = await work.ask(session.ahead(drafted) if drafted else ())
            if verdict.finish is not None:
                break
        t.trial.expect("S-9", "the stream does not end with its stop token", 0, verdict.finish)


@live_case("verifier/stop-token-in-prompt", "A stop token in the prompt ends nothing", "S-9")
async def stop_token_in_prompt(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    session = await t.session(prompt=(9, 5, 9), stop_tokens=(5, 9), max_tokens=5)
    await decode(await assign(peer, session))


@live_case("verifier/finish-first-reason", "Of several reasons to end, the first in the table counts", "S-9")
async def finish_first_reason(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    plain = await t.session(max_tokens=4)
    stream, _ = plain.stream()
    while stream[3] in stream[:3]:
        plain = await t.session(max_tokens=4)
        stream, _ = plain.stream()
    session = Session(plain.id, replace(plain.contract, stop_tokens=(stream[3],)), plain.model, plain.max_context)
    work = await assign(peer, session)
    verdict = await work.ask(session.ahead(4))
    while verdict.finish is None:
        verdict = await work.ask()
    t.trial.expect("S-9", "a stop token at the length limit must finish as STOP_TOKEN, not LENGTH", 0, verdict.finish)


@live_case("verifier/context-full", "The context is full: the stream ends with CONTEXT_FULL", "S-9", "S-7", "V-10")
async def context_full(t: LiveHarness) -> None:
    limit = await t.max_context()
    require_short(limit)
    peer = await t.connect(Role.LEADER)
    model = await t.model()
    prompt = tuple(t.rng.randrange(4, model.v) for _ in range(limit - 3))
    work = await assign(peer, await t.session(prompt=prompt, max_tokens=100))
    await work.ask(within=30.0)
    await work.ask(work.session.ahead(2))


@live_case("verifier/assign-any-model", "A contract without a model accepts any target with its vocabulary", "S-5")
async def assign_any_model(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    session = await t.session(model="", max_tokens=4)
    await decode(await assign(peer, session))
    named = await t.session(model="", max_tokens=4)
    await decode(await assign(peer, named, model=named.model.name))


@live_case("verifier/assign-with-profile", "A contract with the target's numeric profile is accepted", "S-6", "S-16",
           "S-2", "S-4")  # fmt: skip
async def assign_with_profile(t: LiveHarness) -> None:
    model = await t.model()
    if model.profile == NO_PROFILE:
        raise Unsupported("the case needs bit-exact output, but the target model claims no numeric profile (S-16)")
    peer = await t.connect(Role.LEADER)
    await decode(await assign(peer, await t.session(profile=model.profile, max_tokens=4)))


@live_case("verifier/one-id-twice", "Sessions are told apart by link and channel, not by their id", "S-13", "V-11")
async def one_id_twice(t: LiveHarness) -> None:
    peer, other = await t.connect(Role.LEADER), await t.connect(Role.LEADER)
    sessions = [await t.session(max_tokens=5) for _ in range(3)]
    for session in sessions:
        session.id = sessions[0].id
    works = [await assign(link, session) for link, session in zip((peer, peer, other), sessions)]
    for _ in range(2):
        for work in works:
            await work.ask(work.session.ahead(1))
