"""Killing or freezing node processes during a `quorum` session changes no token.

The fault is injected when the client reads a chosen token. Tests wait for observed events, never for a fixed time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from dsdplab.bench.failover import Run, one_run, recover
from dsdplab.bench.voters import VoterCluster, open_voters
from dsdproto.registry import CommitProfile
from dsdproto.sampling import SamplingParameters
from dsdproto.wire.messages import Contract
from reference_nodes.cli.asking import ask_status
from reference_nodes.client import make_contract
from tests.support.live_nodes import PROMPT, TARGET, in_trio, target_only, vocabulary

TOKENS = 400
FAULT_AT_TOKEN = 60
RESUME_TIMEOUT_S = 45.0


def quorum_contract(seed: int) -> Contract:
    return make_contract(
        vocabulary(),
        PROMPT,
        max_tokens=TOKENS,
        sampling=SamplingParameters.from_floats(0.8),
        seed=seed,
        commit_profile=CommitProfile.QUORUM,
    )


async def run_with_fault(cluster: VoterCluster, fault: str, leader: int, seed: int) -> Run:
    """Run one stream with one fault, and assert that it equals the target-only output."""
    contract = quorum_contract(seed)
    run = await one_run(cluster, contract, fault, leader, FAULT_AT_TOKEN, RESUME_TIMEOUT_S)
    assert run.failure == ""
    assert run.compare(target_only(contract)) == {"lost": 0, "repeated": 0, "changed": 0}
    assert tuple(token for _, tokens in run.blocks for token in tokens) == target_only(contract)
    return run


async def with_voters(tmp_path: Path, drafters: int, test: Callable[[VoterCluster], Awaitable[None]]) -> None:
    names = [f"{TARGET},a=52429,d={number}" for number in range(1, drafters + 1)]
    async with open_voters(TARGET, names, lambda text: None, tmp_path) as cluster:
        await test(cluster)


async def only_session(cluster: VoterCluster, number: int) -> dict[str, Any]:
    """Return a voter's status for its only session."""
    identity = cluster.node.config.identity
    assert identity is not None
    (known,) = (await ask_status(cluster.voters[number].address, identity))["voter"]["sessions"]
    return known


@pytest.mark.slow
@in_trio
async def test_kill_9_of_leader_and_follower_with_a_restart_in_between(tmp_path: Path) -> None:
    async def test(cluster: VoterCluster) -> None:
        run = await run_with_fault(cluster, "kill-leader", 0, 1)
        assert run.reasons
        assert (await only_session(cluster, 1))["view"] >= 1
        await recover(cluster, "kill-leader", 0)
        # The log that it stored before it was killed survives.
        assert (await only_session(cluster, 0))["height"] > 0
        run = await run_with_fault(cluster, "kill-follower", 0, 2)
        assert run.reasons == []

    await with_voters(tmp_path, 0, test)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill-leader", "stop-leader", "kill-follower", "stop-follower"])
def test_every_node_in_turn_with_drafters(tmp_path: Path, fault: str) -> None:
    async def test(cluster: VoterCluster) -> None:
        for leader in range(3):
            run = await run_with_fault(cluster, fault, leader, leader)
            assert bool(run.reasons) == fault.endswith("leader")
            await recover(cluster, fault, leader)

    async def main() -> None:
        with trio.fail_after(300):
            await with_voters(tmp_path, 2, test)

    trio.run(main)
