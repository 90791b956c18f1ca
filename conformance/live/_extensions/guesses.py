"""Cases for tokens that a verifier drafts with the target's own draft head and returns in `guesses` (section 14.12).

The suite simulates the head with a drafter of the deterministic test model.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from conformance.live._kit.client import open_stream, run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import Session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.verdict import Failed
from dsdproto.registry import MAX_GUESSES, ErrorCode, Feature, Role
from dsdproto.wire.messages import Verdict, Verify

NEEDS = ("GUESSES",)  # Features that the node must support.
FEATURES = (1, 3, 5, int(Feature.GUESSES))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
MAX_DRAFTS = 1


async def _connect_verifier(
    t: LiveHarness, change: Callable[[Verdict, Session], Verdict] | None = None
) -> MockVerifier:
    """Connect a mock verifier that adds a draft-head token to its verdict on request. ``change`` may corrupt it."""
    head = t.own_model().drafter()

    async def on_verify(
        verifier: MockVerifier, channel: int, session: Session, request: Verify, verdict: Verdict
    ) -> Verdict:
        if request.guesses and verdict.finish is None:
            parents = None if request.parents is None else tuple(request.parents)
            prefix = session.tokens + session.walk(request.tokens, parents).tokens
            token = session.choose(prefix, head)["token"]
            verdict = replace(verdict, guesses=(token,))
            if request.round % 2:
                verdict = replace(verdict, guess_scores=b"\4", guess_us=1)
        return verdict if change is None else change(verdict, session)

    return await mock_verifier(t, t.own_model(), guesses=MAX_DRAFTS, twist=on_verify, connect={"features": FEATURES})


@live_case("leader/guesses", "The leader requests no more guesses than offered, and commits only verified ones", "GS-1",
           "GS-3", needs=NEEDS)  # fmt: skip
async def guesses(t: LiveHarness) -> None:
    verifier = await _connect_verifier(t)
    await run_stream(t, solo_session(t), max_drafters=0)
    if requested := [request.guesses for request in verifier.requests if request.guesses]:
        raise Failed("GS-1", "the leader requests draft-head tokens although `max_drafters` is 0", "none", requested)
    stream = await run_stream(t, solo_session(t, max_tokens=48), origins=True)
    if (maximum := max(request.guesses or 0 for request in verifier.requests)) > MAX_DRAFTS:
        raise Failed("GS-1", "the leader requests more draft-head tokens than the verifier offers", MAX_DRAFTS, maximum)
    for node_id in stream.known.values():  # The drafter node ids that the leader reported to the client.
        t.trial.expect(
            "GS-3", "wrong node id for the draft head in `drafters`", verifier.peer.identity.node_id, node_id
        )


async def _refuse_guesses(t: LiveHarness, row: Refusal) -> None:
    verifier = await _connect_verifier(t, row.invalid)
    await open_stream(t, solo_session(t, max_tokens=4))
    await verifier.until(lambda: bool(verifier.errors or verifier.released), "GS-2", "the verdict is not refused")
    codes = [error.code for error in verifier.errors]
    t.trial.expect("GS-2", "an invalid VERDICT gets the wrong ERROR", [int(ErrorCode.VERDICT_INVALID)], codes)


refusals(_refuse_guesses, "leader/guesses-", needs=NEEDS, rows=[
    Refusal("too-many", "More guesses than were requested are refused", "GS-2",
            lambda verdict, _: (
                verdict if verdict.finish else replace(verdict, guesses=(4,) * (MAX_DRAFTS + 1), guess_scores=None)
            )),
    Refusal("behind-the-end", "Guesses after the end of the stream are refused", "GS-2",
            lambda verdict, _: replace(verdict, guesses=(4,)) if verdict.finish else verdict),
    # `v` is the vocabulary size.
    Refusal("outside", "A guess outside the vocabulary is refused", "GS-2",
            lambda verdict, session: replace(verdict, guesses=(session.model.v,))),
    Refusal("scores", "Scores that do not match the guesses are refused", "GS-2",
            lambda verdict, _: replace(verdict, guess_scores=bytes(MAX_DRAFTS + 1))),
])  # fmt: skip


@live_case("verifier/guesses", "A verifier returns no more guesses than requested, and its verdicts do not change",
           "GS-2", "GS-3", needs=NEEDS)  # fmt: skip
async def verdicts(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
    work = await assign(peer, await t.session(max_tokens=24))
    assert peer.their is not None  # The node's HELLO.
    offers = [offer for offer in peer.their.models if (offer.role, offer.name) == (Role.VERIFIER, work.answer.model)]
    offered, drafts = max([offer.guesses or 0 for offer in offers], default=0), tuple[int, ...]()
    while True:
        requested = min(offered, (MAX_GUESSES, 0, 1, 3)[work.round % 4])
        await peer.send(replace(work.request(drafts), guesses=requested or None), work.channel)
        verdict = await work.judge(drafts)  # Wait for the verdict and check it.
        if verdict.finish is not None:
            return
        drafts = (verdict.guesses or ())[: min(work.answer.max_nodes, work.session.max_context - work.session.position)]
