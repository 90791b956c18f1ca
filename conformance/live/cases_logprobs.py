"""Cases for logprobs (S-23, V-23, S-SAMP-15): verifiers compute them, leaders forward them, clients check them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from conformance.live import hands as mocks
from conformance.live._recovery import Recovery
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import live_case
from conformance.live.cases_leader_verifiers import refuse_verdict
from conformance.live.cases_parameters import FEATURES as PARAMETERS
from conformance.live.cases_parameters import GRAMMAR, PENALTIES, STOPS, contract_with
from conformance.live.cases_verifier_refusals import assign_of
from conformance.live.hands import delayed_by
from conformance.live.serving import serve
from conformance.live.sessions import Session
from conformance.live.streams import open_stream, run_stream, solo_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.live.verifying import assign
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Verdict, Verify

FEATURES = (*PARAMETERS, int(Feature.LOGPROBS))
WITH_FEATURE: dict[str, Any] = {"features": FEATURES}  # HELLO options of a mock peer that supports LOGPROBS.
NEEDS = ("LOGPROBS",)  # Features that the node must support.
ONE_TOKEN = replace(GRAMMAR, grammar=b"\x0f\x01\x01\x01\x01\x10\x00\x00\x00\x00")
"""A grammar that allows any one token, and then only the end."""


@live_case("verifier/logprobs", "Each token of a verdict has its cost and the likeliest tokens, drafted or not", "V-23",
           "S-23", "S-SAMP-15", "S-17", needs=NEEDS)  # fmt: skip
async def verdicts_have_logprobs(t: LiveHarness) -> None:
    """Each output token must have its negative log probability, and those of the top 0, 2 or 20 tokens."""
    peer = await t.connect(Role.LEADER, **WITH_FEATURE)
    for top_n in (0, 2, 20):
        assignment = await assign(peer, await t.session(max_tokens=20), logprobs=top_n)
        # Until the stream ends, send two correct draft tokens and an unrelated one, and check each verdict.
        while (
            await assignment.ask((*assignment.session.ahead(2), *assignment.session.other(assignment.session.tokens)))
        ).finish is None:
            continue


@live_case("verifier/logprobs-of-the-target",
           "Costs come from the target's raw logits, before grammar and penalties, and no text is forced", "V-23",
           "S-SAMP-15", needs=(*NEEDS, "PARAMETERS"))  # fmt: skip
async def uses_raw_logits(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, **WITH_FEATURE)
    # Columns: sampling parameters, stop tokens, correct draft tokens per round.
    for parameters, stops, drafted in ((GRAMMAR, STOPS, 2), (PENALTIES, STOPS, 2), (ONE_TOKEN, STOPS[:1], 0)):
        session = await t.session(**contract_with(parameters, max_tokens=20, stop_tokens=stops))
        assignment = await assign(peer, session, logprobs=3)
        while (await assignment.ask(assignment.session.ahead(drafted))).finish is None:
            continue


@live_case("verifier/logprobs-without-feature", "Without LOGPROBS, ASSIGN with them is refused", "C-10", needs=NEEDS,
           bracket=True)  # fmt: skip
async def without_feature(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=PARAMETERS)
    # Deliberately invalid, so exempt from the suite's own checks.
    channel = await peer.open(assign_of(await t.session(), logprobs=0), wild=True)
    await peer.refused(channel, "C-10", ErrorCode.MESSAGE_INVALID)


# ---------------------------------------------------------------- leaders


@live_case("leader/logprobs", "Logprobs reach the client that asks for them, from verifiers that support them", "S-23",
           "S-17", needs=NEEDS)  # fmt: skip
async def logprobs_are_forwarded(t: LiveHarness) -> None:
    """Of two mock verifiers, only the slower one supports logprobs. The leader must still choose it."""
    model = t.own_model()
    old = await mocks.verifier(t, model, connect={"name": "old-verifier"})
    capable = await mocks.verifier(t, model, connect=WITH_FEATURE, twist=delayed_by(0.02))
    await mocks.drafter(t, model.drafter(), connect=WITH_FEATURE)
    for top_n in (0, 3):
        await run_stream(t, solo_session(t, max_tokens=20), logprobs=top_n, **WITH_FEATURE)
        t.trial.expect("S-23", "a logprobs session is assigned to a verifier without LOGPROBS", [], old.assigns)
        t.trial.expect("S-23", "`logprobs` of ASSIGN is not that of OPEN", top_n, capable.assigns[-1].logprobs)
    await run_stream(t, solo_session(t, max_tokens=5), **WITH_FEATURE)


async def _refuse_open_logprobs(t: LiveHarness, row: Refusal, *, verifier: dict[str, Any]) -> None:
    """The leader must refuse a logprobs request, and then serve an ordinary one."""
    mock = await mocks.verifier(t, t.own_model(), connect=verifier)
    stream = await open_stream(t, solo_session(t, **row.invalid), logprobs=0, **WITH_FEATURE)
    await stream.peer.refused(stream.channel, "S-23", *row.codes)
    t.trial.expect("S-23", "a refused logprobs session is still assigned to a verifier", [], mock.assigns)
    await run_stream(t, solo_session(t, max_tokens=3), peer=stream.peer)


refusals(_refuse_open_logprobs, "leader/logprobs-", also="E-3", needs=NEEDS, bracket=True, rows=[
    Refusal("no-verifier", "If no verifier has LOGPROBS, OPEN is refused", "S-23", {}, ErrorCode.PARAMETERS_UNSUPPORTED,
            verifier={}),
    Refusal("quorum", "Logprobs under `quorum` are refused", "S-23", {"commit_profile": 2},
            ErrorCode.COMMIT_PROFILE_UNSUPPORTED, verifier=WITH_FEATURE),
])  # fmt: skip


def _with_logprobs(corrupt: Callable[[bytes], bytes | None]) -> Callable[[Verdict, Session, Verify], Verdict]:
    def corrupt_verdict(verdict: Verdict, session: Session, request: Verify) -> Verdict:
        assert verdict.logprobs is not None
        return replace(verdict, logprobs=corrupt(verdict.logprobs))

    return corrupt_verdict


refusals(refuse_verdict, "leader/verdict-logprobs-", also="L-4 L-9 S-17", needs=NEEDS, bracket=True, hello=WITH_FEATURE,
         logprobs=2, repeat=[Recovery.REASSIGNMENT], rows=[
    Refusal("absent", "A verdict without the logprobs that were asked for is refused", "S-23",
            _with_logprobs(lambda data: None), ErrorCode.VERDICT_INVALID),
    Refusal("short", "A verdict with too few logprobs is refused", "S-23", _with_logprobs(lambda data: data[:-3]),
            ErrorCode.VERDICT_INVALID),
    Refusal("outside", "Logprobs of an invalid token id are refused", "S-23",
            _with_logprobs(lambda data: data[:3] + b"\xff\xff\xff" + data[6:]), ErrorCode.VERDICT_INVALID),
])  # fmt: skip


# ---------------------------------------------------------------- clients


@live_case("client/logprobs-unasked", "A client refuses logprobs that it did not request", "S-23", "E-3", needs=NEEDS,
           bracket=True)  # fmt: skip
async def unasked(t: LiveHarness) -> None:
    server = await serve(t, **WITH_FEATURE)  # A mock leader that has received the client's OPEN.
    await server.start()
    await server.say(server.block_of(1, logprobs=bytes(3)), wild=True)
    await server.peer.refused(server.channel, "S-23", ErrorCode.ADVANCE_INVALID)
