"""Section 14 with 17: what a verifier answers. The suite is the leader; TM-1 makes each answer the only right one."""

from __future__ import annotations

import random

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import Assignment, assign, decode, random_tree
from conformance.live._kit.peer import Peer
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import NO_PROFILE
from conformance.verdict import Failed, Skipped
from dsdproto.registry import Role
from dsdproto.wire.codec import encode_message

# ---------------------------------------------------------------- drafts


@live_case("verifier/chain-right", "A fully correct chain is accepted, plus one more token", "V-10", "S-SAMP-12",
           "S-SAMP-9")  # fmt: skip
async def chain_right(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    work = await assign(peer, await t.session(max_tokens=40))
    for size in (1, 2, 5, 7):
        await work.ask(work.session.ahead(size))


@live_case("verifier/chain-partly", "A chain is accepted up to its first wrong token", "V-10", "S-SAMP-12")
async def chain_partly(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    work = await assign(peer, await t.session(max_tokens=60))
    for right in (0, 1, 3, 6):
        good = work.session.ahead(right)
        wrong = work.session.other(work.session.tokens + good)
        await work.ask((*good, *wrong, *work.session.other(work.session.tokens, 2)))


@live_case("verifier/chain-to-the-end", "A chain whose last accepted node ends the stream: no `token`", "V-10", "R-9",
           "S-9")  # fmt: skip
async def chain_to_the_end(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    for beyond in (0, 1, 4):
        work = await assign(peer, await t.session(max_tokens=5))
        work.need_nodes(5)
        verdict = await work.ask(work.session.ahead(5 + beyond))
        t.trial.expect("V-10", "VERDICT has a `token` past the end of the stream", None, verdict.token)


@live_case("verifier/tree", "In a tree the verdict names the deepest node on the target's path", "V-10", "V-11",
           needs=("TREES",))  # fmt: skip
async def tree(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    work = await assign(peer, await t.session(max_tokens=60))
    session = work.session
    a, b, c = session.ahead(3)
    x, y = session.other(session.tokens, 2)
    # the right path is 3, 4, 6; wrong siblings stand before it, and wrong nodes carry right tokens elsewhere
    await work.ask((x, y, a, b, b, c, x), (0, 0, 0, 3, 1, 4, 6))


@live_case("verifier/tree-random", "Random trees, random order of their nodes, ten rounds", "V-10", "V-11", "S-SAMP-12",
           needs=("TREES",))  # fmt: skip
async def tree_random(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    for temperature in (0, 70_000):
        work = await assign(peer, await t.session(max_tokens=80, temperature=temperature))
        for _ in range(6):
            tokens, parents = random_tree(t.rng, work.session, min(t.rng.randint(1, 24), work.answer.max_nodes))
            if (await work.ask(tokens, parents)).finish is not None:
                break


@live_case("verifier/tree-largest", "A tree of max_nodes nodes is judged", "V-5", "V-10")
async def tree_largest(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    work = await assign(peer, await t.session(max_tokens=600))
    size = work.answer.max_nodes
    if size == 0:
        t.trial.note("max_nodes is 0: no drafts here")
        await work.ask()
        return
    await work.ask(work.session.ahead(size))
    if 1 in peer.features:
        root = work.session.other(work.session.tokens, size - 1)
        await work.ask((*root, *work.session.ahead(1))[:size], (0,) * size)


# ---------------------------------------------------------------- taking over, batches


@live_case("verifier/assign-in-the-middle", "ASSIGN with committed tokens: the stream continues after them", "V-4",
           "S-17", "L-4")  # fmt: skip
async def assign_in_the_middle(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    session = await t.session(max_tokens=12)
    session.extend(session.stream()[0][:7])
    work = await assign(peer, session)
    await work.ask(session.ahead(2))
    await decode(work)


@live_case("verifier/assign-in-full", "ASSIGN is accepted with all optional fields at their maximum", "R-5", "V-17",
           "V-20", since="draft-2")  # fmt: skip
async def assign_in_full(t: LiveHarness) -> None:
    """`sources` has cases of its own."""
    model = await t.model()
    for features, more in (((1, 3, 5), {}), ((1, 3, 5, 7), {"follow": 0}), ((1, 3, 5, 37), {"assist": 1})):
        peer = await t.connect(Role.LEADER, features=features)
        if more and features[-1] not in peer.features:
            continue  # The node lacks the feature that the field belongs to.
        session = await t.session(profile=None if model.profile == NO_PROFILE else model.profile, max_tokens=4)
        options = {"model": model.name, "domain": t.rng.randbytes(32), "age_ms": (1 << 32) - 1, **more}
        await decode(await assign(peer, session, **options))


@live_case("verifier/cached", "`cached` claims no more of a prompt than its domain has used before", "V-26", "V-20")
async def cached(t: LiveHarness) -> None:
    peer, model, alike = await t.connect(Role.LEADER), await t.model(), 200
    if await t.max_context() < 2 * alike:
        raise Skipped(f"the verifier's max_context is below {2 * alike}, too small for this case")
    beginning = tuple(t.rng.randrange(model.v) for _ in range(alike))
    ours, theirs = t.rng.randbytes(32), t.rng.randbytes(32)
    for last, domain, most in ((0, ours, 0), (1, ours, alike), (1, theirs, 0)):
        session = await t.session(prompt=(*beginning, *[last] * 20), max_tokens=1)
        work = await assign(peer, session, domain=domain)
        said = (await work.ask()).cached or 0
        if said > most:
            raise Failed("V-26", "`cached` counts tokens never computed for this tenant", f"at most {most}", said)
        await work.release()


async def _together(works: list[Assignment], rng: random.Random, within: float | None = None) -> None:
    """One VERIFY of each, in one piece for each link; then all verdicts, in any order."""
    asked = []
    by_peer: dict[Peer, bytes] = {}
    for work in works:
        draft = rng.choice(
            ((), work.session.ahead(2), (*work.session.ahead(1), *work.session.other(work.session.tokens)))
        )
        draft = work.fit(draft)
        asked.append((work, draft))
        by_peer[work.peer] = by_peer.get(work.peer, b"") + encode_message(work.channel, work.request(draft))
    for peer, data in by_peer.items():
        await peer.raw(data, "VERIFY of several sessions at once")
    for work, draft in asked:
        await work.judge(draft, within=within)


@live_case("verifier/batch-on-a-link", "Eight sessions on one link, asked at once: each has its own answer", "V-11",
           "V-7", "V-3")  # fmt: skip
async def batch_on_a_link(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    works = [await assign(peer, await t.session(max_tokens=20, temperature=t.rng.choice((0, 65536)))) for _ in range(8)]
    for _ in range(3):
        await _together(works, t.rng)


@live_case("verifier/batch-over-links", "Sessions of several links, asked at once: each has its own answer", "V-11",
           "V-7")  # fmt: skip
async def batch_over_links(t: LiveHarness) -> None:
    works = []
    for _ in range(3):
        peer = await t.connect(Role.LEADER)
        works += [await assign(peer, await t.session(max_tokens=20)) for _ in range(2)]
    for _ in range(3):
        await _together(works, t.rng)


@live_case("verifier/long-prompt-beside-short", "A long prompt does not starve other sessions", "V-7")
async def long_prompt(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    model = await t.model()
    size = min(await t.max_context() - 40, 6000)
    short = await assign(peer, await t.session(max_tokens=30))
    prompt = tuple(t.rng.randrange(4, model.v) for _ in range(size))
    long = await assign(peer, await t.session(prompt=prompt, max_tokens=30))
    for _ in range(3):
        await _together([long, short], t.rng, within=30.0)


# ---------------------------------------------------------------- the end of a channel


@live_case("verifier/release", "RELEASE closes the channel, later messages on it are dropped, and the link stays up",
           "V-12", "CH-4", "CH-8")  # fmt: skip
async def release(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    work = await assign(peer, await t.session())
    await work.ask()
    await work.release()
    await peer.send(work.request(), work.channel, "crosses the RELEASE", wild=True)
    await peer.silent(work.channel, "V-12", 0.2)
    await peer.alive("CH-4")
    await decode(await assign(peer, await t.session(max_tokens=3)))


@live_case("verifier/release-in-flight", "RELEASE with a VERIFY pending ends the session, not the link", "V-12", "V-1")
async def release_in_flight(t: LiveHarness) -> None:
    from dsdproto.wire.messages import Release

    peer = await t.connect(Role.LEADER)
    for _ in range(4):
        work = await assign(peer, await t.session())
        data = encode_message(work.channel, work.request(work.fit(work.session.ahead(3)))) + encode_message(
            work.channel, Release()
        )
        await peer.raw(data, "VERIFY and RELEASE in one write")
        peer.channels.close(work.channel)
    await decode(await assign(peer, await t.session(max_tokens=3)))


@live_case("verifier/link-lost", "A lost link ends only its own sessions", "V-12", "E-3")
async def link_lost(t: LiveHarness) -> None:
    kept = await assign(await t.connect(Role.LEADER), await t.session(max_tokens=20))
    lost = await t.connect(Role.LEADER)
    works = [await assign(lost, await t.session()) for _ in range(3)]
    for work in works:
        await lost.send(work.request(work.fit(work.session.ahead(2))), work.channel)
    await lost.hang_up()
    await kept.peer.silent(kept.channel, "E-3", 0.3)  # the testee sees the end of the link meanwhile
    await kept.ask(kept.session.ahead(2))
    await kept.ask()
