"""What a drafter has to refuse: each refusal ends one session and nothing else."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from conformance.case import ALONE
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.drafting import Attachment, attach, attach_of, read_until_idle
from conformance.live._kit.peer import Peer
from conformance.live._kit.refusals import Refusal, in_contract, invalid_token, refusals
from conformance.live._kit.register import Recovery, live_case
from conformance.verdict import Failed, Skipped
from dsdproto.registry import ErrorCode, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload
from dsdproto.wire.messages import Advance, Detach, Error

INVALID = ErrorCode.ADVANCE_INVALID


async def with_bystander(t: LiveHarness, act: Callable[[Peer], Awaitable[None]]) -> None:
    """``act`` on a link where another session is at work, which must not notice (clause E-3)."""
    peer = await t.connect(Role.LEADER)
    bystander = await attach(peer, await t.session(max_tokens=80), await t.model(), credit=6)
    await bystander.works()
    await act(peer)
    try:
        await bystander.advance(bystander.session.other(bystander.session.tokens))
        await bystander.works()
    except Failed as failed:
        raise failed.restated("E-3", "the refusal affects an unrelated session") from failed


# ---------------------------------------------------------------- ATTACH


async def _refuse_attach(t: LiveHarness, row: Refusal) -> None:
    model = await t.model()
    changes = {key: value(model) if callable(value) else value for key, value in row.invalid.items()}
    session = await t.session(**changes)

    async def act(peer: Peer) -> None:
        channel = await peer.open(attach_of(session))
        await peer.refused(channel, row.clause, *row.codes)

    await with_bystander(t, act)


MISMATCH = ErrorCode.VOCABULARY_MISMATCH


refusals(_refuse_attach, "drafter/attach-", also="E-1 E-3", bracket=True, rows=[
    Refusal("vocabulary-digest", "Another vocabulary is refused", "S-3", {"vocabulary_digest": bytes(32)}, MISMATCH),
    Refusal("vocabulary-size", "A vocabulary of another size is refused", "S-3",
            {"vocabulary_size": lambda model: model.v + 4}, MISMATCH),
    Refusal("method", "A method that is reserved is refused", "S-4", {"method": 2}, ErrorCode.METHOD_UNSUPPORTED),
    Refusal("method-odd", "An unknown odd method is refused too", "S-4", {"method": 0xC001},
            ErrorCode.METHOD_UNSUPPORTED),
])  # fmt: skip


@live_case("drafter/attach-context-too-long", "A prefix that fills the context is refused", "D-2", "E-3", bracket=True)
async def attach_context_too_long(t: LiveHarness) -> None:
    limit, model = await t.max_context(), await t.model()
    if limit > 1 << 17:
        raise Skipped(f"max_context is {limit}; the suite fills contexts of at most {1 << 17} tokens")
    session = await t.session(prompt=tuple(t.rng.randrange(4, model.v) for _ in range(limit)))

    async def act(peer: Peer) -> None:
        channel = await peer.open(attach_of(session))
        await peer.refused(channel, "D-2", ErrorCode.CONTEXT_TOO_LONG)

    await with_bystander(t, act)


async def _refuse_attach_field(t: LiveHarness, row: Refusal) -> None:
    session = await t.session()

    async def act(peer: Peer) -> None:
        item = cbor.decode(encode_payload(attach_of(session)))
        row.invalid(item, session)
        channel = peer.channel()
        payload = cbor.encode(dict(sorted(item.items())))
        await peer.frame(int(MessageType.ATTACH), channel, payload, f"violates {row.clause}")
        await peer.refused(channel, row.clause, ErrorCode.MESSAGE_INVALID)

    await with_bystander(t, act)


refusals(_refuse_attach_field, "drafter/attach-", also="E-2 E-3", bracket=True, rows=[
    Refusal("contract-odd-key", "A contract with an unknown odd key is refused", "S-12",
            lambda i, s: in_contract(i, 13, 0)),
    Refusal("contract-even-key", "A contract with an unknown even key is refused", "S-12",
            lambda i, s: in_contract(i, 64, 0)),
    Refusal("prompt-outside", "An id of the prompt outside the vocabulary is refused", "R-7",
            lambda i, s: in_contract(i, 1, invalid_token(s))),
    Refusal("committed-outside", "A committed id outside the vocabulary is refused", "R-7",
            lambda i, s: i.update({3: invalid_token(s)})),
    Refusal("stop-descends", "Stop tokens in descending order are refused", "R-6",
            lambda i, s: in_contract(i, 4, bytes.fromhex("000006000005"))),
    Refusal("window-zero", "A window of 0 is out of bounds", "R-5", lambda i, s: i.update({5: 0})),
    Refusal("width-wide", "A width of 17 is out of bounds", "R-5", lambda i, s: i.update({6: 17})),
    Refusal("no-credit", "ATTACH without credit is refused", "R-4", lambda i, s: i.pop(4)),
])  # fmt: skip


# ---------------------------------------------------------------- ADVANCE


async def _refuse_advance(t: LiveHarness, row: Refusal, after: Recovery | None = None, *, step: bool = False) -> None:
    """:param step: behind an ADVANCE to a node of the drafter's, which it has to have proposed."""
    async def act(peer: Peer) -> None:
        session = await t.session(max_tokens=60, temperature=0)
        if after:
            lost = await attach(await t.connect(Role.LEADER), session, await t.model())
            await lost.follow_target(2)
            await lost.peer.alive("H-2")
            await lost.peer.hang_up()
        work = await attach(peer, session, await t.model(), credit=10, window=2)
        await (work.gather(1) if step else work.chance())
        await read_until_idle(work)
        if step:
            root = session.tokens
            await work.advance(work.nodes[0][len(root) :])
        await peer.send(row.invalid(work), work.channel, "violates D-7")
        await work.refused("D-7", INVALID)
        await peer.send(Advance(position=session.position, ref=0, tokens=()), work.channel, "crosses", wild=True)
        await peer.silent(work.channel, "CH-4", 0.1)

    await with_bystander(t, act)


def _one(work: Attachment) -> tuple[int, ...]:
    return work.session.ahead(1)


refusals(_refuse_advance, "drafter/advance-", also="E-3", bracket=True, repeat=[Recovery.REASSIGNMENT], rows=[
    Refusal("unknown-node", "A `ref` that is not a node of this channel is refused", "D-7",
            lambda w: Advance(position=w.session.position + 1, ref=len(w.nodes) + 100, tokens=())),
    Refusal("unknown-node-then-tokens", "An unknown `ref` is refused even if the position matches `tokens` alone",
            "D-7", lambda w: Advance(position=w.session.position + 1, ref=len(w.nodes) + 100, tokens=_one(w))),
    Refusal("node-behind", "A `ref` that does not descend from the announced prefix is refused", "D-7",
            lambda w: Advance(position=w.session.position, ref=1, tokens=()), step=True),
    Refusal("position-too-high", "A position beyond the path is refused", "D-7",
            lambda w: Advance(position=w.session.position + 2, ref=0, tokens=_one(w))),
    Refusal("position-too-low", "A position short of the path is refused", "D-7",
            lambda w: Advance(position=w.session.position, ref=0, tokens=_one(w))),
    Refusal("position-of-stream", "A position that does not count the prompt is refused", "D-7 S-PFX-2",
            lambda w: Advance(position=len(w.session.committed) + 1, ref=0, tokens=_one(w))),
    Refusal("token-outside", "A token outside the vocabulary is refused", "D-7",
            lambda w: Advance(position=w.session.position + 1, ref=0, tokens=(w.session.contract.vocabulary_size,))),
])  # fmt: skip


@live_case("drafter/advance-replayed", "An ADVANCE that is replayed is refused, not applied twice", "D-7", "E-3",
           bracket=True)  # fmt: skip
async def advance_replayed(t: LiveHarness) -> None:
    async def act(peer: Peer) -> None:
        session = await t.session(max_tokens=60)
        work = await attach(peer, session, await t.model())
        step = Advance(position=session.position + 2, ref=0, tokens=session.ahead(2))
        await peer.send(step, work.channel)
        await peer.send(step, work.channel, "replayed")
        await work.refused("D-7", INVALID)

    await with_bystander(t, act)


@live_case("drafter/advance-reordered", "ADVANCE messages in the wrong order are refused", "D-7", "D-18", "E-3",
           bracket=True)  # fmt: skip
async def advance_reordered(t: LiveHarness) -> None:
    async def act(peer: Peer) -> None:
        session = await t.session(max_tokens=60)
        work = await attach(peer, session, await t.model())
        tokens = session.ahead(5)
        late = Advance(position=session.position + 5, ref=0, tokens=tokens[2:])
        await peer.send(late, work.channel, "overtakes the one before it")
        await work.refused("D-7", INVALID)

    await with_bystander(t, act)


@live_case("drafter/advance-behind-a-refused-one", "A valid ADVANCE after a refused one has no effect", "CH-8", "CH-4",
           "D-7", "E-3", bracket=True)  # fmt: skip
async def advance_behind_a_refused_one(t: LiveHarness) -> None:
    async def act(peer: Peer) -> None:
        session = await t.session(max_tokens=60)
        work = await attach(peer, session, await t.model())
        await work.chance()
        await read_until_idle(work)
        step = session.other(
            session.tokens
        )  # nothing that was drafted hangs below it: there is something to do at once
        wrong = Advance(position=session.position + 2, ref=0, tokens=step)
        right = Advance(position=session.position + 1, ref=0, tokens=step)
        peer.judge.wild.add(work.channel)
        both = encode_message(work.channel, wrong) + encode_message(work.channel, right)
        await peer.raw(both, "an ADVANCE that violates D-7, then a valid one")
        await work.refused("D-7", INVALID)
        await peer.silent(work.channel, "CH-8", BEHIND)

    await with_bystander(t, act)


BEHIND = 0.4
"""Seconds in which a drafter that goes on would have drafted something."""
MANY = 600
"""Sessions that are tried before a testee counts as one that is never full."""
LOST, MOST_ON_ONE = 10, 32
QUIET = 0.1
"""Seconds for a testee to see that a connection has ended."""


@live_case("drafter/overloaded", "A full drafter refuses with OVERLOADED; the link stays up", "D-2", "D-13", "E-3",
           timeout=120.0, serial=ALONE)  # fmt: skip
async def overloaded(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    works = []
    for count in range(MANY):
        session = await t.session(max_tokens=20)
        channel = await peer.open(attach_of(session, credit=0))
        arrival = await peer.anything(channel, "D-2", "ATTACHED or OVERLOADED")
        if isinstance(arrival.message, Error):
            said = "a drafter at its session limit sends the wrong ERROR code"
            t.trial.expect_code("D-2", said, ErrorCode.OVERLOADED, arrival.message)
            await peer.send(Detach(reason=0), works[0])
            await peer.alive("H-2")
            await (await attach(peer, await t.session(max_tokens=40), await t.model())).works()
            t.trial.note(f"full with {count} sessions")
            return
        works.append(channel)
    t.trial.note(f"{MANY} sessions were accepted")


@live_case("drafter/lost-links-make-room", "The sessions of a lost connection free their capacity", "CH-8", "D-2",
           timeout=120.0, serial=ALONE)  # fmt: skip
async def lost_links_make_room(t: LiveHarness) -> None:
    for _ in range(LOST):
        peer = await t.connect(Role.LEADER)
        for count in range(MOST_ON_ONE):
            session = await t.session(max_tokens=20)
            channel = await peer.open(attach_of(session, credit=0))
            arrival = await peer.anything(channel, "D-2", "ATTACHED")
            if isinstance(arrival.message, Error) and count < 1:
                said = "the drafter refuses a new session, though all earlier ones were on closed connections"
                raise Failed("CH-8", said, "ATTACHED", arrival.message)
            if isinstance(arrival.message, Error):
                break
        await peer.alive("H-2")
        await peer.hang_up()
        await trio.sleep(t.trial.seconds(QUIET))
