"""Conformance cases for a verifier at the limits of each value range and at the end of a stream (SPEC.md, section 14).

The suite acts as the leader. It assigns a session, sends drafts in VERIFY, and compares each VERDICT with its own
computation of the test model. A draft tree is given as (tokens, parents), where parent 0 is the verified prefix.
"""

from __future__ import annotations

from dataclasses import replace

from conformance.case import ALONE as EXCLUSIVE
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import flip_last_bit, live_case
from conformance.live.cases_verifier import decode, require_short
from conformance.live.cases_verifier_refusals import assign_of, with_bystander
from conformance.live.peer import Peer
from conformance.live.sessions import Session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.live.verifying import Assignment, assign
from conformance.verdict import Skipped
from dsdproto.registry import ErrorCode, Feature
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Assigned, Verdict

UNEXPECTED, UNKNOWN, PROPOSAL = ErrorCode.MESSAGE_UNEXPECTED, ErrorCode.PREFIX_UNKNOWN, ErrorCode.PROPOSAL_INVALID
ROUNDS = 260
"""More rounds than fit in one byte."""
CONCURRENT_SESSIONS = 40
"""Number of sessions that send VERIFY at once: more than usually share a forward pass."""


def with_stop_tokens(session: Session, after: int) -> Session:
    """Return the session with stop tokens: the target's token after ``after`` tokens, and two that it never chooses."""
    stop = session.ahead(after + 1)[-1]
    highest = session.model.v - 1  # `v` is the vocabulary size.
    return replace(session, contract=replace(session.contract, stop_tokens=tuple(sorted({1, stop, highest}))))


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


@live_case("verifier/runner-up", "A draft of the target's second choice is not accepted", "S-SAMP-12", "S-SAMP-9",
           "V-10")  # fmt: skip
async def runner_up(t: LiveHarness) -> None:
    """Draft the candidates that the target does not pick: all as siblings, or without TREES only the likeliest."""
    peer = await t.connect()
    for temperature in (0, 1 << 20):
        work = await assign(peer, await t.session(max_tokens=40, temperature=temperature))
        session = work.session
        for _ in range(16):
            logits, chosen = session.model.row(session.tokens), session.say(session.tokens)
            others = tuple(sorted(logits.keys() - {chosen}, key=logits.__getitem__, reverse=True))
            await (work.ask(others, (0,) * len(others)) if Feature.TREES in peer.features else work.ask(others[:1]))
        await work.release()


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
           "V-11", serial=EXCLUSIVE)  # fmt: skip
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
