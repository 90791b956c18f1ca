"""Section 14 at a verifier: requests at the limits of each range, and those that it must refuse.

A draft tree is given as (tokens, parents), where parent 0 is the verified prefix.
"""

from __future__ import annotations

from dataclasses import replace

import trio

from conformance.case import ALONE
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import (
    ROUNDS,
    Assignment,
    assign,
    assign_of,
    decode,
    require_short,
    with_bystander,
)
from conformance.live._kit.peer import Peer
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import Recovery, live_case
from conformance.live._kit.sessions import Session, flip_last_bit, with_stop_tokens
from conformance.verdict import Failed, Info, Skipped, Unsupported
from dsdproto.registry import MAX_NODES, ErrorCode, Feature, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload
from dsdproto.wire.messages import Assigned, Error, Verdict, Verify

UNEXPECTED, UNKNOWN, PROPOSAL = ErrorCode.MESSAGE_UNEXPECTED, ErrorCode.PREFIX_UNKNOWN, ErrorCode.PROPOSAL_INVALID
CONCURRENT_SESSIONS = 40
"""Number of sessions that send VERIFY at once: more than usually share a forward pass."""


# ---------------------------------------------------------------- answered requests


@live_case("verifier/rounds-many", "Rounds and positions keep counting beyond 255", "V-2", "V-4", "S-PFX-2", "S-PFX-4")
async def rounds_many(t: LiveHarness) -> None:
    await decode(await assign(await t.connect(), await t.session(max_tokens=ROUNDS, temperature=0)))


@live_case(
    "verifier/ends-every-way",
    "A stream ends by length and by a stop token, on a draft and on the target's own token, also after a takeover",
    "V-10", "V-6", "V-4", "V-9", "S-SAMP-14", "S-TM1-5",
)  # fmt: skip
async def ends_every_way(t: LiveHarness) -> None:
    """End a stream at its fifth token, with correct drafts that stop before, at and after that token."""
    peer = await t.connect()
    for committed in (0, 3, 4):
        for drafted in (4 - committed, 5 - committed, 8):
            for session in (await t.session(max_tokens=5), with_stop_tokens(await t.session(), 4)):
                session.committed = list(session.stream()[0][:-1][:committed])
                assignment = await assign(peer, session)
                # Run one VERIFY round and check its verdict.
                while (await assignment.ask(session.ahead(drafted))).finish is None:
                    continue
                await assignment.release()
    await peer.alive("V-1")


@live_case("verifier/drafts-of-any-id", "Drafts may have the lowest and the highest id, also twice in a row", "V-5")
async def drafts_of_any_id(t: LiveHarness) -> None:
    assignment = await assign(await t.connect(), await t.session())
    for token in (0, assignment.session.model.v - 1):
        await assignment.ask((token, token))


@live_case("verifier/one-prompt-twice", "Sessions with one prompt but different contracts do not mix", "V-11", "V-10",
           "S-PFX-1")  # fmt: skip
async def one_prompt_twice(t: LiveHarness) -> None:
    peer, first = await t.connect(), await t.session(max_tokens=6, temperature=1 << 20)
    contract, sampling = first.contract, first.contract.sampling
    others = (replace(sampling, seed=sampling.seed ^ 1), replace(sampling, temperature=0), replace(sampling, top_k=1))
    contracts = [contract, replace(contract, max_tokens=2), *(replace(contract, sampling=each) for each in others)]
    assignments = [
        await assign(peer, replace(first, id=t.rng.randbytes(16), contract=c, committed=[])) for c in contracts
    ]
    for assignment in assignments:
        await assignment.ask(assignment.session.ahead(3))


@live_case("verifier/batch-beyond-a-forward", "VERIFY messages that exceed one forward pass are all answered", "V-7",
           "V-11", serial=ALONE)  # fmt: skip
async def batch_beyond_a_forward(t: LiveHarness) -> None:
    peer = await t.connect()
    assignments = [await assign(peer, await t.session())]
    while len(assignments) < CONCURRENT_SESSIONS:
        session = await t.session()
        channel = await peer.open(assign_of(session))
        answer = (await peer.anything(channel, "V-9", "ASSIGNED or OVERLOADED")).message
        if not isinstance(answer, Assigned):
            break
        assignments.append(Assignment(peer, channel, session, answer))
    max_drafts = min(assignments[0].answer.max_nodes, assignments[0].answer.max_context // 2)
    drafts = [(1,) * (min(max_drafts, 1) if number % 4 else max_drafts) for number in range(len(assignments))]
    requests = b"".join(encode_message(work.channel, work.request(draft)) for work, draft in zip(assignments, drafts))
    await peer.raw(requests, "VERIFY of all sessions at once")
    for work, draft in zip(assignments, drafts):
        await work.judge(draft, within=10.0)  # Wait for the verdict and check it.


@live_case("verifier/trees-at-the-context", "A tree must fit the context by its longest path, not its size", "V-5",
           "V-10", "V-6", needs=("TREES",))  # fmt: skip
async def trees_at_the_context(t: LiveHarness) -> None:
    """With two positions of context left, a tree of four nodes is refused at depth 3 and verified at depth 2."""
    limit, model, peer = await t.max_context(), await t.model(), await t.connect()
    require_short(limit)
    session = await t.session(prompt=tuple(t.rng.randrange(4, model.v) for _ in range(limit - 2)), max_tokens=50)
    work = await assign(peer, session)
    if work.answer.max_nodes < 4:
        raise Skipped("the verifier's max_nodes is below 4, too few draft tokens per VERIFY for this case")
    await peer.send(work.request((1, 1, 1, 2), (0, 1, 2, 0)), work.channel, "its first branch is too long")
    await peer.refused(work.channel, "V-5", PROPOSAL, within=30.0)
    work = await assign(peer, session)
    await work.ask((1, 2, *session.drafts(1), 3), (0, 0, 0, 3), within=30.0)


# ---------------------------------------------------------------- refused requests


async def _refuse_request(t: LiveHarness, row: Refusal, *, rounds: int = 1, committed: int = 0) -> None:
    """Send the row's message after ``rounds`` rounds. ASSIGN carries ``committed`` tokens.

    The verifier must refuse it, without disturbing another session on the same link.
    """

    async def act(peer: Peer) -> None:
        session = await t.session(max_tokens=30)
        session.extend(session.drafts(committed))
        assignment = await assign(peer, session)
        for _ in range(rounds):
            await assignment.ask()
        # Deliberately invalid, so exempt from the suite's own checks.
        await peer.send(row.invalid(assignment), assignment.channel, f"violates {row.clause}", wild=True)
        await peer.refused(assignment.channel, row.clause, *row.codes)

    await with_bystander(t, act)


def _too_wide(assignment: Assignment) -> object:
    count = assignment.answer.max_nodes + 1
    if count > min(255, assignment.session.model.v):
        raise Skipped("cannot test the limit: no VERIFY can have more siblings than the verifier's max_nodes")
    return assignment.request(tuple(range(count)), (0,) * count)


refusals(_refuse_request, "verifier/", also="E-3", rows=[
    Refusal("verify-first-round-two", "A first VERIFY of round 2 is refused", "V-2",
            lambda w: replace(w.request(), round=2), ErrorCode.MESSAGE_INVALID, rounds=0),
    Refusal("verify-first-base", "A first VERIFY whose base is off by one bit is refused", "V-4 S-PFX-3 S-PFX-4",
            lambda w: replace(w.request(), base=flip_last_bit(w.session.short)), UNKNOWN, rounds=0),
    Refusal("verify-position-ahead", "The right digest at a later position is refused", "V-4 S-PFX-3",
            lambda w: replace(w.request(), position=w.session.position + 1), UNKNOWN),
    Refusal("verify-position-of-stream", "A position that does not count the prompt is refused", "V-4 S-PFX-2",
            lambda w: replace(w.request(), position=len(w.session.committed)), UNKNOWN),
    Refusal("verify-below-the-prompt", "After ASSIGN with `committed`, the prompt is not a valid base", "V-4",
            lambda w: replace(w, session=replace(w.session, committed=[])).request(), UNKNOWN, rounds=0, committed=3),
    Refusal("verify-first-token-outside", "A first draft token outside the vocabulary is refused", "V-5",
            lambda w: w.request(((1 << 24) - 1, 4)), PROPOSAL),
    Refusal("verify-sibling-twice-deep", "The same token twice below a node off the path is refused", "V-5",
            lambda w: w.request((1, 5, 6, 5), (0, 1, 1, 1)), PROPOSAL, needs=("TREES",)),
    Refusal("verify-too-wide", "More siblings than max_nodes are refused", "V-5", _too_wide, PROPOSAL,
            needs=("TREES",)),
    Refusal("leader-says-verdict", "VERDICT from a leader is refused", "V-1 CH-6",
            lambda w: Verdict(round=1, accepted=0, token=4, digest=w.session.short, margin=0), UNEXPECTED),
    Refusal("leader-says-assigned", "ASSIGNED from a leader is refused", "V-1 CH-6", lambda w: w.answer, UNEXPECTED,
            rounds=0),
])  # fmt: skip


@live_case("verifier/verify-after-stop-token", "VERIFY after a VERDICT with `finish` 0 is refused", "V-3", "V-1", "E-3")
async def after_stop_token(t: LiveHarness) -> None:
    async def act(peer: Peer) -> None:
        assignment = await assign(peer, with_stop_tokens(await t.session(), 1))
        await decode(assignment)
        await peer.send(assignment.request(), assignment.channel, "the stream has ended")
        await peer.refused(assignment.channel, "V-3", UNEXPECTED)

    await with_bystander(t, act)


async def _refuse_ended_prefix(t: LiveHarness, row: Refusal) -> None:
    """Send ASSIGN with committed tokens that run past the end of the stream, by the row's contract."""
    session, peer = await t.session(**row.invalid), await t.connect()
    session.extend((4, 5, 6))
    await peer.refused(await peer.open(assign_of(session)), "V-9", ErrorCode.CONTRACT_INVALID)


refusals(_refuse_ended_prefix, "verifier/", also="S-9", rows=[
    Refusal("assign-beyond-length", "A prefix that continues past max_tokens is refused", "V-9", {"max_tokens": 2}),
    Refusal("assign-beyond-stop", "A prefix that continues past a stop token is refused", "V-9", {"stop_tokens": (5,)},
            since="draft-4"),
])  # fmt: skip


# ---------------------------------------------------------------- refusals that also follow a reassignment


async def _session(t: LiveHarness, after: Recovery | None) -> Session:
    """Return a new session, or one that the verifier has served on a link that is now lost."""
    session = await t.session(max_tokens=30)
    if after:
        work = await assign(await t.connect(Role.LEADER), session)
        await work.ask(session.drafts(1))
        await work.peer.hang_up()
    return session


async def _refuse_verify(t: LiveHarness, row: Refusal, after: Recovery | None = None, *, rounds: int = 1) -> None:
    session = await _session(t, after)

    async def act(peer: Peer) -> None:
        work = await assign(peer, session)
        for _ in range(0 if after else rounds):
            await work.ask(session.drafts(1))
        await peer.send(row.invalid(work), work.channel, f"violates {row.clause}")
        await peer.refused(work.channel, row.clause, *row.codes)
        # The channel is closed now: what comes on it crossed the ERROR.
        await peer.send(work.request(), work.channel, "on a channel that the verifier has closed", wild=True)
        await peer.silent(work.channel, "CH-4", 0.1)

    await with_bystander(t, act)


INVALID = ErrorCode.MESSAGE_INVALID


def _siblings(work: Assignment) -> Verify:
    if Feature.TREES not in work.peer.features:
        raise Unsupported("the verifier does not support TREES, and a chain has no siblings")
    return work.request((4, 5, 4), (0, 0, 0))


def _too_many(work: Assignment) -> Verify:
    if work.answer.max_nodes == MAX_NODES:
        raise Info(f"cannot test an oversized VERIFY: the verifier's max_nodes is {MAX_NODES}, the protocol's maximum")
    return work.request(tuple(4 + i for i in range(work.answer.max_nodes + 1)))


refusals(_refuse_verify, "verifier/verify-", also="E-3 CH-4", bracket=True, repeat=[Recovery.REASSIGNMENT], rows=[
    Refusal("round-skipped", "A round that is skipped is refused", "V-2",
            lambda w: replace(w.request(), round=w.round + 2), INVALID),
    Refusal("round-zero", "Round 0 is refused", "V-2", lambda w: replace(w.request(), round=0), INVALID, rounds=0),
    Refusal("round-again", "A round that was answered already is refused", "V-2",
            lambda w: replace(w.request(), round=w.round), INVALID),
    Refusal("other-digest", "A base with another digest is refused", "V-4 S-PFX-3",
            lambda w: replace(w.request(), base=bytes(16)), UNKNOWN),
    Refusal("other-position", "The right digest at another position is refused, not corrected", "V-4 S-PFX-3",
            lambda w: replace(w.request(), position=w.session.position - 1), UNKNOWN),
    Refusal("stale-prefix", "A base that was the verifier's prefix one round ago is refused", "V-4 S-PFX-3",
            lambda w: replace(
                w.request(), position=w.session.position - 1, base=w.session.digest_of(w.session.tokens[:-1])[:16]
            ),
            UNKNOWN),
    Refusal("prefix-ahead", "A base that is not verified yet is refused", "V-4",
            lambda w: replace(
                w.request(),
                position=w.session.position + 1,
                base=w.session.digest_of(w.session.tokens + w.session.drafts(1))[:16],
            ),
            UNKNOWN),
    Refusal("token-outside", "A draft token outside the vocabulary is refused", "V-5",
            lambda w: w.request((4, w.session.contract.vocabulary_size)), PROPOSAL),
    Refusal("sibling-twice", "The same token twice below one node is refused", "V-5 S-SAMP-12", _siblings, PROPOSAL),
    Refusal("too-many-nodes", "More nodes than max_nodes are refused", "V-5", _too_many, PROPOSAL),
])  # fmt: skip


async def _refuse_parents(
    t: LiveHarness, row: Refusal, after: Recovery | None = None, *, tokens: tuple[int, ...]
) -> None:
    session = await _session(t, after)

    async def act(peer: Peer) -> None:
        work = await assign(peer, session)
        item = cbor.decode(encode_payload(work.request(tokens)))
        await peer.frame(
            int(MessageType.VERIFY), work.channel, cbor.encode({**item, 6: row.invalid}), f"violates {row.clause}"
        )
        await peer.refused(work.channel, row.clause, INVALID)

    await with_bystander(t, act)


refusals(_refuse_parents, "verifier/verify-", also="E-2 E-3", bracket=True, repeat=[Recovery.REASSIGNMENT], rows=[
    Refusal("parent-wild", "A parent that does not exist is refused", "R-8", bytes((0, 1, 200)), tokens=(4, 5, 6)),
    Refusal("parent-itself", "A node that is its own parent is refused", "R-8", bytes((0, 2, 1)), tokens=(4, 5, 6)),
    Refusal("parent-cycle", "A cycle of parents is refused", "R-8", bytes((0, 3, 2)), tokens=(4, 5, 6)),
    Refusal("parents-short", "Fewer parents than tokens are refused", "R-8", bytes((0, 1)), tokens=(4, 5, 6)),
    Refusal("parents-long", "More parents than tokens are refused", "R-8", bytes((0, 1, 2, 3)), tokens=(4, 5, 6)),
])  # fmt: skip


@live_case("verifier/verify-trees-unagreed", "`parents` without the feature TREES is refused", "C-10", "V-5", "E-3",
           bracket=True)  # fmt: skip
async def trees_unagreed(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=(3, 5))
    kept = await assign(peer, await t.session(max_tokens=20))
    work = await assign(peer, await t.session())
    await work.ask(work.session.drafts(2))
    work.need_nodes(2)  # Otherwise V-5 applies too, and the verifier may cite either (clause E-9).
    await peer.send(work.request((4, 5), (0, 0)), work.channel, "parents without TREES")
    await peer.refused(work.channel, "C-10", INVALID)
    await kept.ask(kept.session.drafts(2))


@live_case("verifier/verify-beyond-context", "A path beyond max_context is refused", "V-5", bracket=True)
async def beyond_context(t: LiveHarness) -> None:
    limit, model = await t.max_context(), await t.model()
    require_short(limit)
    peer = await t.connect(Role.LEADER)
    session = await t.session(prompt=tuple(t.rng.randrange(4, model.v) for _ in range(limit - 2)), max_tokens=50)
    work = await assign(peer, session)
    await peer.send(work.request((4, 5, 6)), work.channel)
    await peer.refused(work.channel, "V-5", PROPOSAL)


@live_case("verifier/verify-while-waiting", "A second VERIFY before the VERDICT is refused", "V-3", "E-3", bracket=True)
async def while_waiting(t: LiveHarness) -> None:
    """Where the testee is so quick that the verdict is out before, the second one has a round or a base too old."""
    seen = set()
    for _ in range(5):
        peer = await t.connect(Role.LEADER)
        kept = await assign(peer, await t.session(max_tokens=20))
        work = await assign(peer, await t.session())
        twice = encode_message(work.channel, work.request(work.fit(work.session.drafts(2)))) * 2
        await peer.raw(twice, "the same VERIFY twice, in one write")
        while True:
            arrival = await peer.anything(work.channel, "V-3", "ERROR")
            if isinstance(arrival.message, Error):
                break
            if not isinstance(arrival.message, Verdict) or arrival.message.round != 1:
                raise Failed("V-3", "a VERIFY sent while another is pending is not refused", "ERROR", arrival.message)
        if arrival.message.code not in (ErrorCode.OVERLOADED, INVALID, UNKNOWN):
            raise Failed("V-3", "the second VERIFY is refused with the wrong code", "OVERLOADED", arrival.message)
        seen.add(arrival.message.code)
        await kept.ask()
    if ErrorCode.OVERLOADED not in seen:
        t.trial.note("each VERDICT was out before the second VERIFY was judged: OVERLOADED was not seen")


@live_case("verifier/verify-after-finish", "VERIFY after a VERDICT with `finish` is refused", "V-3", "V-1", "E-3",
           bracket=True)  # fmt: skip
async def after_finish(t: LiveHarness) -> None:
    async def act(peer: Peer) -> None:
        work = await assign(peer, await t.session(max_tokens=2))
        while (await work.ask(work.session.drafts(2))).finish is None:
            continue
        await peer.send(work.request(), work.channel, "the stream has ended")
        await peer.refused(work.channel, "V-3", ErrorCode.MESSAGE_UNEXPECTED)

    await with_bystander(t, act)


@live_case("verifier/verify-replayed", "A VERIFY that is replayed after its VERDICT is refused", "V-2", "V-4", "E-3",
           bracket=True)  # fmt: skip
async def replayed(t: LiveHarness) -> None:
    async def act(peer: Peer) -> None:
        work = await assign(peer, await t.session())
        request = work.request(work.fit(work.session.drafts(2)))
        await peer.send(request, work.channel, grease=False)
        await work.judge(request.tokens)
        await work.ask()
        await peer.send(request, work.channel, "replayed", grease=False)
        await peer.refused(work.channel, "V-2", INVALID, UNKNOWN)

    await with_bystander(t, act)


MANY = 600
"""Sessions that are tried before a testee counts as one that is never full."""
LOST, MOST_ON_ONE = 10, 32
QUIET = 0.1
"""Seconds for a testee to see that a connection has ended."""


@live_case("verifier/overloaded", "A full verifier refuses with OVERLOADED; its existing sessions continue", "V-9",
           "C-17", "E-3", timeout=120.0, serial=ALONE)  # fmt: skip
async def overloaded(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    first = await assign(peer, await t.session(max_tokens=20))
    for count in range(1, MANY):
        session = await t.session(max_tokens=20)
        channel = await peer.open(assign_of(session))
        arrival = await peer.anything(channel, "V-9", "ASSIGNED or OVERLOADED")
        if isinstance(arrival.message, Error):
            said = "a verifier at its session limit refuses ASSIGN with the wrong ERROR code"
            t.trial.expect_code("V-9", said, ErrorCode.OVERLOADED, arrival.message)
            await first.ask(first.session.drafts(2))
            await first.release()
            await peer.alive("H-2")
            await assign(peer, await t.session())
            t.trial.note(f"full with {count} sessions")
            return
    t.trial.note(f"{MANY} sessions were accepted")


@live_case("verifier/lost-links-make-room", "The sessions of a lost connection free their capacity", "CH-8", "V-9",
           timeout=120.0, serial=ALONE)  # fmt: skip
async def lost_links_make_room(t: LiveHarness) -> None:
    for _ in range(LOST):
        peer = await t.connect(Role.LEADER)
        for count in range(MOST_ON_ONE):
            session = await t.session(max_tokens=20)
            channel = await peer.open(assign_of(session))
            arrival = await peer.anything(channel, "V-9", "ASSIGNED")
            if isinstance(arrival.message, Error) and count < 1:
                said = "the verifier refuses a new session, though all earlier ones were on closed connections"
                raise Failed("CH-8", said, "ASSIGNED", arrival.message)
            if isinstance(arrival.message, Error):
                break
        await peer.alive("H-2")
        await peer.hang_up()
        await trio.sleep(t.trial.seconds(QUIET))
