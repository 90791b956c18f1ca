"""Leader cases for section 11.7: routing of sessions with grammars or penalties, and grammar-forced tokens."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from conformance.live import hands as mocks
from conformance.live._recovery import Recovery
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import live_case
from conformance.live.cases_leader_verifiers import refuse_verdict
from conformance.live.cases_parameters import FEATURES, GRAMMAR, NEEDS, PENALTIES, contract_with
from conformance.live.cases_quorum import VOTING, check_group, group_of
from conformance.live.hands import delayed_by
from conformance.live.sessions import Session
from conformance.live.streams import open_stream, quorum_session, run_stream, solo_session
from conformance.live.testee import LiveTestee as LiveHarness
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire import cbor
from dsdproto.wire.messages import Assign, Error, Open, Verdict, Verify

WITH_FEATURE: dict[str, Any] = {"features": FEATURES}  # HELLO options of a mock peer that supports PARAMETERS.
UNSUPPORTED = ErrorCode.PARAMETERS_UNSUPPORTED


@live_case("leader/parameters", "Contracts with parameters are forwarded unchanged, and only to peers with the feature",
           "S-PAR-1", "S-PAR-3", "S-12", "S-17", needs=NEEDS)  # fmt: skip
async def parameters(t: LiveHarness) -> None:
    """A session with a grammar must go only to the verifier that has its engine, and the drafter with the feature."""
    model = t.own_model()
    old = await mocks.verifier(t, model, connect={"name": "old-verifier"}, grammars="table/1")
    other = await mocks.verifier(
        t, model, connect={**WITH_FEATURE, "name": "other-engine"}, grammars="table/2\ntable/10"
    )
    right = await mocks.verifier(t, model, connect=WITH_FEATURE, grammars="table/2\ntable/1", twist=delayed_by(0.02))
    old_drafter = await mocks.drafter(t, model.drafter(), connect={"name": "old-drafter"})
    drafter = await mocks.drafter(t, model.drafter(60_000, 2), connect=WITH_FEATURE)
    for requested in (GRAMMAR, replace(PENALTIES, engine="table/1", kind=0, grammar=GRAMMAR.grammar)):
        session = solo_session(t, **contract_with(requested, max_tokens=20))
        await run_stream(t, session, **WITH_FEATURE)
        t.trial.expect("S-PAR-1", "a verifier without PARAMETERS is assigned such a session", [], old.assigns)
        t.trial.expect("S-PAR-3", "a verifier without the grammar's engine is assigned the session", [], other.assigns)
        mocks.same_contract(right.assigns[-1], session)
    # Both sessions must have used the capable drafter, and neither the old one.
    t.trial.expect("S-PAR-1", "a drafter without PARAMETERS is attached to such a session", [], old_drafter.seats)
    t.trial.expect("L-12", "a PARAMETERS-capable drafter was not attached to every session", 2, len(drafter.seats))


async def _refuse_open_parameters(t: LiveHarness, row: Refusal) -> None:
    """The leader must refuse the row's contract, and then serve a plain one on the same link."""
    verifier = await mocks.verifier(t, t.own_model(), connect=WITH_FEATURE, grammars="table/1")
    stream = await open_stream(t, solo_session(t, **row.invalid), **WITH_FEATURE)
    await stream.peer.refused(stream.channel, row.clause, *row.codes)
    t.trial.expect(row.clause, "an unsupported session is assigned to a verifier", [], verifier.assigns)
    await run_stream(t, solo_session(t, max_tokens=3), peer=stream.peer)


refusals(_refuse_open_parameters, "leader/parameters-", also="E-3", needs=NEEDS, bracket=True, rows=[
    Refusal("no-engine", "A grammar whose engine no verifier has is refused at OPEN", "S-PAR-3",
            contract_with(replace(GRAMMAR, engine="table/2")), UNSUPPORTED),
])  # fmt: skip


@live_case("leader/parameters-no-verifier",
           "If no verifier supports parameters, OPEN is refused, and plain sessions still work", "S-PAR-1", "L-3",
           needs=NEEDS, bracket=True)  # fmt: skip
async def no_verifier(t: LiveHarness) -> None:
    verifier = await mocks.verifier(t, t.own_model())
    stream = await open_stream(t, solo_session(t, **contract_with(PENALTIES)), **WITH_FEATURE)
    await stream.peer.refused(stream.channel, "S-PAR-1", UNSUPPORTED, ErrorCode.MODEL_UNAVAILABLE)
    t.trial.expect("S-PAR-1", "a verifier without PARAMETERS is assigned such a session", [], verifier.assigns)
    await run_stream(t, solo_session(t, max_tokens=3), peer=stream.peer)


@live_case("leader/parameters-unknown", "Parameters unknown to the leader are forwarded for the verifier to validate",
           "S-PAR-1", "S-12", needs=NEEDS)  # fmt: skip
async def unknown(t: LiveHarness) -> None:
    verifier = await mocks.verifier(t, t.own_model(), connect=WITH_FEATURE)
    session = solo_session(t, **contract_with(cbor.encode({13: 1, 14: 2}), max_tokens=5))
    await run_stream(t, session, **WITH_FEATURE)
    mocks.same_contract(verifier.assigns[0], session)


@live_case("leader/parameters-without-feature", "Without PARAMETERS, OPEN with them is refused", "S-PAR-1", "C-10",
           needs=NEEDS, bracket=True)  # fmt: skip
async def without_feature(t: LiveHarness) -> None:
    await mocks.verifier(t, t.own_model(), connect=WITH_FEATURE)
    session, peer = solo_session(t, **contract_with(PENALTIES)), await t.connect(Role.CLIENT)
    message = Open(session=session.id, contract=session.contract, max_drafters=0, origins=0)
    channel = await peer.open(message, wild=True)  # Deliberately invalid, so exempt from the suite's own checks.
    await peer.refused(channel, "S-PAR-1", ErrorCode.MESSAGE_INVALID)


@live_case("leader/grammar-invalid", "A verifier's GRAMMAR_INVALID reaches the client, and no other verifier is tried",
           "S-PAR-8", "L-3", needs=NEEDS, bracket=True)  # fmt: skip
async def grammar_invalid(t: LiveHarness) -> None:
    async def on_assign(_: Assign) -> Error:
        return Error(code=int(ErrorCode.GRAMMAR_INVALID), clause="S-PAR-8", text="unknown keyword 'frobnicate'")

    names = ("one-verifier", "other-verifier")
    both = [
        await mocks.verifier(
            t, t.own_model(), connect={**WITH_FEATURE, "name": name}, grammars="table/1", take=on_assign
        )
        for name in names
    ]
    stream = await open_stream(t, solo_session(t, **contract_with(GRAMMAR)), **WITH_FEATURE)
    error = await stream.peer.refused(stream.channel, "S-PAR-8", ErrorCode.GRAMMAR_INVALID)
    t.trial.expect("S-PAR-8", "the engine's error text does not reach the client", True, "frobnicate" in error.text)
    num_assigns = sum(len(verifier.assigns) for verifier in both)
    t.trial.expect("S-PAR-8", "an invalid grammar is retried at another verifier", 1, num_assigns)


@live_case("leader/quorum-parameters",
           "Voters without PARAMETERS are left out of the group of a session with parameters", "S-PAR-1", "Q-4", "S-17",
           needs=NEEDS, **VOTING)  # fmt: skip
async def quorum_parameters(t: LiveHarness) -> None:
    new = {"connect": WITH_FEATURE}
    async with group_of(t, {}, new, new) as (old, *members):
        await mocks.verifier(t, t.own_model(), connect=WITH_FEATURE, grammars="table/1")
        stream = await open_stream(t, quorum_session(t, **contract_with(PENALTIES, max_tokens=8)), **WITH_FEATURE)
        await stream.start()
        check_group(t, stream, members)
        await stream.finish()
        t.trial.expect("S-PAR-1", "a voter without PARAMETERS was sent such a contract", [], old.enlists)


# ---------------------------------------------------------------- forced text


@live_case("leader/forced-text", "Tokens that the grammar forces become part of the stream", "V-22", "V-6", "S-17",
           "D-7", needs=NEEDS)  # fmt: skip
async def forced_text(t: LiveHarness) -> None:
    """The mock verifier appends grammar-forced tokens to its verdicts, so the leader must need fewer rounds."""
    model = t.own_model()
    for forces, max_tokens in ((3, 30), (255, 400)):
        verifier = await mocks.verifier(
            t,
            model,
            connect={**WITH_FEATURE, "name": f"says-{forces}"},
            grammars="table/1",
            forces=forces,
            twist=delayed_by(0.02),
        )
        await mocks.drafter(t, model.drafter(), connect={**WITH_FEATURE, "name": f"drafter-{forces}"})
        await run_stream(t, solo_session(t, **contract_with(ENDLESS, max_tokens=max_tokens)), **WITH_FEATURE)
        rounds = len(verifier.requests)
        reason = "the leader wastes verification rounds on grammar-forced tokens"
        t.trial.expect("V-22", reason, True, rounds <= max_tokens / (forces + 1) + 1)
        await verifier.peer.leave()


ENDLESS = replace(GRAMMAR, grammar=b"\x0f\x00\x00\x00\x00")
"""A grammar that allows any text and never ends."""


def _with_forced(session: Session, verdict: Verdict, request: Verify, forced: tuple[int, ...], **more: Any) -> Verdict:
    """Return the verdict with ``forced`` appended, and the matching digest."""
    verified = session.walk(request.tokens, None if request.parents is None else tuple(request.parents)).tokens
    digest = session.digest_of(session.tokens + verified + forced)
    return replace(verdict, forced=forced, digest=digest[:16], **more)


refusals(refuse_verdict, "leader/verdict-forced-", also="L-4 L-9 S-17", needs=NEEDS, bracket=True, hello=WITH_FEATURE,
         grammars="table/1", contract=contract_with(ENDLESS), repeat=[Recovery.REASSIGNMENT], rows=[
    Refusal("digest", "A verdict whose digest leaves the forced text out is refused", "V-22 V-6",
            lambda v, s, r: replace(v, forced=(4, 5)), ErrorCode.VERDICT_INVALID),
    # The vocabulary size is the first invalid token id.
    Refusal("outside", "Forced text outside the vocabulary is refused", "V-22 V-6",
            lambda v, s, r: _with_forced(s, v, r, (4, s.model.v)), ErrorCode.VERDICT_INVALID),
    Refusal("behind-the-end", "Forced text that continues past a stop token is refused", "V-22 V-6",
            lambda v, s, r: _with_forced(s, v, r, (0, 4)), ErrorCode.VERDICT_INVALID),
    Refusal("without-grammar", "Forced text in a session without a grammar is refused", "V-22 V-6",
            lambda v, s, r: _with_forced(s, v, r, s.ahead(9)[-2:]), ErrorCode.VERDICT_INVALID,
            contract=contract_with(PENALTIES)),
])  # fmt: skip
