"""Cases for how verifiers and drafters validate a contract, and how they describe their models."""

from __future__ import annotations

import re
from base64 import b64encode, urlsafe_b64encode
from dataclasses import replace
from hashlib import sha256
from typing import Any

from conformance.live._session_helpers import flip_last_bit, live_case
from conformance.live.cases_drafter_refusals import attach_of
from conformance.live.cases_verifier import require_short
from conformance.live.cases_verifier_refusals import assign_of
from conformance.live.drafting import attach
from conformance.live.peer import Peer
from conformance.live.sessions import NO_PROFILE, Session, make_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.live.verifying import assign
from conformance.live.voting import make_group
from conformance.verdict import Failed, Skipped
from dsdproto.registry import ErrorCode, Method, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload, type_of
from dsdproto.wire.messages import Assigned, Error, Open, Verdict, Verify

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
