"""Cases for extending the prefix cache's time to live with `retention_s` (section 14.13).

The client requests it in OPEN, and the leader may pass it on to verifiers in ASSIGN and to drafters in ATTACH. Cached
prefixes are shared only within one namespace, the `domain` field. Expiry itself takes too long to observe in a run.
"""

from __future__ import annotations

from functools import partial

from conformance.live._kit.client import run_stream, solo_session
from conformance.live._kit.drafter import mock_drafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.register import live_case
from conformance.live._kit.verifier import mock_verifier
from conformance.verdict import Failed
from dsdproto.registry import DEFAULT_RETENTION_S, MAX_RETENTION_S, Feature

# The features of a peer that predates `retention_s`.
OLD_FEATURES = (1, 3, 5, int(Feature.REMEMBERING))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
FEATURES = (*OLD_FEATURES, int(Feature.RETENTION))
RETENTION_BOUNDS_S = (DEFAULT_RETENTION_S + 1, MAX_RETENTION_S)  # Shortest and longest extended retention, in seconds.
PROMPT_TOKENS = 100
"""Long enough to be worth caching."""
retention_case = partial(live_case, needs=("RETENTION",), since="draft-6")


@retention_case("leader/retention-consent", "Workers get no longer retention than the client asked for", "RT-1")
async def consent(t: LiveHarness) -> None:
    verifier = await mock_verifier(t, t.own_model(), connect={"features": FEATURES})
    drafter = await mock_drafter(t, t.own_model().drafter(), connect={"features": FEATURES})
    shared_domain = t.rng.randbytes(32)
    # (cache namespace, requested seconds). An all-zero namespace disables sharing.
    for domain, requested in (
        (shared_domain, RETENTION_BOUNDS_S[1]),
        (shared_domain, RETENTION_BOUNDS_S[0]),
        (shared_domain, None),
        (bytes(32), 3600),
    ):
        session = solo_session(t, max_tokens=4)
        await run_stream(t, session, domain=domain, retention_s=requested, features=FEATURES)
        await drafter.peer.alive("H-2")  # A ping round trip flushes earlier messages.
        attaches = [each.attach for each in drafter.seats]  # every ATTACH that the mock received
        sent = [("ASSIGN", each.domain, each.retention_s) for each in verifier.assigns if each.session == session.id]
        sent += [("ATTACH", each.cache_domain, each.retention_s) for each in attaches if each.session == session.id]
        for name, sent_domain, seconds in sent:
            if seconds is None:
                continue
            if sent_domain is None:
                raise Failed("RT-1", f"{name} has `retention_s` without a cache domain", "none", seconds)
            if seconds > (requested or 0):
                raise Failed("RT-1", f"`retention_s` of {name} exceeds that of OPEN", requested or "none", seconds)


@retention_case("leader/retention-old-workers", "Workers without the feature serve the session", "RT-3", "C-10")
async def old_workers(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model(), connect={"features": OLD_FEATURES})
    drafter = await mock_drafter(t, t.own_model().drafter(), connect={"features": OLD_FEATURES})
    await run_stream(t, solo_session(t, max_tokens=4), retention_s=MAX_RETENTION_S, features=FEATURES)
    await drafter.peer.alive("H-2")


@retention_case("verifier/retention", "Any retention is accepted, and keeps domains apart", "RT-2", "RT-3")
async def retained_per_domain(t: LiveHarness) -> None:
    peer = await t.connect(features=FEATURES)
    model = await t.model()
    length = min(PROMPT_TOKENS, await t.max_context() // 2)
    prompt = tuple(t.rng.randrange(model.v) for _ in range(length))  # random tokens of the vocabulary
    # Send the same prompt in two namespaces. Neither may get a cache hit.
    for seconds in RETENTION_BOUNDS_S:
        session = await t.session(prompt=prompt)
        channel = await assign(peer, session, domain=t.rng.randbytes(32), retention_s=seconds)
        verdict = await channel.ask()  # Run one VERIFY round and check its verdict.
        t.trial.expect("RT-2", "the verifier reuses a retained prefix of another domain", 0, verdict.cached or 0)
        await channel.release()


@retention_case("drafter/retention", "Any retention is accepted", "RT-3")
async def drafter_accepts(t: LiveHarness) -> None:
    peer = await t.connect(features=FEATURES)
    model = await t.model()
    for seconds in RETENTION_BOUNDS_S:
        session = await t.session()
        channel = await attach(peer, session, model, credit=0, cache_domain=t.rng.randbytes(32), retention_s=seconds)
        await channel.detach()
