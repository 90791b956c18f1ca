"""Cases for grammars, bias, penalties and min-p (sections 11.7, 17.8), which verifiers apply and others forward."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import trio

from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import live_case
from conformance.live.cases_verifier import decode
from conformance.live.cases_verifier_followers import expect_followed
from conformance.live.cases_verifier_refusals import assign_of
from conformance.live.drafting import attach
from conformance.live.peer import Peer
from conformance.live.sessions import WARM as SAMPLED
from conformance.live.sessions import Session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.live.verifying import assign
from conformance.live.voting import make_group
from dsdproto.registry import ErrorCode, Feature, GrammarKind, Role
from dsdproto.wire import cbor
from dsdproto.wire.parameters import Parameters, encode_parameters

FEATURES = (1, 3, 5, int(Feature.FOLLOWERS), int(Feature.PARAMETERS))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
NEEDS = ("PARAMETERS",)  # Features that the node must support.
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
STOPS = (0, 6)
UNSUPPORTED, INVALID = ErrorCode.PARAMETERS_UNSUPPORTED, ErrorCode.CONTRACT_INVALID


def contract_with(parameters: Parameters | bytes, **more: Any) -> dict[str, Any]:
    """Return the contract fields that request these parameters."""
    data = parameters if isinstance(parameters, bytes) else encode_parameters(parameters)
    return {"parameters": data, "stop_tokens": STOPS, **more}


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
        peer = await t.connect(Role.LEADER, features=FEATURES)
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

    live_case(f"verifier/parameters-{name}", title, *clauses, "S-17", needs=NEEDS)(check)


_applied_case(
    "grammar", "A grammar decides which tokens may come next, and where the text ends", GRAMMAR,
    "S-PAR-4", "S-PAR-7", "S-PAR-2", "V-22", each=((0, GRAMMAR_KEYS), (SAMPLED, GRAMMAR_KEYS)),
)  # fmt: skip
_applied_case(
    "penalties", "Penalties and min-p, with and without drafts", PENALTIES,
    "S-PAR-5", "S-PAR-6", "S-PAR-2", "S-PAR-1",
    each=((0, ("frequency", "presence")), (0, ("repetition",)), (SAMPLED, ("repetition",)), (SAMPLED, ("min_p",))),
)  # fmt: skip
_applied_case(
    "all", "All parameters together", replace(PENALTIES, engine="table/1", kind=0, grammar=TABLE),
    "S-PAR-2", "S-PAR-4", each=((0, ("repetition",)), (SAMPLED, GRAMMAR_KEYS)),
)  # fmt: skip


@live_case("verifier/parameters-taken-over",
           "A verifier that takes over a session rebuilds grammar state and penalty counts from the tokens", "S-PAR-3",
           "S-PAR-5", "V-14", needs=(*NEEDS, "FOLLOWERS"))  # fmt: skip
async def taken_over(t: LiveHarness) -> None:
    """Assign a session in mid-stream, first directly and then as a hot standby."""
    peer = await t.connect(Role.LEADER, features=FEATURES)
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
    peer = await t.connect(Role.LEADER, features=FEATURES)
    bystander = await assign(peer, await t.session(max_tokens=30))
    for follow in (None, 1) if Feature.FOLLOWERS in peer.features else (None,):
        session = await t.session(**{**contract_with(row.invalid), **contract})
        channel = await peer.open(assign_of(session, follow=follow))
        await peer.refused(channel, row.clause, *row.codes)
        await bystander.ask(bystander.session.drafts(2))


refusals(_refuse_parameters, "verifier/parameters-", also="E-3", needs=NEEDS, bracket=True, rows=[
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
           "C-10", needs=NEEDS, bracket=True)  # fmt: skip
async def without_feature(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES[:3])
    # Deliberately invalid, so exempt from the suite's own checks.
    channel = await peer.open(assign_of(await t.session(**contract_with(PENALTIES))), wild=True)
    await peer.refused(channel, "S-PAR-1", ErrorCode.MESSAGE_INVALID)


# ---------------------------------------------------------------- roles that do not apply parameters


@live_case("drafter/parameters", "A drafter accepts sessions with unknown parameters", "S-PAR-1", "D-14", needs=NEEDS)
async def drafter_accepts_parameters(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
    for parameters in (replace(GRAMMAR, engine="somebody's/9"), PENALTIES, cbor.encode({13: 1, 14: 2})):
        work = await attach(peer, await t.session(**contract_with(parameters, max_tokens=40)), await t.model())
        await work.works()  # The drafter must propose, or at least accept an ADVANCE.
        await work.detach()


@live_case("voter/parameters", "A voter stores a session whose parameters it does not know", "S-PAR-1", "Q-10", "Q-20",
           needs=NEEDS)  # fmt: skip
async def voter_stores_parameters(t: LiveHarness) -> None:
    group = await make_group(t, t.own_model(), **contract_with(cbor.encode({13: 1, 14: 2})))
    peer: Peer = await group.link(0, features=FEATURES)
    leader = await group.lead(peer=peer)
    await leader.prepare(group.session.prompt, (4, 5))
