"""Voter restart cases with mock leaders: promises and the ids of forgotten sessions must survive a kill.

A voter replicates a session's token log, like a Paxos acceptor. The leader of a view (a term, in Raft) sends ENLIST.
The voter answers with ENLISTED, which reports its log and promises to refuse the leaders of earlier views.
"""

from __future__ import annotations

import os
from pathlib import Path

from conformance.chaos._single_voter import prepare_two_blocks, start_single_voter
from conformance.chaos.registering import chaos_case
from conformance.chaos.town import Town as ChaosCluster
from conformance.verdict import Failed
from dsdproto.registry import DismissReason, ErrorCode, Role
from dsdproto.wire.messages import Enlisted

MIN_FILE_BYTES = 1024
"""Minimum size in bytes of a file to corrupt. Smaller files cannot hold the case's twelve blocks."""


@chaos_case(
    "promises-survive", "A voter is killed after promising a later view: once restarted, it refuses the older leader",
    "Q-60", "Q-61", "Q-10", "Q-13", "Q-17", role=Role.VOTER,
)  # fmt: skip
async def promises_survive(t: ChaosCluster) -> None:
    """After the restart, view 0 must be refused, and view 2 must learn of view 0's two uncommitted blocks."""
    voter, group = await start_single_voter(t)
    leader = await group.lead()  # Connect as the leader of view 0, and send ENLIST.
    log = await prepare_two_blocks(leader)
    await leader.peer.hang_up()
    new_leader = await group.lead(2)
    await voter.crash()
    await new_leader.peer.over("E-6")  # Wait for the connection to close.
    await voter.start()
    stale_peer = await group.link(0)
    await stale_peer.refused(await stale_peer.open(group.enlist_of(0)), "Q-13", ErrorCode.VIEW_STALE)
    reconnected = await group.lead(2)
    committed = len(group.session.prompt)
    group.check_report(reconnected.answer, 0, 2, log, committed, committed)


@chaos_case(
    "names-survive", "A voter is killed after forgetting a session: once restarted, it refuses to reopen that session",
    "Q-63", "Q-40", "Q-61", role=Role.VOTER,
)  # fmt: skip
async def forgotten_ids_survive(t: ChaosCluster) -> None:
    voter, group = await start_single_voter(t)
    leader = await group.lead()
    await leader.dismiss(DismissReason.SESSION_ENDED)  # The log is empty, so the voter forgets it at once.
    for restart in (False, True):
        if restart:
            await voter.crash()
            await voter.start()
        peer = await group.link(0)
        await peer.refused(await peer.open(group.enlist_of(0)), "Q-63", ErrorCode.SESSION_UNKNOWN)
        await peer.hang_up()


@chaos_case(
    "damaged-store", "A voter whose store is corrupt in the middle does not vote with the remaining data",
    "Q-61", role=Role.VOTER,
)  # fmt: skip
async def damaged_store(t: ChaosCluster) -> None:
    """Corrupt the store. A voter that still has all its votes passes: the damage may hit a copy or unused space."""
    voter, group = await start_single_voter(t)
    leader = await group.lead()
    log = group.session.prompt
    for _ in range(12):
        await leader.prepare(log, (5, 6))
        log += (5, 6)
    await voter.crash()
    await leader.peer.over("E-6")
    t.trial.note(f"damaged: {', '.join(corrupt_files(Path(voter.config['store']))) or 'nothing was there'}")
    try:
        await voter.start()
    except Failed as refusal:
        t.trial.note(f"the voter refuses to start with this store: {refusal.finding.got}")
        return
    peer = await group.link(0)
    channel = await peer.open(group.enlist_of(0))
    arrival = await peer.anything(channel, "Q-10", "ENLISTED or ERROR")
    if isinstance(arrival.message, Enlisted) and (arrival.message.height, arrival.message.position) != (12, len(log)):
        reason = "the voter rejoined with an incomplete log after its store was corrupted"
        raise Failed("Q-61", reason, f"height 12, position {len(log)}, or a refusal", arrival.message)


def corrupt_files(store: Path) -> list[str]:
    """Corrupt 32 bytes in the middle of each large file, and return the names of those files."""
    paths = sorted(path for path in store.rglob("*") if path.is_file() and path.stat().st_size >= MIN_FILE_BYTES)
    for path in paths:
        with path.open("r+b") as file:
            file.seek(path.stat().st_size // 2)
            original = file.read(32)
            file.seek(-len(original), os.SEEK_CUR)
            file.write(bytes(byte ^ 0x55 for byte in original))
    return [path.name for path in paths]
