"""Cases for scoring a given text and for minimum lengths (sections 11.11, 11.12)."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from conformance.live._kit.client import open_stream, run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import assign, assign_of
from conformance.live._kit.lies import expect_refusal
from conformance.live._kit.parameters import LOGPROB_FEATURES, contract_with
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import Session
from conformance.live._kit.verifier import delayed_by, mock_verifier
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Verdict, Verify
from dsdproto.wire.parameters import Parameters

FEATURES = (*LOGPROB_FEATURES, int(Feature.SCORING), int(Feature.MIN_LENGTH))
TEXT = (5, 0, 7, 7, 4, 6, 1, 5) * 10
"""More tokens than most verifiers score in one round."""
scoring_case = partial(live_case, needs=("SCORING", "PARAMETERS", "LOGPROBS"), since="draft-10")
min_length_case = partial(live_case, needs=("MIN_LENGTH", "PARAMETERS"), since="draft-10")


def _scoring(tokens: tuple[int, ...] = TEXT, **changes: Any) -> dict[str, Any]:
    return contract_with(Parameters(continuation=tokens), max_tokens=len(tokens), stop_tokens=()) | changes


@scoring_case("verifier/scoring", "A continuation is the stream, with the target's logprobs", "SC-1", "SC-2",
              revision=2, since="draft-11")  # fmt: skip
async def scores_the_continuation(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
    for num_drafts in (0, 3):
        work = await assign(peer, await t.session(**_scoring()), logprobs=2)
        while (await work.ask(TEXT[len(work.session.committed) :][:num_drafts])).finish is None:
            continue
        await work.release()


@scoring_case("verifier/scoring-invalid", "A continuation that contradicts its contract is refused", "SC-1")
async def refuses_invalid_contracts(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
    for fields in (
        _scoring(max_tokens=len(TEXT) + 1),
        _scoring(stop_tokens=(0,)),
        _scoring(((1 << 24) - 1,)),
        contract_with(Parameters(continuation=TEXT, min_p=1), max_tokens=len(TEXT), stop_tokens=()),
    ):
        channel = await peer.open(assign_of(await t.session(**fields)))
        await peer.refused(channel, "SC-1", ErrorCode.CONTRACT_INVALID)


@min_length_case("verifier/min-length", "No stop token is chosen before the minimum length", "SC-4")
async def masks_stop_tokens(t: LiveHarness) -> None:
    """The stop token is one that the target chooses early. The minimum ends just before it, and just after it."""
    peer = await t.connect(Role.LEADER, features=FEATURES)
    plain = await t.session(max_tokens=12)
    stop = plain.ahead(4)[-1]
    for extra, num_drafts in ((3, 0), (4, 0), (3, 5), (4, 5)):
        fields = contract_with(Parameters(min_length=len(plain.prompt) + extra), stop_tokens=(stop,))
        session = Session(t.rng.randbytes(16), replace(plain.contract, **fields), plain.model, plain.max_context)
        work = await assign(peer, session)
        while (await work.ask(session.ahead(num_drafts))).finish is None:
            continue
        await work.release()


async def _check_routing(t: LiveHarness, fields: dict[str, Any]) -> None:
    """At first no verifier has the feature, and then only the slower one does."""
    model = t.own_model()
    old = await mock_verifier(t, model, connect={"name": "old-verifier", "features": LOGPROB_FEATURES})
    stream = await open_stream(t, solo_session(t, **fields), features=FEATURES)
    await stream.peer.refused(stream.channel, "SC-3", ErrorCode.PARAMETERS_UNSUPPORTED)
    await mock_verifier(t, model, connect={"features": FEATURES}, twist=delayed_by(0.02))
    await run_stream(t, solo_session(t, **fields), peer=stream.peer)
    t.trial.expect("SC-3", "a session is assigned to a verifier without its feature", [], old.assigns)


@scoring_case("leader/scoring", "A continuation goes only to a verifier with SCORING", "SC-3")
async def routes_scoring(t: LiveHarness) -> None:
    await _check_routing(t, _scoring(TEXT[:5]))


@min_length_case("leader/min-length", "A minimum length goes only to a verifier with MIN_LENGTH", "SC-3")
async def routes_min_length(t: LiveHarness) -> None:
    await _check_routing(t, contract_with(Parameters(min_length=12), max_tokens=5))


@scoring_case("leader/scoring-other-text", "A verdict that departs from the continuation is refused", "SC-2")
async def refuses_other_text(t: LiveHarness) -> None:
    async def other_token(hand: Any, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        (token,) = session.other(session.tokens)
        return replace(right, token=token, digest=session.digest_of((*session.tokens, token))[:16])

    liar = await mock_verifier(t, t.own_model(), connect={"features": FEATURES}, twist=other_token)
    await open_stream(t, solo_session(t, **_scoring(TEXT[:5])), features=FEATURES)
    await expect_refusal(liar, "SC-2", "a verdict with another token", ErrorCode.VERDICT_INVALID)
    problem = "the leader asks for another round after a verdict with another token"
    t.trial.expect("SC-2", problem, 1, max(request.round for request in liar.requests))
