"""Voter durability cases (section 16.10): state that must survive a kill, a corrupt last record, a full voter.

Each case starts a real voter in a replication group with two mock leaders. As in Paxos, a leader has the voter promise
an election term (ENLIST), and then appends blocks of tokens to its log (PREPARE).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from conformance.chaos._single_voter import start_single_voter
from conformance.chaos.registering import chaos_case
from conformance.chaos.town import Node
from conformance.chaos.town import Town as ChaosCluster
from conformance.live._kit.client import resume_at
from conformance.live._kit.leader.voting import Group, LeaderChannel
from conformance.verdict import Failed, Skipped
from dsdproto.registry import DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.messages import Enlisted, Error

LENGTH = int(Finish.LENGTH)
MISMATCH, UNKNOWN = ErrorCode.LEDGER_MISMATCH, ErrorCode.SESSION_UNKNOWN
MAX_SESSIONS, BATCH_SIZE = 1056, 32
"""Sessions to try before concluding that a voter has no limit, and the batch size for opening them."""


def _with_new_session(t: ChaosCluster, group: Group) -> Group:
    """Return the same nodes with a new session that has the same request parameters."""
    return replace(group, session=t.twin(group.session))


async def _resign(leader: LeaderChannel) -> None:
    await leader.dismiss(int(DismissReason.RESIGNED))


async def _restart(voter: Node) -> None:
    await voter.crash()
    await voter.start()


@chaos_case(
    "ledgers-survive", "A voter killed twice keeps contracts, labels, truncations, stream ends and the commit position",
    "Q-60", "Q-61", "Q-10", "Q-20", "Q-12", "Q-63", role=Role.VOTER,
)  # fmt: skip
async def ledgers_survive(t: ChaosCluster) -> None:
    """Write four sessions, kill the voter twice, and check what it restores.

    - ``truncated``: term 0 commits tokens 5, 6 and appends 7, 8, 9. Term 3 replaces 8, 9 by a final 4, at log index 7.
    - ``empty``: only term 3 is promised. An older term, other request parameters or another group must be refused.
    - ``ended``: the session is over, and must be refused as unknown.
    - ``last``: one uncommitted block is written just before each kill, and both must survive.
    """
    voter, truncated = await start_single_voter(t)  # This session's log is truncated in a later term.
    empty, ended, last = (_with_new_session(t, truncated) for _ in range(3))  # `last` is written before each kill.
    prompt, peer = truncated.session.prompt, await truncated.link(0)
    profile = t.rng.randbytes(32)
    await (await ended.lead(peer=peer)).dismiss(int(DismissReason.SESSION_ENDED))
    leader = await truncated.lead(peer=peer)
    await leader.prepare(prompt, (5, 6))
    await leader.commit()
    await leader.prepare((*prompt, 5, 6), (7, 8, 9))
    await _resign(leader)
    leader = await truncated.lead(3, peer=peer, profile=profile, profile_text="")
    leader.height = 6
    await leader.prepare((*prompt, 5, 6, 7), (4,), LENGTH)
    await empty.lead(3, peer=peer)
    await (await last.lead(peer=peer)).prepare(prompt, (5,))
    await _restart(voter)
    await (await last.lead()).prepare((*prompt, 5), (6,))
    await _restart(voter)

    client = await truncated.t.connect(Role.CLIENT, identity=t.pool.authority.identity("client"), name="client")
    opened = await (await resume_at(client, truncated, prompt)).started(3)
    t.trial.expect("Q-60", "a restarted voter's OPENED lacks the latest ENLIST's `profile`", profile, opened.profile)
    await client.refused((await resume_at(client, ended, prompt)).channel, "Q-63", UNKNOWN)
    peer = await truncated.link(0)
    for message, clause, code in (
        (ended.enlist_of(3), "Q-63", UNKNOWN),
        (empty.enlist_of(3, contract=replace(empty.session.contract, max_tokens=7)), "Q-10", MISMATCH),
        (empty.enlist_of(3, group=empty.ids[:64] + bytes(32)), "Q-10", MISMATCH),
        (empty.enlist_of(0), "Q-10", ErrorCode.VIEW_STALE),
    ):
        await peer.refused(await peer.open(message), clause, code)
    answer = (await truncated.lead(6, peer=peer)).answer
    # Expected: the last block's term and index, the log, its committed length, and where the reported tokens start.
    truncated.check_report(answer, 3, 7, (*prompt, 5, 6, 7, 4), len(prompt) + 2, len(prompt))
    t.trial.expect("Q-60", "a restarted voter has lost the stream's finish reason", LENGTH, answer.finish)
    last.check_report((await last.lead(peer=peer)).answer, 0, 2, (*prompt, 5, 6), len(prompt), len(prompt))


def _sizes(store: Path) -> dict[Path, int]:
    return {path: path.stat().st_size for path in store.rglob("*") if path.is_file()}


def _corrupt_record_case(name: str, title: str, corrupt: Callable[[bytes], bytes], since: str = "") -> None:
    """Register a store damage case. ``corrupt`` rewrites the bytes that the last block appended to a file."""

    async def check(t: ChaosCluster) -> None:
        voter, group = await start_single_voter(t)
        store, prompt = Path(voter.config["store"]), group.session.prompt
        leader = await group.lead()  # Send ENLIST as the leader of election term 0.
        await leader.prepare(prompt, (5, 6))
        before = _sizes(store)
        await leader.prepare((*prompt, 5, 6), (7,) * 40)
        await voter.crash()
        grown = [(size - before.get(path, 0), path) for path, size in _sizes(store).items()]
        growth, path = max(grown, default=(0, store))
        if growth <= 0:
            raise Skipped("cannot simulate a torn write: storing the last block did not grow any file of the store")
        data = path.read_bytes()
        path.write_bytes(data[:-growth] + corrupt(data[-growth:]))
        try:
            await voter.start()
        except Failed as refusal:
            t.trial.note(f"the voter refuses to start with this store: {refusal.finding.got}")
            return
        peer = await group.link(0)
        answer = (await peer.anything(await peer.open(group.enlist_of(0)), "Q-10", "ENLISTED or ERROR")).message
        if isinstance(answer, Enlisted) and answer.digest != group.session.digest_of(leader.blocks[2]):
            reason = "the voter rejoined without the last block that it voted for"
            raise Failed("Q-61", reason, "height 2, or a refusal", answer)

    chaos_case(f"last-record-{name}", title, "Q-61", role=Role.VOTER, since=since)(check)


def _flip_bit(record: bytes) -> bytes:
    middle = len(record) // 2
    return record[:middle] + bytes([record[middle] ^ 1]) + record[middle + 1 :]


_corrupt_record_case("damaged", "A voter whose last acknowledged record is corrupt does not vote without it", _flip_bit)
_corrupt_record_case(
    "missing", "A voter whose last acknowledged record is missing does not vote without it", lambda _: b""
)
_corrupt_record_case(
    "torn", "A voter whose last acknowledged record is torn does not vote without it", lambda data: data[:5], "draft-6"
)


@chaos_case(
    "voter-full", "A full voter refuses new sessions with OVERLOADED and keeps its active ones", "Q-63",
    role=Role.VOTER,
)  # fmt: skip
async def voter_full(t: ChaosCluster) -> None:
    """Open sessions until the voter refuses one. It must keep an active session, and one that awaits a new leader."""
    _, active = await start_single_voter(t)
    waiting, prompt, peer = _with_new_session(t, active), active.session.prompt, await active.link(0)
    leader, resigning = await active.lead(peer=peer), await waiting.lead(peer=peer)
    await resigning.prepare(prompt, (5,))
    await _resign(resigning)
    refusals: list[Error] = []
    for _ in range(MAX_SESSIONS // BATCH_SIZE):
        groups = [_with_new_session(t, active) for _ in range(BATCH_SIZE)]
        for group, channel in [(group, await peer.open(group.enlist_of(0))) for group in groups]:
            answer = (await peer.anything(channel, "Q-63", "ENLISTED or OVERLOADED")).message
            if isinstance(answer, Error):
                refusals.append(answer)
            else:
                await _resign(LeaderChannel(group, peer, channel, 0, answer))
        if refusals:
            reason = "a voter at its session limit refuses with the wrong ERROR code"
            t.trial.expect_code("Q-63", reason, ErrorCode.OVERLOADED, refusals[0])
            break
    await leader.prepare(prompt, (5,))
    waiting.check_report((await waiting.lead(3, peer=peer)).answer, 0, 1, (*prompt, 5), len(prompt), len(prompt))
