"""Cases for the tags by which verifiers share their capacity between callers (section 14.19)."""

from __future__ import annotations

from functools import partial

from conformance.live._kit.client import run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.register import live_case
from conformance.live._kit.verifier import mock_verifier
from dsdproto.registry import Feature, Role

OLD_FEATURES = (1, 3, 5)  # TREES, SCORES and ORIGINS
FEATURES = (*OLD_FEATURES, int(Feature.CALLERS))
PROMPT_TOKENS = 100
"""Long enough to be worth caching."""
callers_case = partial(live_case, needs=("CALLERS",), since="draft-11")


def _tags(t: LiveHarness) -> list[bytes]:
    """Return two users of one caller, and the two ends of the range."""
    caller = t.rng.randbytes(16)
    return [caller + t.rng.randbytes(16), caller + t.rng.randbytes(16), bytes(32), b"\xff" * 32]


@callers_case("leader/caller-forwarded", "ASSIGN has the caller of its own OPEN", "CA-2")
async def forwarded(t: LiveHarness) -> None:
    verifier = await mock_verifier(t, t.own_model(), connect={"features": FEATURES})
    client = await t.connect(Role.CLIENT, features=FEATURES)
    for tag in _tags(t):
        session = solo_session(t, max_tokens=4)
        await run_stream(t, session, caller=tag, peer=client)
        for sent in [each.caller for each in verifier.assigns if each.session == session.id]:
            t.trial.expect("CA-2", "`caller` of ASSIGN differs from that of OPEN", tag, sent)


@callers_case("leader/caller-old-verifier", "A verifier without the feature serves a tagged session", "CA-2", "C-10")
async def old_verifier(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model(), connect={"features": OLD_FEATURES})
    await run_stream(t, solo_session(t, max_tokens=4), caller=t.rng.randbytes(32), features=FEATURES)


@callers_case("verifier/callers", "Tags change no verdict, and share no cached prefix", "CA-5", "V-20")
async def same_verdicts(t: LiveHarness) -> None:
    peer, model = await t.connect(features=FEATURES), await t.model()
    length = min(PROMPT_TOKENS, await t.max_context() // 2)
    prompt = tuple(t.rng.randrange(model.v) for _ in range(length))
    for tag in _tags(t):
        for domain in (None, None, t.rng.randbytes(32)):
            work = await assign(peer, await t.session(prompt=prompt), caller=tag, domain=domain)
            verdict = await work.ask(work.session.drafts(2))
            t.trial.expect("CA-5", "the verifier reuses a prefix because of its caller", 0, verdict.cached or 0)
            await work.release()
