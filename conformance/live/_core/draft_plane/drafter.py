"""Section 12 at a drafter: it may draft anything, but must send it in the right form. The suite is the leader."""

from __future__ import annotations

from dataclasses import replace

import trio

from conformance.case import Level
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.drafting import QUIET, Attachment, attach, attach_of, drafts_with, read_until_idle
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import Session
from conformance.verdict import Failed, Skipped, Unsupported
from dsdproto.registry import ErrorCode, Method, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Advance, Attach, Attached, Error

SESSIONS, ATTEMPTS = 4, 8


# ---------------------------------------------------------------- proposing


@live_case("drafter/attached-first", "ATTACH is answered with ATTACHED before any PROPOSE", "D-14", "D-10", "CH-7")
async def attached_first(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    work = await attach(peer, await t.session(max_tokens=40), await t.model())
    await work.propose()


@live_case("drafter/proposals-legal", "Proposals use known bases, valid tokens and correct node numbers", "D-3", "D-4",
           "D-10", "D-6")  # fmt: skip
async def proposals_legal(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    for temperature in (0, 65536):
        session = await t.session(max_tokens=60, temperature=temperature)
        work = await attach(peer, session, await t.model(), credit=24, width=4)
        for step in (1, 2, 1, 4, 3):
            await work.gather(1)
            await work.take_waiting()
            await work.follow_target(step)
        await work.detach()


@live_case("drafter/coupled", "A drafter chooses by the coupled rule from its own logits", "D-11", "S-SAMP-10")
async def coupled(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    model = await t.model()
    session = await t.session(max_tokens=40)
    work = await attach(peer, session, model, credit=12, width=1)
    for _ in range(3):
        await work.gather(1)
        await work.take_waiting()
        await work.follow_target(2)
    for path in work.nodes:
        own = session.choose(path[:-1], model)["token"]
        if path[-1] != own:
            raise Failed(
                "D-11", f"the draft is not {model.name}'s seeded sample at index {len(path) - 1}", own, path[-1]
            )


@live_case("drafter/own-rule", "Under the method OWN, a drafter that accepts the session drafts greedily", "S-22",
           level=Level.SHOULD, revision=2)  # fmt: skip
async def own_rule(t: LiveHarness) -> None:
    peer, model = await t.connect(Role.LEADER), await t.model()
    session = await t.session(max_tokens=40, method=int(Method.OWN), temperature=10 << 16)
    greedy = replace(session.contract.sampling, method=int(Method.COUPLED), temperature=0)
    likeliest = Session(session.id, replace(session.contract, sampling=greedy), session.model)
    asked = Attach(session=session.id, contract=session.contract, committed=(), credit=12, window=4, width=1)
    channel = await peer.open(asked)
    arrival = await peer.next(channel)
    answer = arrival and arrival.message
    if isinstance(answer, Error) and answer.code == ErrorCode.METHOD_UNSUPPORTED:
        raise Unsupported("the drafter does not support sessions sampled by the target's own rule (method OWN)")
    if not isinstance(answer, Attached):
        raise Failed("S-4", "the drafter neither accepts nor refuses ATTACH with method OWN", "ATTACHED", answer)
    work = Attachment(peer, channel, session, 12, 1, drafts_with(peer, answer, model))
    await work.gather(1)  # at such a temperature one token tells; a likeliest path may end soon
    await work.take_waiting()
    for path in work.nodes:
        own = likeliest.choose(path[:-1], model)["token"]
        if path[-1] != own:
            raise Failed("S-22", f"draft is not {model.name}'s top token at position {len(path) - 1}", own, path[-1])


@live_case("drafter/chains-only", "With width 1, or without TREES, there are chains only; without SCORES no scores",
           "D-15", "C-10")  # fmt: skip
async def chains_only(t: LiveHarness) -> None:
    for features in ((1, 3, 5), (3,), (1,), ()):
        peer = await t.connect(Role.LEADER, features=features)
        work = await attach(
            peer, await t.session(max_tokens=40), await t.model(), width=1 if features == (1, 3, 5) else 4
        )
        await work.propose()
        await work.follow_target(1)
        await work.gather(1)


@live_case("drafter/trees-and-scores", "With TREES and SCORES: trees whose siblings differ, one score a node", "D-3",
           "D-5", "R-8")  # fmt: skip
async def trees_and_scores(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    work = await attach(peer, await t.session(max_tokens=60, temperature=100_000), await t.model(), credit=40, width=4)
    await work.gather(1)
    await read_until_idle(work)
    for _ in range(3):
        await work.follow_target(1)
        await read_until_idle(work)
    t.trial.note(f"{sum(m.parents is not None for m in work.messages)} of {len(work.messages)} PROPOSE were trees")


@live_case("drafter/drafts-ahead", "Within its credit, a drafter extends its own nodes without waiting for ADVANCE",
           "D-16")  # fmt: skip
async def drafts_ahead(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    for _ in range(ATTEMPTS):
        work = await attach(peer, await t.session(max_tokens=80, temperature=0), await t.model(), credit=12, window=1)
        await work.gather(1)
        await read_until_idle(work)
        if len(work.messages) > 1:
            return
        await work.detach()
    said = f"in {ATTEMPTS} sessions the drafter never extended its first proposal without waiting for ADVANCE"
    raise Failed("D-16", said, "drafting ahead", "one PROPOSE each")


@live_case("drafter/from-the-middle", "After ATTACH in mid-stream, bases start at the committed prefix", "D-10", "L-12",
           "S-PFX-2")  # fmt: skip
async def from_the_middle(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    session = await t.session(max_tokens=40)
    session.extend(session.ahead(9))
    work = await attach(peer, session, await t.model())
    await work.chance()
    await work.follow_target(2)
    await expect_progress(work)


@live_case("drafter/any-target", "A drafter accepts any target name in `model` if the vocabulary matches", "D-2")
async def any_target(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    for name in ("", "some-target-that-nobody-knows"):
        session = await t.session(model=name, max_tokens=40)
        await (await attach(peer, session, await t.model())).works()


@live_case("drafter/end-of-stream", "Nothing is proposed past the end of the stream, nor below a stop token", "D-16")
async def end_of_stream(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    model = await t.model()
    session = await t.session(max_tokens=3)
    work = await attach(peer, session, model, credit=30, width=3)
    await work.propose()
    await read_until_idle(work)
    end = len(session.prompt) + 3
    if beyond := [path for path in work.nodes if len(path) > end]:
        raise Failed("D-16", "the drafter proposes a token beyond the last position of the stream", end, len(beyond[0]))
    plain = await t.session(max_tokens=40, temperature=0)
    first = plain.choose(plain.tokens, model if model.known else None)["token"]
    stopped = Session(plain.id, replace(plain.contract, stop_tokens=(first,)), plain.model, plain.max_context)
    work = await attach(peer, stopped, model, credit=30)
    await read_until_idle(work)
    if below := [path for path in work.nodes if first in path[len(plain.prompt) : -1]]:
        raise Failed("D-16", "the drafter proposes a token after a stop token", "none", below[0][len(plain.prompt) :])


@live_case("drafter/attach-in-full", "ATTACH and ADVANCE are accepted with boundary values and all optional fields",
           "R-5", "D-6", "D-7")  # fmt: skip
async def attach_in_full(t: LiveHarness) -> None:
    peer, model = await t.connect(Role.LEADER), await t.model()
    stop = tuple(range(6, min(70, model.v)))
    most = {"max_tokens": (1 << 32) - 1, "temperature": (1 << 32) - 1, "top_k": 1 << 24, "seed": (1 << 64) - 1,
            "profile": t.rng.randbytes(32), "model": "m" * 128, "stop_tokens": stop}  # fmt: skip
    least = {"prompt": (4,), "max_tokens": 300, "temperature": 1, "top_k": 1, "top_p": 1, "model": ""}
    for contract, window, width in ((most, 255, 16), (least, 1, 1)):
        session = await t.session(**contract)
        work = await attach(peer, session, model, credit=0, window=window, width=width)
        await work.advance((5,) * 256, ref=0, credit=(1 << 16) - 1, window=256 - window)
        await work.advance((), credit=0)
        await peer.alive("R-5")
        await read_until_idle(work)
        await work.detach()
    await (await attach(peer, await t.session(max_tokens=40), model)).works()


# ---------------------------------------------------------------- credit


def _credit(credit: int) -> None:
    async def check(t: LiveHarness) -> None:
        peer = await t.connect(Role.LEADER)
        session = await t.session(max_tokens=200, temperature=0)
        work = await attach(peer, session, await t.model(), credit=credit, window=1, width=3)
        for step in (1, 2, 1, 3):
            await work.gather(1)
            await read_until_idle(work)  # judges each PROPOSE by the credit
            await work.follow_target(step)
        await read_until_idle(work)

    live_case(f"drafter/credit-{credit}", f"Never more than {credit} nodes outstanding", "D-6", "D-10")(check)


for _n in (1, 2, 5, 17):
    _credit(_n)


@live_case("drafter/credit-zero", "Credit 0 pauses a drafter; ADVANCE with an empty path can resume it", "D-6", "D-7",
           "D-14")  # fmt: skip
async def credit_zero(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    work = await attach(peer, await t.session(max_tokens=40), await t.model(), credit=0)
    await peer.silent(work.channel, "D-6", QUIET)
    await work.advance((), credit=4)
    await work.propose()
    await read_until_idle(work)
    await work.advance((), credit=0)
    await work.follow_target(1)
    await peer.silent(work.channel, "D-6", QUIET)


@live_case("drafter/credit-lowered", "After the credit drops below the count, no nodes are sent until credit is free",
           "D-6")  # fmt: skip
async def credit_lowered(t: LiveHarness) -> None:
    work = await attach_with_drafts(t)
    peer = work.peer
    count = work.outstanding
    await work.advance((), credit=1)
    await peer.alive("H-2")
    await read_until_idle(work)
    t.trial.expect("D-6", "the drafter proposes while over its limit of pending drafts", count, work.outstanding)
    await work.advance(work.session.other(work.session.tokens))  # all its nodes are off the path now
    await work.gather(1)
    await read_until_idle(work)
    t.trial.expect("D-6", "the drafter exceeds a credit that it has read", 1, work.outstanding)


@live_case("drafter/credit-after-off-path", "Nodes off the verified path free their credit at once", "D-6", "D-16")
async def credit_after_off_path(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    work = await attach(peer, await t.session(max_tokens=80, temperature=0), await t.model(), credit=3, window=1)
    for _ in range(4):
        await work.gather(1)
        await read_until_idle(work)
        await work.advance(work.session.other(work.session.tokens))
    await work.gather(1)


# ---------------------------------------------------------------- ADVANCE

NO_CHAINS = "this case needs a chain, and the drafter proposes one token at a time, which is legal (D-16, D-17)"


async def attach_with_drafts(t: LiveHarness, chain: int = 2, credit: int = 12, **session: int) -> Attachment:
    """A session with a chain of that many nodes outstanding, and nothing on its way. A drafter that has seen few of its
    drafts accepted may look but one token ahead: it is shown that it may go further."""
    peer = await t.connect(Role.LEADER)
    for _ in range(SESSIONS):
        values = {"max_tokens": 80, "temperature": 0, **session}
        work = await attach(peer, await t.session(**values), await t.model(), credit=credit, window=3)
        for _ in range(ATTEMPTS):
            await work.gather(1)
            await read_until_idle(work)
            if work.depth > 1:
                t.site.drafts_chains = True
            elif chain > 1 and t.site.drafts_chains is False:
                raise Skipped(NO_CHAINS)
            if work.depth >= chain:
                return work
            deepest = max(work.ahead, key=len)
            if work.session.finish_at(deepest) is not None:
                break
            await work.advance(deepest[work.session.position :])
        await work.detach()
    if not t.site.drafts_chains:
        t.site.drafts_chains = False
        raise Skipped(NO_CHAINS)
    raise t.trial.not_staged(f"in {SESSIONS} sessions the drafter did not draft {chain} tokens in a row")


async def expect_progress(work: Attachment) -> None:
    """The drafter understood where the prefix is now: it has drafts below it, and below the next one too. One that
    drafts nothing shows it by what it refuses."""
    try:
        await work.gather(1)
        await work.advance(work.session.other(work.session.tokens))
        await work.gather(1)
    except Unsupported:
        await work.follows()


async def _attached(t: LiveHarness) -> Attachment:
    """A session in which the drafter has proposed something, if it ever does, and nothing is on its way."""
    session = await t.session(max_tokens=80, temperature=0)
    work = await attach(await t.connect(Role.LEADER), session, await t.model(), credit=12, window=3)
    await work.chance()
    await read_until_idle(work)
    return work


@live_case("drafter/advance-by-reference", "ADVANCE along the drafter's own nodes, by `ref` alone", "D-7", "D-4")
async def advance_by_reference(t: LiveHarness) -> None:
    work = await attach_with_drafts(t)
    root = work.session.tokens
    node = max((n for n in work.nodes if n[: len(root)] == root), key=len)
    await work.advance(node[len(root) :])
    await expect_progress(work)


@live_case("drafter/advance-by-tokens", "ADVANCE by tokens alone, though the drafter has proposed them", "D-7")
async def advance_by_tokens(t: LiveHarness) -> None:
    work = await attach_with_drafts(t)
    root = work.session.tokens
    await work.advance(work.ahead[0][len(root) :], ref=0)
    await expect_progress(work)


@live_case("drafter/advance-by-tokens-keeps-nodes",
           "Nodes below a token of ADVANCE stay, even with `ref` 0: they use credit and are valid as `ref`", "D-7",
           "D-4", "D-6")  # fmt: skip
async def advance_by_tokens_keeps_nodes(t: LiveHarness) -> None:
    work = await attach_with_drafts(t, credit=3)
    root = work.session.tokens
    deep = max((n for n in work.nodes if n[: len(root)] == root), key=len)
    number, first = work.nodes.index(deep) + 1, deep[: len(root) + 1]
    await work.advance(first[len(root) :], ref=0)
    await read_until_idle(work)  # whatever comes now has to fit into the credit beside what was there
    await work.advance(deep[len(first) :], ref=number)
    await expect_progress(work)


@live_case("drafter/advance-by-both", "ADVANCE by `ref`, followed by tokens from other drafters or the target", "D-7")
async def advance_by_both(t: LiveHarness) -> None:
    work = await attach_with_drafts(t)
    root = work.session.tokens
    first = work.ahead[0]  # Earlier nodes may lie behind the prefix, if the drafter began with a single one.
    await work.advance((*first[len(root) :], *work.session.other(first)), ref=work.nodes.index(first) + 1)
    await expect_progress(work)


@live_case("drafter/advance-by-upper-node", "`ref` need not be the deepest node on the path", "D-7")
async def advance_by_upper_node(t: LiveHarness) -> None:
    work = await attach_with_drafts(t)
    root = work.session.tokens
    deep = next(n for n in work.nodes if len(n) >= len(root) + 2)
    upper = work.nodes.index(deep[: len(root) + 1]) + 1
    await work.advance(deep[len(root) :], ref=upper)
    await expect_progress(work)


@live_case("drafter/advance-many-steps", "Several steps merged into one ADVANCE", "D-7", "D-18")
async def advance_many_steps(t: LiveHarness) -> None:
    work = await _attached(t)
    await work.advance(work.session.ahead(20))
    await expect_progress(work)


@live_case("drafter/advance-off-path", "After an ADVANCE off all drafts, the drafter restarts from the new prefix",
           "D-7", "D-10", "D-16")  # fmt: skip
async def advance_off_path(t: LiveHarness) -> None:
    work = await _attached(t)
    for _ in range(3):
        await work.advance(work.session.other(work.session.tokens))
        await work.chance()
    await expect_progress(work)


@live_case("drafter/advance-keeps-what-hangs", "Nodes below the new prefix keep their numbers and stay valid as `ref`",
           "D-4", "D-16", "D-7")  # fmt: skip
async def advance_keeps_what_hangs(t: LiveHarness) -> None:
    work = await attach_with_drafts(t)
    root = work.session.tokens
    deep = max((n for n in work.nodes if n[: len(root)] == root), key=len)
    number = work.nodes.index(deep) + 1
    first, rest = deep[: len(root) + 1], deep[len(root) + 1 :]
    await work.advance(first[len(root) :])
    await work.advance(rest, ref=number)
    await expect_progress(work)


@live_case("drafter/advance-before-attached", "ADVANCE directly after ATTACH, before ATTACHED", "D-1", "CH-7", "D-7")
async def advance_before_attached(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    session, model = await t.session(max_tokens=40), await t.model()
    step = session.ahead(3)
    message = Attach(session=session.id, contract=session.contract, committed=(), credit=16, window=4, width=1)
    channel = peer.channel()
    ahead = Advance(position=session.position + 3, ref=0, tokens=step)
    peer.channels.add(channel, Attach, True)
    await peer.raw(encode_message(channel, message) + encode_message(channel, ahead), "ATTACH and ADVANCE in one write")
    attached = await peer.expect(Attached, channel, "D-14")
    work = Attachment(peer, channel, session, 16, 1, drafts_with(peer, attached, model))
    session.extend(step)
    work.announce()
    await expect_progress(work)


@live_case("drafter/advance-byte-by-byte", "ATTACH and ADVANCE byte by byte", "F-4", "D-7")
async def advance_byte_by_byte(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    session = await t.session(max_tokens=40)
    message = Attach(session=session.id, contract=session.contract, committed=(), credit=16, window=4, width=1)
    channel = await peer.open(message, pieces=1)
    attached = await peer.expect(Attached, channel, "D-14")
    work = Attachment(peer, channel, session, 16, 1, drafts_with(peer, attached, await t.model()))
    await work.chance()
    await work.follow_target(1)
    await expect_progress(work)


@live_case("drafter/numbers-count-on", "Node numbers run through the whole channel, including stale and wrong nodes",
           "D-4", "D-7")  # fmt: skip
async def numbers_count_on(t: LiveHarness) -> None:
    work = await attach_with_drafts(t)
    for _ in range(4):
        await work.advance(work.session.other(work.session.tokens))
        await work.gather(1)
        await read_until_idle(work)
        root = work.session.tokens
        below = [n for n in work.nodes if len(n) > len(root) and n[: len(root)] == root]
        await work.advance(below[0][len(root) :], ref=work.nodes.index(below[0]) + 1)
    await expect_progress(work)


# ---------------------------------------------------------------- several at once, and the end


@live_case("drafter/sessions-apart", "Sessions on different links and channels stay apart, even with one id", "S-13",
           "D-10", "D-6")  # fmt: skip
async def sessions_apart(t: LiveHarness) -> None:
    t.trial.referee.mocks.allow("D-18")  # The referee takes sessions with one id for one stream.
    peers = [await t.connect(Role.LEADER) for _ in range(2)]
    model = await t.model()
    works: list[Attachment] = []
    for number in range(6):
        session = await t.session(max_tokens=60)
        session.id = works[0].session.id if works and number % 2 else session.id
        works.append(await attach(peers[number % 2], session, model, credit=6))
    for step in (1, 2, 3):
        for work in works:
            await work.chance()
            await work.take_waiting()
            await work.follow_target(step)
    for work in works:
        await expect_progress(work)


@live_case("drafter/detach", "After DETACH nothing is sent for the session; the link stays up", "D-13", "CH-8", "CH-4")
async def detach(t: LiveHarness) -> None:
    work = await _attached(t)
    peer = work.peer
    for reason in (0, 6, 0x7FFE):
        await work.detach(reason)
        await peer.alive("H-2")
        peer._inbox.clear()  # proposals that crossed the DETACH
        await peer.send(Advance(position=99, ref=7, tokens=()), work.channel, "crosses the DETACH", wild=True)
        await peer.silent(work.channel, "D-13", 0.2)
        work = await attach(peer, await t.session(max_tokens=40), work.model)
        await work.works()


@live_case("drafter/error-from-leader", "The leader's ERROR closes the channel, whatever its code, and is not answered",
           "E-5", "E-6")  # fmt: skip
async def error_from_leader(t: LiveHarness) -> None:
    work = await _attached(t)
    peer = work.peer
    for code in (0x0116, 0x7FFE, 0x7FFF):
        await peer.send(Error(code=code, clause="D-4", text="made up by the suite"), work.channel)
        await peer.alive("H-2")
        peer._inbox.clear()
        await peer.silent(work.channel, "E-6", 0.2)
        work = await attach(peer, await t.session(max_tokens=40), work.model)
        await work.works()


@live_case("drafter/link-lost", "A lost link ends only its own sessions", "E-3", "CH-8")
async def link_lost(t: LiveHarness) -> None:
    kept, lost = await _attached(t), await _attached(t)
    await lost.peer.hang_up()
    await read_until_idle(kept)  # the testee sees the end of the link meanwhile
    await expect_progress(kept)


# ---------------------------------------------------------------- boundary values

MAX_FILLED_CONTEXT = 1 << 17
"""Longest context that the suite fills, in tokens."""
ROUND_S = 1.0
"""Seconds between two ADVANCE messages: long enough for a drafter to collect nodes for the next one (clause D-17)."""


@live_case("drafter/context-at-its-end",
           "A prefix that leaves context for one token is accepted; a longer one is refused", "D-2")  # fmt: skip
async def context_at_its_end(t: LiveHarness) -> None:
    limit, peer = await t.max_context(), await t.connect(Role.LEADER)
    if limit > MAX_FILLED_CONTEXT:
        raise Skipped(f"max_context is {limit}; the suite fills contexts of at most {MAX_FILLED_CONTEXT} tokens")
    session = await t.session(prompt=(4,) * (limit - 3), max_tokens=40)
    session.extend((5, 6, 7))
    await peer.refused(await peer.open(attach_of(session, credit=0)), "D-2", ErrorCode.CONTEXT_TOO_LONG)
    session = await t.session(prompt=(4,) * (limit - 3), max_tokens=40)
    session.extend((5, 6))
    channel = await peer.open(attach_of(session, credit=0))
    arrival = await peer.anything(channel, "D-2", "ATTACHED")
    if isinstance(arrival.message, Error) and arrival.message.code == ErrorCode.OVERLOADED:
        raise Skipped("the drafter is too busy with other sessions to hold a prefix this long")
    peer.put_back(arrival)
    await peer.expect(Attached, channel, "D-2")


@live_case("drafter/advance-any-id", "ADVANCE may carry the lowest and highest id, and 256 tokens after `ref`", "D-7")
async def advance_any_id(t: LiveHarness) -> None:
    leader = await attach_with_drafts(t, chain=1, max_tokens=400)
    node = leader.ahead[0][leader.session.position :]  # The first draft that extends the current prefix.
    ref = leader.nodes.index(leader.ahead[0]) + 1
    await leader.advance((*node, 0, *(leader.model.v - 1,) * 255), ref=ref)  # `v` is the vocabulary size.
    await leader.follows()  # A valid ADVANCE must be accepted, and a misplaced one refused.


@live_case("drafter/advance-empty", "An empty path changes no draft node, node number or outstanding count", "D-7",
           "D-6")  # fmt: skip
async def advance_empty(t: LiveHarness) -> None:
    """After two ADVANCE messages without tokens, the longest pending draft can still be accepted by its number."""
    leader = await attach_with_drafts(t, credit=3)
    deepest = max(leader.ahead, key=len)
    await leader.advance((), window=1)
    await leader.advance(())
    await read_until_idle(leader)
    await leader.advance(deepest[leader.session.position :], ref=leader.nodes.index(deepest) + 1)
    await expect_progress(leader)


@live_case("drafter/advance-node-off-path", "A `ref` that an earlier ADVANCE left off the path is refused", "D-7")
async def advance_node_off_path(t: LiveHarness) -> None:
    """Advance by a token that starts none of the pending drafts, then refer to one of those discarded drafts."""
    leader = await attach_with_drafts(t)
    deepest, first_ids = max(leader.ahead, key=len), {node[leader.session.position] for node in leader.ahead}
    await leader.advance((next(token for token in range(leader.model.v) if token not in first_ids),))
    wrong = Advance(position=len(deepest), ref=leader.nodes.index(deepest) + 1, tokens=())
    await leader.peer.send(wrong, leader.channel, "violates D-7")
    await leader.refused("D-7", ErrorCode.ADVANCE_INVALID)


@live_case("drafter/advance-wrong-in-part",
           "ADVANCE is refused for an unknown `ref`, a wrong position or one invalid token", "D-7")  # fmt: skip
async def advance_wrong_in_part(t: LiveHarness) -> None:
    peer, model = await t.connect(Role.LEADER), await t.model()
    for steps, ref, tokens in ((0, 1, ()), (1, 1, ()), (1, 0, ()), (-1, 0, ()), (3, 0, (4, model.v, 5))):
        session = await t.session(max_tokens=40)
        leader = await attach(peer, session, model, credit=0)
        wrong = Advance(position=session.position + steps, ref=ref, tokens=tokens)
        await peer.send(wrong, leader.channel, "violates D-7")
        await leader.refused("D-7", ErrorCode.ADVANCE_INVALID)


@live_case("drafter/credit-with-a-step", "Credit set by an ADVANCE that moves the prefix stays in force", "D-6", "D-7")
async def credit_persists_after_advance(t: LiveHarness) -> None:
    leader = await _attached(t)
    before = len(leader.nodes)
    for credit in (0, None):
        # `other` picks a token that the target would not choose.
        await leader.advance(leader.session.other(leader.session.tokens), credit=credit)
    await leader.peer.alive("H-2")
    await read_until_idle(leader)
    new = [node for node in leader.nodes[before:] if node in leader.ahead]
    t.trial.expect("D-6", "the drafter proposes new tokens after ADVANCE set its token allowance to 0", 0, len(new))


@live_case("drafter/credit-lowered-for-long", "No PROPOSE while the count is at a lowered credit", "D-6",
           since="draft-4")  # fmt: skip
async def credit_lowered_for_long(t: LiveHarness) -> None:
    leader = await attach_with_drafts(t)
    position, before = leader.session.position, len(leader.nodes)
    await leader.advance(max(leader.ahead, key=len)[position : position + 1], credit=1)
    await read_until_idle(leader)
    new = [node for node in leader.nodes[before:] if node in leader.ahead]
    t.trial.expect("D-6", "the drafter proposes new tokens although its token allowance is used up", 0, len(new))


@live_case("drafter/credit-lowered-in-a-round", "A drafter does not send buffered nodes once its credit drops to 0",
           "D-6", since="draft-4", waits=2 * ROUND_S)  # fmt: skip
async def credit_lowered_in_a_round(t: LiveHarness) -> None:
    """The suite's protocol checker detects the violation, because it knows when the drafter has read the ADVANCE."""
    peer, model = await t.connect(Role.LEADER), await t.model()
    leaders = [
        await attach(peer, await t.session(max_tokens=80, temperature=0), model, credit=11, window=window, width=3)
        for window in (3, 4, 6, 7)
    ]
    round_s = max(ROUND_S, t.trial.seconds(ROUND_S))
    for pause in (0.0, round_s):
        await trio.sleep(pause)
        for leader in leaders:
            await leader.chance()  # Wait for a first draft, if the drafter sends any.
            await leader.take_waiting()  # Check the proposals received so far.
            await leader.advance(max(leader.ahead, key=len, default=())[leader.session.position :])
    await trio.sleep(round_s / 8)
    for leader in leaders:
        await leader.advance((), credit=0)
    await peer.alive("H-2")
    await trio.sleep(round_s)
