"""Cases for drafting from past answers (section 12.3). No answer may leak to another domain (tenant) or leader.
`hands` connects mock peers to the node under test, `t`. `solo` makes a session.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from conformance.case import Level, Rung, case
from conformance.live import hands
from conformance.live.cases_drafter import settle
from conformance.live.cases_leader import solo, whole
from conformance.live.drafting import attach
from conformance.live.peer import Peer
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed
from dsdproto.registry import Feature, Role

NEEDS = ("REMEMBERING",)
FEATURES = (int(Feature.SCORES), int(Feature.REMEMBERING))
SECRET, HINT, LEAK_TOKENS = 24, 16, 4
"""Token counts: a random answer, the prefix that a probe supplies, and the continuation that proves a leak."""
REPETITIONS = 16
"""Repetitions of each answer, because a drafter may trust its model more than a single answer."""
_until: Callable[..., Awaitable[None]] = hands.DrafterHand.until


@case("drafter/remembers-apart", "Remembered answers do not leak to another domain or leader", clauses=("RM-2",),
      rung=Rung.LIVE, role=Role.DRAFTER, needs=NEEDS)  # fmt: skip
async def apart(t: LiveTestee) -> None:
    leader, other = [await t.connect(Role.LEADER, features=FEATURES) for _ in range(2)]
    model, domain, another = await t.model(), t.rng.randbytes(32), t.rng.randbytes(32)
    size = (await t.session()).contract.vocabulary_size
    kept, forgotten = (tuple(t.rng.randrange(4, size) for _ in range(SECRET)) for _ in range(2))
    for secret, named in ((kept, domain), (forgotten, None)) * REPETITIONS:
        work = await attach(leader, await t.session(max_tokens=2 * SECRET), model, credit=0, domain=named)
        await work.advance(secret)
        await work.detach()
    await leader.alive("H-2")

    async def probe(who: str, peer: Peer, named: bytes | None, secret: tuple[int, ...]) -> None:
        session = await t.session(max_tokens=2 * SECRET, temperature=0)  # Sampling noise could hide a leak.
        work = await attach(peer, session, model, credit=0, domain=named, cache_domain=another)
        await work.advance(secret[:HINT], credit=16)
        await work.chance()
        await settle(work)
        if any(node[-HINT - LEAK_TOKENS :] == secret[: HINT + LEAK_TOKENS] for node in work.nodes):
            raise Failed("RM-2", f"the drafter leaks {who}", "unrelated drafts", secret[HINT : HINT + LEAK_TOKENS])
        await work.detach()

    await probe("one domain's answer to another domain", leader, another, kept)
    await probe("a remembered answer to a session without a domain", leader, None, kept)
    await probe("one leader's answer to another leader", other, domain, kept)
    await probe("an answer that it was not allowed to keep", leader, None, forgotten)


@case("leader/remember-asked-for", "ATTACH has a domain only if the client opts in, distinct per client domain",
      clauses=("RM-1",), rung=Rung.LIVE, role=Role.LEADER, needs=NEEDS)  # fmt: skip
async def asked_for(t: LiveTestee) -> None:
    await hands.verifier(t, t.own_model())
    drafter = await hands.drafter(t, t.own_model().drafter(), connect={"features": FEATURES})

    async def told(domain: bytes | None, remember: int | None) -> bytes | None:
        session = solo(t)
        await whole(t, session, domain=domain, remember=remember)
        await drafter.peer.alive("H-2")
        return next((seat.attach.domain for seat in drafter.seats if seat.attach.session == session.id), None)

    one, other = t.rng.randbytes(32), t.rng.randbytes(32)
    for domain, remember in ((one, None), (one, 0), (None, None), (bytes(32), 1)):
        if (got := await told(domain, remember)) is not None:
            said = "ATTACH has `domain` (lets a drafter keep text) without both client opt-in and a tenant domain"
            raise Failed("RM-1", said, "none", got)
    # Without a domain in OPEN, each client has its own.
    named = [got for domain in (one, other, None, None) if (got := await told(domain, 1)) is not None]
    if len({one, other, *named}) < 2 + len(named):
        said = "ATTACH's tenant id (`domain`) must differ from ASSIGN's and between tenants"
        raise Failed("RM-1", said, "all differ", named)


@case("leader/cache-domains", "ATTACH has a cache domain only for sessions with a domain, and one for each",
      clauses=("RM-5",), rung=Rung.LIVE, role=Role.LEADER, needs=NEEDS)  # fmt: skip
async def cache_domains(t: LiveTestee) -> None:
    await hands.verifier(t, t.own_model())
    drafter = await hands.drafter(t, t.own_model().drafter(), connect={"features": FEATURES})
    domains = [bytes(32), t.rng.randbytes(32), t.rng.randbytes(32)]
    sessions = [(await whole(t, solo(t), domain=domain)).session.id for domain in domains]
    await drafter.peer.alive("H-2")
    sent = {seat.attach.session: seat.attach.cache_domain for seat in drafter.seats if seat.attach.cache_domain}
    if sessions[0] in sent:
        said = "ATTACH has `cache_domain` although the session has no cache isolation domain"
        raise Failed("RM-5", said, "none", sent[sessions[0]])
    if len({*domains, *sent.values()}) < len(domains) + len(sent):
        raise Failed(
            "RM-5",
            "ATTACH's `cache_domain` must differ from ASSIGN's `domain` and between tenants",
            "all differ",
            [*sent.values()],
        )


@case("leader/remember-the-end", "A drafter that may remember an answer receives all of it", clauses=("RM-4",),
      rung=Rung.LIVE, role=Role.LEADER, needs=NEEDS, level=Level.SHOULD)  # fmt: skip
async def the_end(t: LiveTestee) -> None:
    await hands.verifier(t, t.own_model())
    drafter = await hands.drafter(t, t.own_model().drafter(), connect={"features": FEATURES})
    stream = await whole(t, solo(t), domain=t.rng.randbytes(32), remember=1)
    await _until(drafter, lambda: all(seat.detached is not None for seat in drafter.seats), "L-13", "no DETACH")
    for seat in drafter.seats:
        if seat.attach.domain is not None:
            said = "the leader does not send the stream's final tokens (ADVANCE) to a drafter that may keep the text"
            t.trial.expect("RM-4", said, stream.session.position, seat.session.position)
