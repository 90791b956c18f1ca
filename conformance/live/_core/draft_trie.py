"""Leader cases for section 13: the outcome of each drafted token, as reported by `stats` of END and `origins`.

The leader merges drafts into a trie rooted at the verified prefix (``session.root``). Each step releases one verdict.
"""

from __future__ import annotations

import trio

from conformance.live._kit.client import run_stream, solo_session
from conformance.live._kit.drafter import DraftSession, MockDrafter, mock_drafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import Session
from conformance.live._kit.stepping import WASTE_CAUSES, SteppedSession, start_stepped_session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.verdict import Failed, Skipped
from dsdproto.registry import DetachReason
from dsdproto.wire.messages import Detach, Verdict, Verify

FAR_POSITION = (1 << 32) - 9  # Near the u32 limit, far beyond any trie.
DETACH_LEAVING = Detach(reason=int(DetachReason.LEAVING))
DRAFTER_COUNT, MAX_NODES_EACH = 7, 64
"""Number of drafters that fill a trie, and maximum draft nodes from each."""


async def _expect_stats(session: SteppedSession, clause: str, *allowed: dict[str, int]) -> None:
    """Close the session and check that its counts equal one of ``allowed``. Skip if the leader hit a trie limit."""
    stats = await session.final_stats()
    got = {cause: count for cause, count in zip(("accepted", *WASTE_CAUSES), (stats.accepted, *stats.waste)) if count}
    wanted = [{cause: count for cause, count in each.items() if count} for each in allowed]
    if got in wanted:
        return
    if got.keys() & {"too_deep", "evicted"} and "too_deep" not in wanted[0]:
        raise Skipped(f"the leader's draft tree cannot hold the few draft tokens that this case needs: {got}")
    raise Failed(clause, "wrong token counts in `stats` of END", " or ".join(map(str, wanted)), str(got))


@live_case("leader/books-same-node", "The same token below the same node is one node, whoever proposes it", "TRIE-1",
           "TRIE-12", "TRIE-9", "TRIE-10", "D-9")  # fmt: skip
async def same_node(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter, other = await session.drafter(), await session.drafter()
    other.require_credit(5)
    await drafter.propose((4, 5), base=session.root)
    await drafter.propose((4,), base=session.root)
    await other.propose((4, 5, 6), base=session.root)
    await other.propose((7, 5), base=session.root)
    await _expect_stats(session, "TRIE-1", {"duplicate": 3, "unverified": 5})


@live_case("leader/books-ahead", "A proposal is grafted on its base node: the same path from the root is a duplicate",
           "TRIE-2", "D-10", "D-9")  # fmt: skip
async def base_ahead_of_root(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter, other = await session.drafter(), await session.drafter()
    drafter.require_credit(6)
    await drafter.propose((4, 5), base=session.root)
    await drafter.propose((9,), base=session.root)
    await drafter.propose((6,), base=(*session.root, 4, 5))
    await drafter.propose((7,), base=(*session.root, 4))
    await other.propose((4, 5, 6), base=session.root)
    await other.propose((4, 7), base=session.root)
    await _expect_stats(session, "TRIE-2", {"duplicate": 5, "unverified": 5})


@live_case("leader/books-unknown-base",
           "A proposal below an unknown base is not grafted on another node of that position", "TRIE-2", "TRIE-9",
           "D-9")  # fmt: skip
async def unknown_base(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    drafter.require_credit(4)
    await drafter.propose((4, 5), base=session.root)
    await drafter.propose((5, 7), base=(*session.root, 6))
    await _expect_stats(session, "TRIE-2", {"unverified": 4}, {"unverified": 2, "orphan": 2})


@live_case("leader/books-other-position", "A known digest with any wrong position makes the whole proposal WRONG",
           "TRIE-2", "TRIE-10", "D-9", since="draft-2")  # fmt: skip
async def other_position(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    drafter.require_credit(1)
    await drafter.propose((4,), base=session.root)
    for base in (session.root, (*session.root, 4)):
        for position in (0, len(base) - 1, len(base) + 1, FAR_POSITION):
            await drafter.propose_at_position(base, position, (5, 6))
    await _expect_stats(session, "TRIE-2", {"wrong": 16, "unverified": 1})


@live_case("leader/books-behind", "A late proposal is matched against the verified tokens, and the rest is grafted",
           "TRIE-3", "TRIE-10", "D-9")  # fmt: skip
async def base_behind_root(t: LiveHarness) -> None:
    """All bases but the last are at the same position, which a leader may have evicted."""
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    await session.step()
    base, (a, b, c) = session.root, session.verified.ahead(3)
    # `other` picks a token that the target would not choose.
    (x,), (y,) = session.verified.other(session.root[:-1]), session.verified.other((*base, a))
    await session.step(2)
    drafter.require_credit(2)
    await drafter.propose((a, b, c, 4), base=base)  # two are stale, two live
    await drafter.propose((a, y, c), base=base)  # one is stale, two are wrong
    await drafter.propose((*session.verified.other(base), b), base=base)
    await drafter.propose((a, b, 5), base=(*base[:-1], x))
    await drafter.propose((6,), base=(*base, a, y))
    await _expect_stats(session, "TRIE-3", {"stale": 3, "wrong": 8, "unverified": 2}, {"stale": 12, "wrong": 1})


@live_case("leader/books-root-moves",
           "When the root moves, nodes on the path are ACCEPTED or LATE, others WRONG; descendants stay", "TRIE-8",
           "TRIE-9", "TRIE-10")  # fmt: skip
async def root_moves(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    drafter.require_credit(6)
    start, right = len(session.root), session.verified.ahead(3)
    await drafter.propose(right, base=session.root)
    await drafter.propose((*session.verified.other(session.root), 4), base=session.root)
    await drafter.propose(session.verified.other((*session.root, right[0])), base=(*session.root, right[0]))
    await session.step(2)
    passed = min(len(session.root) - start, len(right))
    expected = {
        "accepted": session.accepted,
        "late": passed - session.accepted,
        "wrong": 3,
        "unverified": len(right) - passed,
    }
    await _expect_stats(session, "TRIE-8", expected)


@live_case("leader/books-next-draft", "Descendants of the new root stay in the trie", "TRIE-8", "TRIE-9")
async def next_draft(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    drafter.require_credit(5)
    await drafter.propose((*session.verified.ahead(1), 4, 5), base=session.root)
    await session.step()
    await drafter.propose((4, 5), base=session.root)
    await _expect_stats(session, "TRIE-8", {"late": 1, "duplicate": 2, "unverified": 2})


@live_case("leader/books-drafter-left", "The nodes of a drafter that left stay in the trie", "D-13", "TRIE-9")
async def drafter_left(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter, other = await session.drafter(), await session.drafter()
    drafter.require_credit(3)
    await drafter.propose((4, 5, 6), base=session.root)
    await drafter.leave(DETACH_LEAVING)
    await other.propose((4, 5), base=session.root)
    await _expect_stats(session, "D-13", {"duplicate": 2, "unverified": 3})


@live_case("leader/books-far-ahead", "A proposal whose unknown base is beyond any bound is TOO_DEEP at once", "TRIE-5",
           "TRIE-10", "D-9", since="draft-2")  # fmt: skip
async def far_ahead(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    drafter.require_credit(2)
    await drafter.propose_at_position((*session.root, 4), FAR_POSITION, (5, 6))
    await _expect_stats(session, "TRIE-5", {"too_deep": 2})


@live_case("leader/books-full-trie", "Likelier nodes from many drafters evict no node that is being verified", "TRIE-7",
           "TRIE-9")  # fmt: skip
async def full_trie(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    drafter.require_credit(4)
    await drafter.propose(session.verified.ahead(4), base=session.root, score=8)
    await session.step()
    # `v` is the vocabulary size.
    tokens = iter(token for token in range(4, session.verified.model.v) if token != session.verified.say(session.root))
    for _ in range(DRAFTER_COUNT):
        other = await session.drafter()
        for _, token in zip(range(min(other.credit_left, MAX_NODES_EACH)), tokens):
            await other.peer.send(other.proposal((token,), base=session.root, score=0), other.channel)
        await other.receive_pending()
    await session.step()
    stats = await session.final_stats()
    if stats.accepted != session.accepted:
        raise Failed("TRIE-7", "`accepted` in `stats` does not match the verdicts", session.accepted, stats.accepted)


@live_case("leader/origin-stays",
           "The origin is the first drafter to propose, regardless of attach order, score or leaving", "TRIE-12",
           "S-18", needs=("ORIGINS",))  # fmt: skip
async def origin_stays(t: LiveHarness) -> None:
    session = await start_stepped_session(t, origins=True)
    later, first = await session.drafter(), await session.drafter()
    first.require_credit(4)
    await first.propose(session.verified.ahead(4), base=session.root)
    await later.propose(session.verified.ahead(4), base=session.root, score=0)
    await first.leave(DETACH_LEAVING)
    await session.step(2)
    if not session.accepted:
        raise Skipped("the leader sent none of the drafts for verification")
    while session.stream.session.position < len(session.root):
        await session.stream.step()
    origins = [
        session.stream.known[number] for block in session.stream.blocks for number in block.origins or b"" if number
    ]
    wanted = [first.peer.identity.node_id] * session.accepted
    t.trial.expect("TRIE-12", "`origins` does not name the drafter that proposed first", wanted, origins)


# ---------------------------------------------------------------- further cases


@live_case("leader/origin", "If two drafters propose the same tokens, the first one is their origin", "TRIE-12", "S-18",
           needs=("ORIGINS",))  # fmt: skip
async def origin(t: LiveHarness) -> None:
    """The verifier answers when both have proposed."""
    first, both = trio.Event(), trio.Event()

    async def leads(hand: MockDrafter, seat: DraftSession) -> None:
        if not first.is_set():
            await seat.propose(seat.session.ahead(6))
            await hand.peer.alive("H-2")
            first.set()

    async def follows(hand: MockDrafter, seat: DraftSession) -> None:
        if not both.is_set():
            await first.wait()
            await seat.propose(seat.session.ahead(6))
            await hand.peer.alive("H-2")
            both.set()

    async def hold(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        with trio.move_on_after(t.trial.seconds(2.0)):
            await both.wait()
        return right

    model = t.own_model()
    await mock_verifier(t, model, twist=hold)
    leader = await mock_drafter(t, model.drafter(60_000, 1), leads)
    follower = await mock_drafter(t, model.drafter(60_000, 2), follows)
    stream = await run_stream(t, solo_session(t, max_tokens=12), origins=True)
    named = {stream.known[number] for block in stream.blocks for number in block.origins or b"" if number}
    if not (both.is_set() and named):
        raise t.trial.not_staged("this case needs a verified draft that two drafters both proposed, and none occurred")
    if follower.peer.identity.node_id in named:
        said = "the leader's `origins` attributes a token to a drafter that was not the first to propose it"
        raise Failed("TRIE-12", said, leader.peer.identity.node_id, follower.peer.identity.node_id)
