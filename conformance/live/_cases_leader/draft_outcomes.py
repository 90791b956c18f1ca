"""Leader cases for section 13: the outcome of each drafted token, as reported by `stats` of END and `origins`.

The leader merges drafts into a trie rooted at the verified prefix (``at.root``). ``at.step`` releases one verdict, and
``at.books`` ends the session and returns its `stats`. ``need`` skips the case if a mock drafter has too little credit.
"""

from __future__ import annotations

from conformance.live._stepping import CAUSES, SteppedSession, stepping
from conformance.live.cases_leader import leader_case
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed, Skipped
from dsdproto.registry import DetachReason
from dsdproto.wire.messages import Detach

FARTHEST = (1 << 32) - 9
LEAVES = Detach(reason=int(DetachReason.LEAVING))
DRAFTER_COUNT, MAX_NODES_EACH = 7, 64
"""Number of drafters that fill a trie, and maximum draft nodes from each."""


async def _ends_with(at: SteppedSession, clause: str, *right: dict[str, int]) -> None:
    """Close the session and check that its counts equal one of ``right``. Skip if the leader hit a trie size limit."""
    stats = await at.books()
    got = {cause: count for cause, count in zip(("accepted", *CAUSES), (stats.accepted, *stats.waste)) if count}
    wanted = [{cause: count for cause, count in each.items() if count} for each in right]
    if got in wanted:
        return
    if got.keys() & {"too_deep", "evicted"} and "too_deep" not in wanted[0]:
        raise Skipped(f"the leader's draft tree cannot hold the few draft tokens that this case needs: {got}")
    raise Failed(clause, "wrong token counts in `stats` of END", " or ".join(map(str, wanted)), str(got))


@leader_case(
    "books-same-node", "The same token below the same node is one node, whoever proposes it",
    "TRIE-1", "TRIE-12", "TRIE-9", "TRIE-10", "D-9",
)  # fmt: skip
async def same_node(t: LiveTestee) -> None:
    at = await stepping(t)
    one, other = await at.drafter(), await at.drafter()
    other.need(5)
    await one.propose(at.root, (4, 5))
    await one.propose(at.root, (4,))
    await other.propose(at.root, (4, 5, 6))
    await other.propose(at.root, (7, 5))
    await _ends_with(at, "TRIE-1", {"duplicate": 3, "unverified": 5})


@leader_case(
    "books-ahead", "A proposal is grafted on its base node: the same path from the root is a duplicate",
    "TRIE-2", "D-10", "D-9",
)  # fmt: skip
async def ahead(t: LiveTestee) -> None:
    at = await stepping(t)
    one, other = await at.drafter(), await at.drafter()
    one.need(6)
    await one.propose(at.root, (4, 5))
    await one.propose(at.root, (9,))
    await one.propose((*at.root, 4, 5), (6,))
    await one.propose((*at.root, 4), (7,))
    await other.propose(at.root, (4, 5, 6))
    await other.propose(at.root, (4, 7))
    await _ends_with(at, "TRIE-2", {"duplicate": 5, "unverified": 5})


@leader_case(
    "books-unknown-base", "A proposal below an unknown base is not grafted on another node of that position",
    "TRIE-2", "TRIE-9", "D-9",
)  # fmt: skip
async def unknown_base(t: LiveTestee) -> None:
    at = await stepping(t)
    one = await at.drafter()
    one.need(4)
    await one.propose(at.root, (4, 5))
    await one.propose((*at.root, 6), (5, 7))
    await _ends_with(at, "TRIE-2", {"unverified": 4}, {"unverified": 2, "orphan": 2})


@leader_case(
    "books-other-position", "A known digest with any wrong position makes the whole proposal WRONG",
    "TRIE-2", "TRIE-10", "D-9", since="draft-2",
)  # fmt: skip
async def other_position(t: LiveTestee) -> None:
    at = await stepping(t)
    one = await at.drafter()
    one.need(1)
    await one.propose(at.root, (4,))
    for base in (at.root, (*at.root, 4)):
        for position in (0, len(base) - 1, len(base) + 1, FARTHEST):
            await one.misname(base, position, (5, 6))
    await _ends_with(at, "TRIE-2", {"wrong": 16, "unverified": 1})


@leader_case(
    "books-behind", "A late proposal is matched against the verified tokens, and the rest is grafted",
    "TRIE-3", "TRIE-10", "D-9",
)  # fmt: skip
async def behind(t: LiveTestee) -> None:
    """All bases but the last are at the same position, which a leader may have evicted."""
    at = await stepping(t)
    one = await at.drafter()
    await at.step()
    base, (a, b, c) = at.root, at.verified.ahead(3)
    (x,), (y,) = at.verified.other(at.root[:-1]), at.verified.other((*base, a))
    await at.step(2)
    one.need(2)
    await one.propose(base, (a, b, c, 4))  # two are stale, two live
    await one.propose(base, (a, y, c))  # one is stale, two are wrong
    await one.propose(base, (*at.verified.other(base), b))
    await one.propose((*base[:-1], x), (a, b, 5))
    await one.propose((*base, a, y), (6,))
    await _ends_with(at, "TRIE-3", {"stale": 3, "wrong": 8, "unverified": 2}, {"stale": 12, "wrong": 1})


@leader_case(
    "books-root-moves", "When the root moves, nodes on the path are ACCEPTED or LATE, others WRONG; descendants stay",
    "TRIE-8", "TRIE-9", "TRIE-10",
)  # fmt: skip
async def root_moves(t: LiveTestee) -> None:
    at = await stepping(t)
    one = await at.drafter()
    one.need(6)
    start, right = len(at.root), at.verified.ahead(3)
    await one.propose(at.root, right)
    await one.propose(at.root, (*at.verified.other(at.root), 4))
    await one.propose((*at.root, right[0]), at.verified.other((*at.root, right[0])))
    await at.step(2)
    passed = min(len(at.root) - start, len(right))
    books = {"accepted": at.accepted, "late": passed - at.accepted, "wrong": 3, "unverified": len(right) - passed}
    await _ends_with(at, "TRIE-8", books)


@leader_case("books-next-draft", "Descendants of the new root stay in the trie", "TRIE-8", "TRIE-9")
async def next_draft(t: LiveTestee) -> None:
    at = await stepping(t)
    one = await at.drafter()
    one.need(5)
    await one.propose(at.root, (*at.verified.ahead(1), 4, 5))
    await at.step()
    await one.propose(at.root, (4, 5))
    await _ends_with(at, "TRIE-8", {"late": 1, "duplicate": 2, "unverified": 2})


@leader_case("books-drafter-left", "The nodes of a drafter that left stay in the trie", "D-13", "TRIE-9")
async def drafter_left(t: LiveTestee) -> None:
    at = await stepping(t)
    one, other = await at.drafter(), await at.drafter()
    one.need(3)
    await one.propose(at.root, (4, 5, 6))
    await one.leave(LEAVES)
    await other.propose(at.root, (4, 5))
    await _ends_with(at, "D-13", {"duplicate": 2, "unverified": 3})


@leader_case(
    "books-far-ahead", "A proposal whose unknown base is beyond any bound is TOO_DEEP at once",
    "TRIE-5", "TRIE-10", "D-9", since="draft-2",
)  # fmt: skip
async def far_ahead(t: LiveTestee) -> None:
    at = await stepping(t)
    one = await at.drafter()
    one.need(2)
    await one.misname((*at.root, 4), FARTHEST, (5, 6))
    await _ends_with(at, "TRIE-5", {"too_deep": 2})


@leader_case(
    "books-full-trie", "Likelier nodes from many drafters evict no node that is being verified", "TRIE-7", "TRIE-9"
)
async def full_trie(t: LiveTestee) -> None:
    at = await stepping(t)
    one = await at.drafter()
    one.need(4)
    await one.propose(at.root, at.verified.ahead(4), score=8)
    await at.step()
    tokens = iter(token for token in range(4, at.verified.model.v) if token != at.verified.say(at.root))
    for _ in range(DRAFTER_COUNT):
        other = await at.drafter()
        for _, token in zip(range(min(other.room, MAX_NODES_EACH)), tokens):
            await other.peer.send(other.proposal(at.root, (token,), score=0), other.seat.channel)
        await other.hear()
    await at.step()
    stats = await at.books()
    if stats.accepted != at.accepted:
        raise Failed("TRIE-7", "`accepted` in `stats` does not match the verdicts", at.accepted, stats.accepted)


@leader_case(
    "origin-stays", "The origin is the first drafter to propose, regardless of attach order, score or leaving",
    "TRIE-12", "S-18", needs=("ORIGINS",),
)  # fmt: skip
async def origin_stays(t: LiveTestee) -> None:
    at = await stepping(t, origins=True)
    later, first = await at.drafter(), await at.drafter()
    first.need(4)
    await first.propose(at.root, at.verified.ahead(4))
    await later.propose(at.root, at.verified.ahead(4), score=0)
    await first.leave(LEAVES)
    await at.step(2)
    if not at.accepted:
        raise Skipped("the leader sent none of the drafts for verification")
    while at.stream.session.position < len(at.root):
        await at.stream.step()
    origins = [at.stream.known[number] for block in at.stream.blocks for number in block.origins or b"" if number]
    wanted = [first.peer.identity.node_id] * at.accepted
    t.trial.expect("TRIE-12", "`origins` does not name the drafter that proposed first", wanted, origins)
