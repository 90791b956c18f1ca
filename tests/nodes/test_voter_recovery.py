"""A journal failure stops only the voter, which restarts from what it stored."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
import trio

from dsdproto.registry import CommitProfile
from reference_nodes import running
from reference_nodes.client import open_session
from reference_nodes.control.assignment import FIRST_MACHINE_ROLES, USER_CHOICE_REASON
from reference_nodes.http.base.metrics import Metrics
from reference_nodes.lifecycle import voter_supervisor
from reference_nodes.lifecycle.notices import notices
from reference_nodes.sessions import SessionFailed
from reference_nodes.votes.journal_file import JournalError
from tests.nodes.control.up_cluster import Swarm, in_swarm
from tests.support.live_nodes import contract, target_only


@in_swarm
async def test_voter_stops_on_a_full_disk_and_recovers(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    one, two, three = [await swarm.up(why=USER_CHOICE_REASON) for _ in range(3)]  # With pinned roles.
    await swarm.until(lambda: len(one.node.links_to()) == 2, 5)
    full = {two.identity.directory}
    for module in (voter_supervisor, running):
        monkeypatch.setattr(module, "disk_is_full", full.__contains__)
    two.node.votes.append = Mock(side_effect=JournalError("votes.db cannot grow."))
    request = replace(contract(200), commit_profile=CommitProfile.QUORUM)
    async with open_session(one.node, request) as session:
        await anext(aiter(session))
        await swarm.kill(three)
        await trio.sleep(3)
        assert {"voter-stopped", "disk-full"} <= {notice.code for notice in notices(two.node)}
        assert b'dsdp_problem{code="voter-stopped"} 1.0' in Metrics(two.node).text()
        assert two.node.votes.append.call_count == 1
        await swarm.check_generation(two)
        full.clear()
        await swarm.until(lambda: not two.node.current_problems(), 30)
        await swarm.restart(three)
        await session.finish()
    assert tuple(session.tokens) == target_only(request)
    await swarm.until(lambda: len(one.node.links_to()) == 2, 5)
    await swarm.check_generation(one, quorum=True)
    await swarm.until(lambda: two.node.votes.stored, 5)


@in_swarm
async def test_cluster_with_a_stopped_voter_reports_no_fault_tolerance(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = [await swarm.up(FIRST_MACHINE_ROLES, why=USER_CHOICE_REASON) for _ in range(3)]
    await swarm.until(lambda: all(each.safe for each in members), 15)
    with monkeypatch.context() as disk:
        disk.setattr(voter_supervisor, "disk_is_full", lambda directory: True)
        members[2].node.votes.append = Mock(side_effect=JournalError("votes.db cannot grow."))
        await swarm.check_generation(members[0], quorum=True)
        await swarm.until(lambda: not any(each.safe for each in members), 15)
    await swarm.until(lambda: all(each.safe for each in members), 45)


@in_swarm
async def test_failed_write_sends_no_vote(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    one, *others = [await swarm.up(why=USER_CHOICE_REASON) for _ in range(3)]
    await swarm.until(lambda: len(one.node.links_to()) == 2, 5)
    monkeypatch.setattr(voter_supervisor, "disk_is_full", lambda directory: True)
    for member in others:
        member.node.votes.append = Mock(side_effect=JournalError("votes.db cannot grow."))
    with pytest.raises((trio.TooSlowError, SessionFailed)), trio.fail_after(10):
        await swarm.check_generation(one, quorum=True)
    await swarm.check_generation(one)


@in_swarm
async def test_node_with_a_damaged_journal_serves_without_voting(swarm: Swarm) -> None:
    one = await swarm.up()
    path = one.node.votes.path
    await swarm.kill(one)
    path.write_bytes(b"damaged" * 1000)
    await swarm.restart(one)
    path.unlink()
    await trio.sleep(10)
    await swarm.check_generation(one)
    assert list(one.node.problems) == ["voter-stopped"]
    assert one.node.votes is None
