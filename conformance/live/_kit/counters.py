"""The counters that are tested for overflow both at a live node and at one that the suite starts and kills."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from conformance.live._kit.client import resume_at, run_stream, solo_session
from conformance.live._kit.dimensions import filler, require_payload
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import LAYERS_FEATURES, chain, reserve_stage
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.leader.voting import Group, LeaderChannel, make_group
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import disconnect
from conformance.live._kit.sessions import Session
from conformance.live._kit.verifier import mock_verifier
from conformance.verdict import Skipped
from dsdproto.registry import ErrorCode, Finish, Role
from dsdproto.wire import messages as m

GROUP_SIZE = 3
MAX_BLOCK_TOKENS = 20_000
"""Fits in the smallest `max_payload`."""
LEDGER_COUNTERS = {"view": (8, 16, 32), "height": (8, 16, 32), "position": (8, 16)}  # Widths to test, in bits.
PROMPT = (5,)
MARGIN = 16
"""Positions that a case needs beyond its boundary."""
PREFIXES: dict[str, tuple[str, Callable[[int], tuple[int, int]]]] = {
    "position": ("Positions and stream lengths", lambda boundary: (1, boundary - 2)),
    "prompt": ("A prompt's length", lambda boundary: (boundary + 1, 0)),
    "committed": ("The length of `committed`", lambda boundary: (1, boundary + 1)),
}
"""By case name: (title, function from the boundary to the prompt length and the number of committed tokens)."""
WORKER_CLAUSES = {Role.VERIFIER: "V-4 V-10 S-9", Role.DRAFTER: "D-7 D-10"}


class ShortSessions:
    """Runs short sessions on one link, one after another."""

    def __init__(self, t: LiveHarness) -> None:
        self._t = t

    async def connect(self, **hello: Any) -> Peer:
        t = self._t
        if t.role is Role.LEADER:
            await mock_verifier(t, t.own_model())
        if t.role is Role.STAGE:
            return await t.connect(features=LAYERS_FEATURES, **hello)
        if t.role is Role.VOTER:
            self._group = await make_group(t, max_tokens=1)
            leader = await self._group.lead()  # Enlist the voter as the leader of view 0.
            await leader.prepare(self._group.session.prompt, (5,), int(Finish.LENGTH))
            await leader.commit()
            return await t.connect(Role.CLIENT, **hello)
        return await t.connect(**hello)

    async def run(self, peer: Peer) -> None:
        t = self._t
        match t.role:
            case Role.VERIFIER:
                assignment = await assign(peer, await t.session())
                await assignment.ask()  # Run one VERIFY round and check its verdict.
                await assignment.release()
            case Role.DRAFTER:
                attachment = await attach(peer, await t.session(), await t.model(), credit=0)
                await attachment.detach()
            case Role.LEADER:
                await run_stream(t, solo_session(t, max_tokens=1), peer=peer)
            case Role.VOTER:
                prompt = self._group.session.prompt
                reader = await resume_at(peer, self._group, prompt)
                await reader.started()
                await reader.read_to((*prompt, 5))
                await reader.ends(int(Finish.LENGTH))
            case Role.STAGE:
                head = await reserve_stage(t, peer)
                await head.compute(chain([5]))
                await peer.send(m.Vacate(), head.channel)


@dataclass(frozen=True)
class Start:
    """The view of a mock leader, and the height and end position of the log that it writes."""

    view: int = GROUP_SIZE
    height: int = 8
    position: int = 9

    @classmethod
    def below(cls, boundary: int, field: str) -> Start:
        """Return a start with ``field`` just below the boundary. The view belongs to the group's first member."""
        value = boundary - 1
        if field == "view":
            value -= value % GROUP_SIZE
        return cls(**{field: value})


async def write_log(group: Group, start: Start) -> tuple[LeaderChannel, tuple[int, ...]]:
    """Enlist the voter and commit a log, as if the other members had run the earlier views and blocks."""
    leader = await group.lead(start.view)
    log = group.session.prompt
    tokens = filler(start.position - len(log))
    offsets = range(0, len(tokens), MAX_BLOCK_TOKENS)
    leader.height = start.height - len(offsets)
    for offset in offsets:
        block = tokens[offset : offset + MAX_BLOCK_TOKENS]
        await leader.prepare(log, block)
        log += block
    await leader.commit()
    return leader, log


async def cross_boundary(group: Group, start: Start) -> tuple[LeaderChannel, tuple[int, ...]]:
    """Take every counter beyond its start: a later view commits two more blocks."""
    first, log = await write_log(group, start)
    await disconnect(first.peer)
    second = await group.lead(start.view + GROUP_SIZE, len(log))
    group.check_report(second.answer, start.view, start.height, log, len(log), len(log))
    for token in (6, 7):
        await second.prepare(log, (token,))
        await second.commit()
        log += (token,)
    return second, log


async def expect_stale(group: Group, view: int) -> None:
    peer = await group.link(view)
    await peer.refused(await peer.open(group.enlist_of(view)), "Q-13", ErrorCode.VIEW_STALE)
    await disconnect(peer)


async def require_context(t: LiveHarness, positions: int) -> None:
    if await t.max_context() < positions + MARGIN:
        raise Skipped(f"the case needs a max_context of {positions + MARGIN} (S-7, D-2)")


async def advance_worker(t: LiveHarness, session: Session) -> None:
    """Advance a session by four tokens on the verifier or drafter under test, and check its responses."""
    peer = await t.connect()
    require_payload(peer, session.position)
    if t.role is Role.VERIFIER:
        assignment = await assign(peer, session)
        end = session.position + 4
        while session.position < end:
            await assignment.ask(session.drafts(1))  # Run one VERIFY round and check its verdict.
        return
    attachment = await attach(peer, session, await t.model(), credit=2, window=2)
    for _ in range(2):
        await attachment.works()  # The drafter must propose, or at least accept an ADVANCE.
        # Advance by a token that the target would not choose.
        await attachment.advance(session.other(session.tokens))
    await attachment.follows()  # A valid ADVANCE must be accepted, and a misplaced one refused.


async def worker_prefix(t: LiveHarness, *, boundary: int, kind: str) -> None:
    await require_context(t, boundary)
    prompt, committed = PREFIXES[kind][1](boundary)
    vocabulary_size = (await t.model()).v  # Token ids must be within the vocabulary.
    tokens = tuple(token % vocabulary_size for token in filler(prompt + committed))
    remaining = 4 if t.role is Role.VERIFIER else 8
    session = await t.session(prompt=tokens[:prompt], max_tokens=committed + remaining)
    session.extend(tokens[prompt:])
    await advance_worker(t, session)
