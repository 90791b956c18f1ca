"""Cases for grammars, bias, penalties, min-p and logprobs (sections 11.7, 11.8 and 17.8), in every role."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import trio

from conformance.live._kit.client import open_stream, quorum_session, run_stream, solo_session
from conformance.live._kit.drafter import mock_drafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.serving import serve
from conformance.live._kit.leader.verifying import assign, assign_of, decode, expect_followed
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.lies import refuse_verdict
from conformance.live._kit.mock import same_contract
from conformance.live._kit.parameters import LOGPROB_FEATURES, PARAMETER_FEATURES, STOPS, contract_with
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import check_group, mock_voters
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import VOTING, Recovery, live_case
from conformance.live._kit.sessions import WARM, Session
from conformance.live._kit.verifier import delayed_by, mock_verifier
from dsdproto.registry import ErrorCode, Feature, GrammarKind, Role
from dsdproto.wire import cbor
from dsdproto.wire.messages import Assign, Error, Open, Verdict, Verify
from dsdproto.wire.parameters import Parameters, encode_parameters

PARAMETER_NEEDS = ("PARAMETERS",)  # Features that the node must support.
TABLE = bytes.fromhex("07000100001a000000021000000000")
"""The grammar table of the example in S-PAR-7."""
GRAMMAR = Parameters(engine="table/1", kind=int(GrammarKind.TABLE), grammar=TABLE)
PENALTIES = Parameters(  # Fixed point with 65536 for 1.0, except for token ids and `window`.
    bias_tokens=(5, 9, 12),
    bias_values=(0, 6553600 + 200_000, 13107200),  # Offset by 100: -100, about 3, and 100.
    repetition=85197,
    window=40,
    frequency=150_000,  # Offset by 2, like `presence`.
    presence=229376,
    min_p=3277,
)
GRAMMAR_KEYS = ("engine", "kind", "grammar")  # The fields of Parameters that make up a grammar.
UNSUPPORTED, INVALID = ErrorCode.PARAMETERS_UNSUPPORTED, ErrorCode.CONTRACT_INVALID


# ---------------------------------------------------------------- verifiers

TRIES = 20
"""Maximum sessions to try for one in which a parameter matters. Three are usually enough."""
PROMPT_TOKENS = 200
"""Prompt length in tokens: long enough that the target repeats some of them."""


async def find_sensitive_session(
    t: LiveHarness, parameters: Parameters, without: Parameters, temperature: int
) -> Session:
    """Return a session whose stream would differ under ``without``, or the last one tried. With a grammar, one of the
    stop tokens is the token that the target would choose first without the grammar.
    """
    for _ in range(TRIES):
        await trio.sleep(0)  # Let other tasks read their messages.
        model = await t.model()
        prompt = tuple(t.rng.randrange(4, model.v) for _ in range(PROMPT_TOKENS))  # `v` is the vocabulary size.
        baseline = await t.session(prompt=prompt, temperature=temperature, max_tokens=60, stop_tokens=STOPS)
        stops = STOPS if parameters.grammar is None else tuple(sorted({*STOPS[:1], baseline.say(baseline.prompt)}))
        contracts = [
            replace(baseline.contract, parameters=encode_parameters(requested), stop_tokens=stops)
            for requested in (parameters, without)
        ]
        session, other = (Session(baseline.id, each, baseline.model, baseline.max_context) for each in contracts)
        if session.stream() != other.stream():
            break
    return session


def _applied_case(
    name: str, title: str, parameters: Parameters, *clauses: str, each: tuple[tuple[int, tuple[str, ...]], ...]
) -> None:
    """Register a case in which the stream must be the same without drafts and with right or wrong ones. ``each`` has
    pairs of a temperature and the fields whose absence must change the stream."""

    async def check(t: LiveHarness) -> None:
        peer = await t.connect(Role.LEADER, features=PARAMETER_FEATURES)
        for temperature, names in each:
            left_out: dict[str, Any] = dict.fromkeys(names)
            without = replace(parameters, **left_out)
            undrafted = await find_sensitive_session(t, parameters, without, temperature)
            drafted = Session(t.rng.randbytes(16), undrafted.contract, undrafted.model, undrafted.max_context)
            await decode(await assign(peer, undrafted))
            work = await assign(peer, drafted)
            # Until the stream ends, send drafts that start with three correct tokens, and check each verdict.
            while (await work.ask((*drafted.ahead(3), *drafted.other(drafted.tokens)))).finish is None:
                continue

    live_case(f"verifier/parameters-{name}", title, *clauses, "S-17", needs=PARAMETER_NEEDS)(check)


_applied_case(
    "grammar", "A grammar decides which tokens may come next, and where the text ends", GRAMMAR,
    "S-PAR-4", "S-PAR-7", "S-PAR-2", "V-22", each=((0, GRAMMAR_KEYS), (WARM, GRAMMAR_KEYS)),
)  # fmt: skip
_applied_case(
    "penalties", "Penalties and min-p, with and without drafts", PENALTIES,
    "S-PAR-5", "S-PAR-6", "S-PAR-2", "S-PAR-1",
    each=((0, ("frequency", "presence")), (0, ("repetition",)), (WARM, ("repetition",)), (WARM, ("min_p",))),
)  # fmt: skip
_applied_case(
    "all", "All parameters together", replace(PENALTIES, engine="table/1", kind=0, grammar=TABLE),
    "S-PAR-2", "S-PAR-4", each=((0, ("repetition",)), (WARM, GRAMMAR_KEYS)),
)  # fmt: skip


@live_case("verifier/parameters-taken-over",
           "A verifier that takes over a session rebuilds grammar state and penalty counts from the tokens", "S-PAR-3",
           "S-PAR-5", "V-14", needs=(*PARAMETER_NEEDS, "FOLLOWERS"))  # fmt: skip
async def taken_over(t: LiveHarness) -> None:
    """Assign a session in mid-stream, first directly and then as a hot standby."""
    peer = await t.connect(Role.LEADER, features=PARAMETER_FEATURES)
    requested = replace(PENALTIES, engine="table/1", kind=0, grammar=TABLE)
    for follow in (None, 1):
        session = await t.session(**contract_with(requested, max_tokens=30))
        for token in session.stream()[0][:-2][:6]:
            session.extend((token,))
        work = await assign(peer, session, follow=follow)
        if follow:
            await expect_followed(peer, work.channel, session.position)
        await decode(work)


async def _refuse_parameters(t: LiveHarness, row: Refusal, **contract: Any) -> None:
    """ASSIGN is refused, also for a hot standby, and another session is unaffected."""
    peer = await t.connect(Role.LEADER, features=PARAMETER_FEATURES)
    bystander = await assign(peer, await t.session(max_tokens=30))
    for follow in (None, 1) if Feature.FOLLOWERS in peer.features else (None,):
        session = await t.session(**{**contract_with(row.invalid), **contract})
        channel = await peer.open(assign_of(session, follow=follow))
        await peer.refused(channel, row.clause, *row.codes)
        await bystander.ask(bystander.session.drafts(2))


refusals(_refuse_parameters, "verifier/parameters-", also="E-3", needs=PARAMETER_NEEDS, bracket=True, rows=[
    Refusal("unknown-key", "A parameter that the verifier does not know is refused, never ignored", "S-PAR-1",
            cbor.encode({6: 85197, 13: 1}), UNSUPPORTED),
    Refusal("other-engine", "A grammar for an unknown engine is refused", "S-PAR-1 S-PAR-3",
            replace(GRAMMAR, engine="table/1 of somebody else"), UNSUPPORTED),
    Refusal("wrong-grammar", "A grammar that the engine rejects is refused before ASSIGNED", "S-PAR-8 S-PAR-7",
            replace(GRAMMAR, grammar=TABLE[:-1]), ErrorCode.GRAMMAR_INVALID),
    Refusal("other-kind", "A grammar of a kind that the engine does not have is refused", "S-PAR-8 S-PAR-7",
            replace(GRAMMAR, kind=GrammarKind.REGEX), ErrorCode.GRAMMAR_INVALID),
    Refusal("no-map", "`parameters` that are not a map are refused", "S-PAR-1", b"\x07", INVALID),
    Refusal("no-stop-token", "A grammar without a stop token is refused", "S-PAR-4", GRAMMAR, INVALID, stop_tokens=()),
])  # fmt: skip


@live_case("verifier/parameters-without-feature", "Without PARAMETERS, a contract with them is refused", "S-PAR-1",
           "C-10", needs=PARAMETER_NEEDS, bracket=True)  # fmt: skip
async def without_feature(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=PARAMETER_FEATURES[:3])
    # Deliberately invalid, so exempt from the suite's own checks.
    channel = await peer.open(assign_of(await t.session(**contract_with(PENALTIES))), wild=True)
    await peer.refused(channel, "S-PAR-1", ErrorCode.MESSAGE_INVALID)


# ---------------------------------------------------------------- roles that do not apply parameters


@live_case("drafter/parameters", "A drafter accepts sessions with unknown parameters", "S-PAR-1", "D-14",
           needs=PARAMETER_NEEDS)  # fmt: skip
async def drafter_accepts_parameters(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=PARAMETER_FEATURES)
    for parameters in (replace(GRAMMAR, engine="somebody's/9"), PENALTIES, cbor.encode({13: 1, 14: 2})):
        work = await attach(peer, await t.session(**contract_with(parameters, max_tokens=40)), await t.model())
        await work.works()  # The drafter must propose, or at least accept an ADVANCE.
        await work.detach()


@live_case("voter/parameters", "A voter stores a session whose parameters it does not know", "S-PAR-1", "Q-10", "Q-20",
           needs=PARAMETER_NEEDS)  # fmt: skip
async def voter_stores_parameters(t: LiveHarness) -> None:
    group = await make_group(t, t.own_model(), **contract_with(cbor.encode({13: 1, 14: 2})))
    peer: Peer = await group.link(0, features=PARAMETER_FEATURES)
    leader = await group.lead(peer=peer)
    await leader.prepare(group.session.prompt, (4, 5))


# ---------------------------------------------------------------- routing and forced tokens at a leader

WITH_PARAMETERS: dict[str, Any] = {"features": PARAMETER_FEATURES}  # HELLO options of a mock peer.


@live_case("leader/parameters", "Contracts with parameters are forwarded unchanged, and only to peers with the feature",
           "S-PAR-1", "S-PAR-3", "S-12", "S-17", needs=PARAMETER_NEEDS)  # fmt: skip
async def parameters(t: LiveHarness) -> None:
    """A session with a grammar must go only to the verifier that has its engine, and the drafter with the feature."""
    model = t.own_model()
    old = await mock_verifier(t, model, connect={"name": "old-verifier"}, grammars="table/1")
    other = await mock_verifier(
        t, model, connect={**WITH_PARAMETERS, "name": "other-engine"}, grammars="table/2\ntable/10"
    )
    right = await mock_verifier(t, model, connect=WITH_PARAMETERS, grammars="table/2\ntable/1", twist=delayed_by(0.02))
    old_drafter = await mock_drafter(t, model.drafter(), connect={"name": "old-drafter"})
    drafter = await mock_drafter(t, model.drafter(60_000, 2), connect=WITH_PARAMETERS)
    for requested in (GRAMMAR, replace(PENALTIES, engine="table/1", kind=0, grammar=GRAMMAR.grammar)):
        session = solo_session(t, **contract_with(requested, max_tokens=20))
        await run_stream(t, session, **WITH_PARAMETERS)
        t.trial.expect("S-PAR-1", "a verifier without PARAMETERS is assigned such a session", [], old.assigns)
        t.trial.expect("S-PAR-3", "a verifier without the grammar's engine is assigned the session", [], other.assigns)
        same_contract(right.assigns[-1], session)
    # Both sessions must have used the capable drafter, and neither the old one.
    t.trial.expect("S-PAR-1", "a drafter without PARAMETERS is attached to such a session", [], old_drafter.seats)
    t.trial.expect("L-12", "a PARAMETERS-capable drafter was not attached to every session", 2, len(drafter.seats))


async def _refuse_open_parameters(t: LiveHarness, row: Refusal) -> None:
    """The leader must refuse the row's contract, and then serve a plain one on the same link."""
    verifier = await mock_verifier(t, t.own_model(), connect=WITH_PARAMETERS, grammars="table/1")
    stream = await open_stream(t, solo_session(t, **row.invalid), **WITH_PARAMETERS)
    await stream.peer.refused(stream.channel, row.clause, *row.codes)
    t.trial.expect(row.clause, "an unsupported session is assigned to a verifier", [], verifier.assigns)
    await run_stream(t, solo_session(t, max_tokens=3), peer=stream.peer)


refusals(_refuse_open_parameters, "leader/parameters-", also="E-3", needs=PARAMETER_NEEDS, bracket=True, rows=[
    Refusal("no-engine", "A grammar whose engine no verifier has is refused at OPEN", "S-PAR-3",
            contract_with(replace(GRAMMAR, engine="table/2")), UNSUPPORTED),
])  # fmt: skip


@live_case("leader/parameters-no-verifier",
           "If no verifier supports parameters, OPEN is refused, and plain sessions still work", "S-PAR-1", "L-3",
           needs=PARAMETER_NEEDS, bracket=True)  # fmt: skip
async def no_verifier(t: LiveHarness) -> None:
    verifier = await mock_verifier(t, t.own_model())
    stream = await open_stream(t, solo_session(t, **contract_with(PENALTIES)), **WITH_PARAMETERS)
    await stream.peer.refused(stream.channel, "S-PAR-1", UNSUPPORTED, ErrorCode.MODEL_UNAVAILABLE)
    t.trial.expect("S-PAR-1", "a verifier without PARAMETERS is assigned such a session", [], verifier.assigns)
    await run_stream(t, solo_session(t, max_tokens=3), peer=stream.peer)


@live_case("leader/parameters-unknown", "Parameters unknown to the leader are forwarded for the verifier to validate",
           "S-PAR-1", "S-12", needs=PARAMETER_NEEDS)  # fmt: skip
async def unknown(t: LiveHarness) -> None:
    verifier = await mock_verifier(t, t.own_model(), connect=WITH_PARAMETERS)
    session = solo_session(t, **contract_with(cbor.encode({13: 1, 14: 2}), max_tokens=5))
    await run_stream(t, session, **WITH_PARAMETERS)
    same_contract(verifier.assigns[0], session)


@live_case("leader/parameters-without-feature", "Without PARAMETERS, OPEN with them is refused", "S-PAR-1", "C-10",
           needs=PARAMETER_NEEDS, bracket=True)  # fmt: skip
async def open_without_feature(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model(), connect=WITH_PARAMETERS)
    session, peer = solo_session(t, **contract_with(PENALTIES)), await t.connect(Role.CLIENT)
    message = Open(session=session.id, contract=session.contract, max_drafters=0, origins=0)
    channel = await peer.open(message, wild=True)  # Deliberately invalid, so exempt from the suite's own checks.
    await peer.refused(channel, "S-PAR-1", ErrorCode.MESSAGE_INVALID)


@live_case("leader/grammar-invalid", "A verifier's GRAMMAR_INVALID reaches the client, and no other verifier is tried",
           "S-PAR-8", "L-3", needs=PARAMETER_NEEDS, bracket=True)  # fmt: skip
async def grammar_invalid(t: LiveHarness) -> None:
    async def on_assign(_: Assign) -> Error:
        return Error(code=int(ErrorCode.GRAMMAR_INVALID), clause="S-PAR-8", text="unknown keyword 'frobnicate'")

    names = ("one-verifier", "other-verifier")
    both = [
        await mock_verifier(
            t, t.own_model(), connect={**WITH_PARAMETERS, "name": name}, grammars="table/1", take=on_assign
        )
        for name in names
    ]
    stream = await open_stream(t, solo_session(t, **contract_with(GRAMMAR)), **WITH_PARAMETERS)
    error = await stream.peer.refused(stream.channel, "S-PAR-8", ErrorCode.GRAMMAR_INVALID)
    t.trial.expect("S-PAR-8", "the engine's error text does not reach the client", True, "frobnicate" in error.text)
    num_assigns = sum(len(verifier.assigns) for verifier in both)
    t.trial.expect("S-PAR-8", "an invalid grammar is retried at another verifier", 1, num_assigns)


@live_case("leader/quorum-parameters",
           "Voters without PARAMETERS are left out of the group of a session with parameters", "S-PAR-1", "Q-4", "S-17",
           needs=PARAMETER_NEEDS, **VOTING)  # fmt: skip
async def quorum_parameters(t: LiveHarness) -> None:
    new = {"connect": WITH_PARAMETERS}
    async with mock_voters(t, {}, new, new) as (old, *members):
        await mock_verifier(t, t.own_model(), connect=WITH_PARAMETERS, grammars="table/1")
        stream = await open_stream(t, quorum_session(t, **contract_with(PENALTIES, max_tokens=8)), **WITH_PARAMETERS)
        await stream.start()
        check_group(t, stream, members)
        await stream.finish()
        t.trial.expect("S-PAR-1", "a voter without PARAMETERS was sent such a contract", [], old.enlists)


# ---------------------------------------------------------------- forced text


@live_case("leader/forced-text", "Tokens that the grammar forces become part of the stream", "V-22", "V-6", "S-17",
           "D-7", needs=PARAMETER_NEEDS)  # fmt: skip
async def forced_text(t: LiveHarness) -> None:
    """The mock verifier appends grammar-forced tokens to its verdicts, so the leader must need fewer rounds."""
    model = t.own_model()
    for forces, max_tokens in ((3, 30), (255, 400)):
        verifier = await mock_verifier(
            t,
            model,
            connect={**WITH_PARAMETERS, "name": f"says-{forces}"},
            grammars="table/1",
            forces=forces,
            twist=delayed_by(0.02),
        )
        await mock_drafter(t, model.drafter(), connect={**WITH_PARAMETERS, "name": f"drafter-{forces}"})
        await run_stream(t, solo_session(t, **contract_with(ENDLESS, max_tokens=max_tokens)), **WITH_PARAMETERS)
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


refusals(refuse_verdict, "leader/verdict-forced-", also="L-4 L-9 S-17", needs=PARAMETER_NEEDS, bracket=True,
         hello=WITH_PARAMETERS, grammars="table/1", contract=contract_with(ENDLESS),
         repeat=[Recovery.REASSIGNMENT], rows=[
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


# ---------------------------------------------------------------- logprobs

WITH_LOGPROBS: dict[str, Any] = {"features": LOGPROB_FEATURES}  # HELLO options of a mock peer that supports LOGPROBS.
LOGPROB_NEEDS = ("LOGPROBS",)  # Features that the node must support.
ONE_TOKEN = replace(GRAMMAR, grammar=b"\x0f\x01\x01\x01\x01\x10\x00\x00\x00\x00")
"""A grammar that allows any one token, and then only the end."""


@live_case("verifier/logprobs", "Each token of a verdict has its cost and the likeliest tokens, drafted or not", "V-23",
           "S-23", "S-SAMP-15", "S-17", needs=LOGPROB_NEEDS, revision=2, since="draft-11")  # fmt: skip
async def verdicts_have_logprobs(t: LiveHarness) -> None:
    """Each output token must have its negative log probability, and those of the top 0, 2 or 20 tokens."""
    peer = await t.connect(Role.LEADER, **WITH_LOGPROBS)
    for top_n in (0, 2, 20):
        assignment = await assign(peer, await t.session(max_tokens=20), logprobs=top_n)
        # Until the stream ends, send two correct draft tokens and an unrelated one, and check each verdict.
        while (
            await assignment.ask((*assignment.session.ahead(2), *assignment.session.other(assignment.session.tokens)))
        ).finish is None:
            continue


@live_case("verifier/logprobs-of-the-target",
           "Costs come from the target's raw logits, before grammar and penalties, and no text is forced", "V-23",
           "S-SAMP-15", needs=(*LOGPROB_NEEDS, "PARAMETERS"), revision=2, since="draft-11")  # fmt: skip
async def uses_raw_logits(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, **WITH_LOGPROBS)
    # Columns: sampling parameters, stop tokens, correct draft tokens per round.
    for parameters, stops, drafted in ((GRAMMAR, STOPS, 2), (PENALTIES, STOPS, 2), (ONE_TOKEN, STOPS[:1], 0)):
        session = await t.session(**contract_with(parameters, max_tokens=20, stop_tokens=stops))
        assignment = await assign(peer, session, logprobs=3)
        while (await assignment.ask(assignment.session.ahead(drafted))).finish is None:
            continue


@live_case("verifier/logprobs-without-feature", "Without LOGPROBS, ASSIGN with them is refused", "C-10",
           needs=LOGPROB_NEEDS, bracket=True)  # fmt: skip
async def logprobs_without_feature(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=PARAMETER_FEATURES)
    # Deliberately invalid, so exempt from the suite's own checks.
    channel = await peer.open(assign_of(await t.session(), logprobs=0), wild=True)
    await peer.refused(channel, "C-10", ErrorCode.MESSAGE_INVALID)


# ---------------------------------------------------------------- leaders


@live_case("leader/logprobs", "Logprobs reach the client that asks for them, from verifiers that support them", "S-23",
           "S-17", needs=LOGPROB_NEEDS)  # fmt: skip
async def logprobs_are_forwarded(t: LiveHarness) -> None:
    """Of two mock verifiers, only the slower one supports logprobs. The leader must still choose it."""
    model = t.own_model()
    old = await mock_verifier(t, model, connect={"name": "old-verifier"})
    capable = await mock_verifier(t, model, connect=WITH_LOGPROBS, twist=delayed_by(0.02))
    await mock_drafter(t, model.drafter(), connect=WITH_LOGPROBS)
    for top_n in (0, 3):
        await run_stream(t, solo_session(t, max_tokens=20), logprobs=top_n, **WITH_LOGPROBS)
        t.trial.expect("S-23", "a logprobs session is assigned to a verifier without LOGPROBS", [], old.assigns)
        t.trial.expect("S-23", "`logprobs` of ASSIGN is not that of OPEN", top_n, capable.assigns[-1].logprobs)
    await run_stream(t, solo_session(t, max_tokens=5), **WITH_LOGPROBS)


async def _refuse_open_logprobs(t: LiveHarness, row: Refusal, *, verifier: dict[str, Any]) -> None:
    """The leader must refuse a logprobs request, and then serve an ordinary one."""
    mock = await mock_verifier(t, t.own_model(), connect=verifier)
    stream = await open_stream(t, solo_session(t, **row.invalid), logprobs=0, **WITH_LOGPROBS)
    await stream.peer.refused(stream.channel, "S-23", *row.codes)
    t.trial.expect("S-23", "a refused logprobs session is still assigned to a verifier", [], mock.assigns)
    await run_stream(t, solo_session(t, max_tokens=3), peer=stream.peer)


refusals(_refuse_open_logprobs, "leader/logprobs-", also="E-3", needs=LOGPROB_NEEDS, bracket=True, rows=[
    Refusal("no-verifier", "If no verifier has LOGPROBS, OPEN is refused", "S-23", {}, ErrorCode.PARAMETERS_UNSUPPORTED,
            verifier={}),
    Refusal("quorum", "Logprobs under `quorum` are refused", "S-23", {"commit_profile": 2},
            ErrorCode.COMMIT_PROFILE_UNSUPPORTED, verifier=WITH_LOGPROBS),
])  # fmt: skip


def _with_logprobs(corrupt: Callable[[bytes], bytes | None]) -> Callable[[Verdict, Session, Verify], Verdict]:
    def corrupt_verdict(verdict: Verdict, session: Session, request: Verify) -> Verdict:
        assert verdict.logprobs is not None
        return replace(verdict, logprobs=corrupt(verdict.logprobs))

    return corrupt_verdict


refusals(refuse_verdict, "leader/verdict-logprobs-", also="L-4 L-9 S-17", needs=LOGPROB_NEEDS, bracket=True,
         hello=WITH_LOGPROBS, logprobs=2, repeat=[Recovery.REASSIGNMENT], rows=[
    Refusal("absent", "A verdict without the logprobs that were asked for is refused", "S-23",
            _with_logprobs(lambda data: None), ErrorCode.VERDICT_INVALID),
    Refusal("short", "A verdict with too few logprobs is refused", "S-23", _with_logprobs(lambda data: data[:-3]),
            ErrorCode.VERDICT_INVALID),
    Refusal("outside", "Logprobs of an invalid token id are refused", "S-23",
            _with_logprobs(lambda data: data[:3] + b"\xff\xff\xff" + data[6:]), ErrorCode.VERDICT_INVALID),
])  # fmt: skip


# ---------------------------------------------------------------- clients


@live_case("client/logprobs-unasked", "A client refuses logprobs that it did not request", "S-23", "E-3",
           needs=LOGPROB_NEEDS, bracket=True)  # fmt: skip
async def unasked(t: LiveHarness) -> None:
    server = await serve(t, **WITH_LOGPROBS)  # A mock leader that has received the client's OPEN.
    await server.start()
    await server.say(server.block_of(1, logprobs=bytes(3)), wild=True)
    await server.peer.refused(server.channel, "S-23", ErrorCode.ADVANCE_INVALID)
