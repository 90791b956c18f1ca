"""Run a node's voter. If its journal fails, only the voter stops, and restarts from what was stored (clause Q-60)."""

from __future__ import annotations

import logging
from functools import partial

import trio

from dsdproto._durations import backoff
from dsdproto.effects import Effect, Event, Received, Refuse
from dsdproto.errors import PeerError
from dsdproto.node import NodeMachine
from dsdproto.registry import ErrorCode, Role, Scope
from dsdproto.roles.voter import Voter
from reference_nodes.assembly import restore_votes, wake_voter
from reference_nodes.problems import Problem, disk_is_full
from reference_nodes.running import Node
from reference_nodes.runtime.offers import Say
from reference_nodes.votes.journal_file import JournalBusy, JournalDamaged, JournalError

log = logging.getLogger("dsdp.journal")

VOTER_STOPPED = "voter-stopped"
STABLE_S = 60.0
"""Seconds without a failure after which the backoff starts over."""


class VoterSupervisor:
    """Owns the voter's journal. Call :meth:`run` in a task, and :meth:`close` once the node's host has ended."""

    def __init__(self, node: Node, say: Say) -> None:
        directory = node.config.store or (node.identity.directory if node.identity else None)
        assert directory is not None
        self._directory = directory
        self._node = node
        self._report = say

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Raises JournalError at startup if the journal is in use or, except under ``dsdp up``, unusable."""
        node = self._node
        error: Exception | None = await self._start()
        tolerated = node.config.upkept or disk_is_full(self._directory)  # run by `dsdp up`, or out of space
        if error is not None and (isinstance(error, JournalBusy) or not tolerated):
            raise error
        if error is not None:
            await self._stop(error)
        task_status.started()
        failures = 0
        while not isinstance(error, JournalDamaged):  # A voter that lost records must never vote again.
            if error is None:
                began = trio.current_time()
                await self._stop(error := await node.host.journal_failure(Role.VOTER))
                failures = 0 if trio.current_time() > began + STABLE_S else failures
                continue
            failures += 1
            await trio.sleep(backoff(failures))
            # Opening may succeed on a full disk, and the next vote would fail again.
            if not disk_is_full(self._directory) and (error := await self._start()):
                await self._stop(error)

    def close(self) -> None:
        journal, self._node.votes = self._node.votes, None
        if journal is not None:
            journal.close()

    async def _start(self) -> JournalError | None:
        """Install a voter with the journal's contents. Return the error if the journal cannot be read."""
        node = self._node
        voter = Voter(node.config.voter, node.node_id)
        detached = NodeMachine(node.hello, {Role.VOTER: voter})
        await node.host.wait_for_writes()
        await trio.to_thread.run_sync(self.close)
        try:
            node.votes = await trio.to_thread.run_sync(restore_votes, node.config, detached, self._report)
        except JournalError as error:
            return error
        node.host.supervise_journal(Role.VOTER, node.votes)
        await node.host.call(partial(_install, voter))
        if node.problems.pop(VOTER_STOPPED, None):
            log.warning("this node is voting again")
        return None

    async def _stop(self, error: Exception) -> None:
        await self._node.host.call(_uninstall)
        problem = Problem(f"this node has stopped voting: {error}", "Its other roles continue.")
        self._node.problems[VOTER_STOPPED] = problem
        await self._node.peers.tell_change()  # Wakes the task that logs new problems.


class _StoppedVoter:
    """Refuses every session. HELLO keeps the role, because changing it would drop the links of all other sessions."""

    def handle(self, event: Event, now: float) -> list[Effect]:
        return [_refusal(event.link, event.channel)] if isinstance(event, Received) else []


def _refusal(link: int, channel: int) -> Effect:
    error = PeerError(ErrorCode.OVERLOADED, "Q-60", "this voter cannot write its journal", scope=Scope.SESSION)
    return Refuse(link, channel, error)


def _uninstall(machine: NodeMachine, now: float) -> list[Effect]:
    machine.roles[Role.VOTER] = _StoppedVoter()
    refusals = [_refusal(*channel) for channel, role in machine.owners.items() if role is Role.VOTER]
    return machine.perform(Role.VOTER, refusals, now)


def _install(voter: Voter, machine: NodeMachine, now: float) -> list[Effect]:
    machine.roles[Role.VOTER] = voter
    for link in machine.links.values():
        if not link.state and not link.guest:
            voter.handle(link, now)
    return wake_voter(machine, now)
