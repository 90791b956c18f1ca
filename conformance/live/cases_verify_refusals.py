"""Sections 14 and 9.2: each VERIFY that a verifier has to refuse ends one session and nothing else."""

from __future__ import annotations

from dataclasses import replace

import trio

from conformance.case import ALONE
from conformance.live._recovery import Recovery
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import live_case
from conformance.live.cases_verifier import require_short
from conformance.live.cases_verifier_refusals import assign_of, with_bystander
from conformance.live.peer import Peer
from conformance.live.sessions import Session
from conformance.live.testee import LiveTestee
from conformance.live.verifying import Assignment, assign
from conformance.verdict import Failed, Info, Unsupported
from dsdproto.registry import MAX_NODES, ErrorCode, Feature, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload
from dsdproto.wire.messages import Error, Verdict, Verify


async def _session(t: LiveTestee, after: Recovery | None) -> Session:
    """Return a new session, or one that the verifier has served on a link that is now lost."""
    session = await t.session(max_tokens=30)
    if after:
        work = await assign(await t.connect(Role.LEADER), session)
        await work.ask(session.drafts(1))
        await work.peer.hang_up()
    return session


async def _refuse_verify(t: LiveTestee, row: Refusal, after: Recovery | None = None, *, rounds: int = 1) -> None:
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


INVALID, UNKNOWN, PROPOSAL = ErrorCode.MESSAGE_INVALID, ErrorCode.PREFIX_UNKNOWN, ErrorCode.PROPOSAL_INVALID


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
    t: LiveTestee, row: Refusal, after: Recovery | None = None, *, tokens: tuple[int, ...]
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
async def trees_unagreed(t: LiveTestee) -> None:
    peer = await t.connect(Role.LEADER, features=(3, 5))
    kept = await assign(peer, await t.session(max_tokens=20))
    work = await assign(peer, await t.session())
    await work.ask(work.session.drafts(2))
    work.need_nodes(2)  # Otherwise V-5 applies too, and the verifier may cite either (clause E-9).
    await peer.send(work.request((4, 5), (0, 0)), work.channel, "parents without TREES")
    await peer.refused(work.channel, "C-10", INVALID)
    await kept.ask(kept.session.drafts(2))


@live_case("verifier/verify-beyond-context", "A path beyond max_context is refused", "V-5", bracket=True)
async def beyond_context(t: LiveTestee) -> None:
    limit, model = await t.max_context(), await t.model()
    require_short(limit)
    peer = await t.connect(Role.LEADER)
    session = await t.session(prompt=tuple(t.rng.randrange(4, model.v) for _ in range(limit - 2)), max_tokens=50)
    work = await assign(peer, session)
    await peer.send(work.request((4, 5, 6)), work.channel)
    await peer.refused(work.channel, "V-5", PROPOSAL)


@live_case("verifier/verify-no-cbor", "Invalid CBOR ends the connection, even on a session channel", "E-2", "B-4",
           bracket=True)  # fmt: skip
async def verify_no_cbor(t: LiveTestee) -> None:
    for payload in ("bf0101ff", "a1017800", "a1"):
        peer = await t.connect(Role.LEADER)
        work = await assign(peer, await t.session())
        await peer.frame(MessageType.VERIFY, work.channel, bytes.fromhex(payload), "invalid CBOR")
        await peer.refused(0, "E-2", ErrorCode.CBOR_NOT_DETERMINISTIC, ErrorCode.CBOR_MALFORMED)


@live_case("verifier/verify-while-waiting", "A second VERIFY before the VERDICT is refused", "V-3", "E-3", bracket=True)
async def while_waiting(t: LiveTestee) -> None:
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
async def after_finish(t: LiveTestee) -> None:
    async def act(peer: Peer) -> None:
        work = await assign(peer, await t.session(max_tokens=2))
        while (await work.ask(work.session.drafts(2))).finish is None:
            continue
        await peer.send(work.request(), work.channel, "the stream has ended")
        await peer.refused(work.channel, "V-3", ErrorCode.MESSAGE_UNEXPECTED)

    await with_bystander(t, act)


@live_case("verifier/verify-replayed", "A VERIFY that is replayed after its VERDICT is refused", "V-2", "V-4", "E-3",
           bracket=True)  # fmt: skip
async def replayed(t: LiveTestee) -> None:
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
async def overloaded(t: LiveTestee) -> None:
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
async def lost_links_make_room(t: LiveTestee) -> None:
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
