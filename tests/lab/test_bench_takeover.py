"""``dsdp bench takeover``: its simulated device, session migration and the report."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from dsdplab.bench import takeover
from dsdplab.bench.failover import Run
from dsdplab.bench.takeover import BACKGROUND_PROMPT_TOKENS, BACKGROUND_SESSIONS, Fault, FaultConfig, takeover_text
from dsdpmodels._testmodel.latency import Device, SimulatedTarget
from dsdpmodels.base import BadRequest, TreeRequest, state_form
from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_target
from dsdproto.registry import Role
from dsdproto.roles.leader import LeaderConfig
from dsdproto.testmodel import TestModel
from reference_nodes.runtime.offers import load_verifier
from tests.core.follower_cluster import FollowerCluster, _with_latency, prompt
from tests.support.simulated_cluster import contract

pytestmark = pytest.mark.slow

DEVICE = "14,2,2.5"  # milliseconds per forward pass, per extra row and per prefilled token


class Clock:
    """A mock clock that advances only on sleep."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


def test_simulated_device_adds_latency_and_keeps_output() -> None:
    clock = Clock()
    model = TestModel.parse("tm-1:v=64,s=3")
    target = SimulatedTarget(model, Device.parse(DEVICE), clock=clock, sleep=clock.sleep)
    plain, text = load_target(locate("tm-1:v=64,s=3")), [index % 60 for index in range(100)]

    def took(work: Any) -> float:
        before = clock.now
        work()
        return round(1000 * (clock.now - before), 6)

    assert took(lambda: target.prefill("s", text[:-1], 64)) == 14 + 64 * 2.5
    assert took(lambda: target.prefill("s", text[:-1], 64)) == 14 + 35 * 2.5
    assert took(lambda: target.prefill("s", text[:-1], 64)) == 0, "the prompt is already cached"
    request = TreeRequest("s", text, [1, 2, 3], [0, 1, 0])
    assert took(lambda: target.score([request])) == 14 + 3 * 2
    assert took(lambda: target.score([TreeRequest("s", [*text, 1, 2, 3, 4])])) == 14 + 3 * 2, "four rows are missing"
    assert took(lambda: target.prefill("s", [*text[:90], 5, 6], 64)) == 14 + 2 * 2.5, "the shared prefix is reused"
    rows, expected = target.score([request])[0], plain.score([request])[0]
    assert all((rows.row(node) == expected.row(node)).all() for node in range(4))


def test_device_suffix_in_a_model_name_is_parsed() -> None:
    loaded = load_verifier(f"tm-1:v=64,s=3@{DEVICE}")
    plain = load_verifier("tm-1:v=64,s=3")
    assert loaded.offer == plain.offer
    assert (plain.executor.inline, loaded.executor.inline) == (True, False), "a slow device runs in a thread"
    assert state_form(loaded.backend) is None
    assert locate(f"tm-1@{DEVICE}").device == DEVICE
    for wrong in ("14,2", "14,2,x", "-1,2,3", "14,2,2.5,1"):
        with pytest.raises(BadRequest, match="not a device"):
            load_target(locate(f"tm-1@{wrong}"))


@pytest.mark.parametrize(("length", "chunk_s", "catch_up_s"), [(1500, 0.8, 4.0), (200, 0.0, 0.5)])
def test_session_migrates_away_from_long_prefills(length: int, chunk_s: float, catch_up_s: float) -> None:
    """Simulate the benchmark's assumption: the session migrates once the other verifier has prefilled it.

    :param chunk_s: seconds per prefill chunk there, in addition to the row cost. No verdict reports this time.
    :param catch_up_s: maximum seconds for a few tokens after the migration, including catching up on recent tokens.
    """
    testbed = FollowerCluster("one", leader=LeaderConfig())
    moved = testbed.open(contract(prompt(length), max_tokens=2000), leader="leader")
    testbed.finish(until=lambda: len(testbed.streams[moved]) > 100)
    (session,) = testbed.leader.sessions.values()
    longest = 4000  # the limit of simulated targets
    others = BACKGROUND_SESSIONS * BACKGROUND_PROMPT_TOKENS // longest
    for number in range(others):
        testbed.open(contract((number, *prompt(longest)), max_tokens=1), leader="leader")
    testbed.finish(until=lambda: len(testbed.leader.sessions) > others)
    testbed.target("two", leads=False)
    run, took = _with_latency(testbed.world.nodes["two"].run[Role.VERIFIER][0])
    testbed.world.nodes["two"].run[Role.VERIFIER] = run, lambda work: took(work) + chunk_s * (work.prefill is not None)
    testbed.join("two")
    joined = testbed.world.now
    testbed.finish(until=lambda: testbed.leader.changeovers > 0)
    assert session.verifier is not None and testbed.at(session.verifier.key[0]) == "two"
    at, generated = testbed.world.now, len(testbed.streams[moved])
    assert at < joined + (45.0 if chunk_s else 15.0)
    testbed.finish(until=lambda: len(testbed.streams[moved]) > generated + 5)
    assert testbed.world.now < at + catch_up_s


def test_the_pause_of_a_move_is_counted_from_the_last_moment_at_the_old_verifier(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader moves the session after three seconds."""

    class Stage:
        joined = False

        async def join(self) -> None:
            self.joined = True

        async def sessions(self) -> dict[str, Any]:
            at = "new" if self.joined and trio.current_time() > begin + 3.0 else "old"
            others = {str(number): {"at": "old"} for number in range(BACKGROUND_SESSIONS)}
            return {"ab": {"at": at, "followers": []}, **others}

    async def neighbour(*_: object) -> None:
        started.append(trio.current_time())
        try:
            await trio.sleep_forever()
        finally:
            ended.append(trio.current_time())

    async def main() -> None:
        nonlocal begin
        begin = trio.current_time()
        monkeypatch.setattr(takeover, "time", SimpleNamespace(perf_counter=trio.current_time))
        monkeypatch.setattr(takeover, "_neighbour", neighbour)
        session: Any = SimpleNamespace(id=b"\xab")
        stage: Any = Stage()
        fault.begun.set()
        await takeover._inject_fault(
            stage, FaultConfig("rebalance", 200, 0, "solo"), fault, session, contract(prompt(9))
        )

    begin = 0.0
    started: list[float] = []
    ended: list[float] = []
    run = Run("rebalance", 0)
    verifier: Any = SimpleNamespace(name="old", ended=False)
    fault = Fault("rebalance", verifier, run)
    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert fault.over and run.struck is not None
    assert begin + 3.0 - takeover.POLL_INTERVAL_S <= run.struck <= begin + 3.0
    assert len(started) == len(ended) == BACKGROUND_SESSIONS and min(ended) > begin + 3.0, (
        "others keep it busy until then"
    )


def test_report_discloses_simulated_compute() -> None:
    run = Run("kill", 3, blocks=[(0, (5,)), (1, (6, 7))], times=[1.0, 1.25], struck=1.1)
    cell = takeover._row(FaultConfig("kill", 200, 1, "solo"), [run, run], (5, 6, 7))
    assert (cell["pause_median_ms"], cell["pauses_ms"]) == (250.0, [250.0, 250.0])
    assert (cell["lost"], cell["repeated"], cell["changed"]) == (0, 0, 0)
    found = {"model": "tm-1", "runs": 2, "jobs": 3, "cells": [cell]}
    for name, words in ((f"tm-1@{DEVICE}", True), ("tm-1", False)):
        text = takeover_text(found | {"computing": takeover._describe_compute(locate(name))})
        assert ("Compute time is simulated: 14 ms per forward pass" in text) == words
        assert "3 clusters side by side" in text
