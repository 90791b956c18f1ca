"""Shared prefixes in the planning simulator are prefilled once, cached, and counted once in memory."""

from __future__ import annotations

import random
from typing import Any

import pytest

from dsdplab.simulator.plan import Report, ScenarioError, parse, run
from dsdplab.simulator.plan.contracts import SyntheticContracts
from dsdplab.simulator.plan.memory import KvMemory
from dsdplab.simulator.plan.workload import Workload
from tests.lab.scenarios import small_scenario

SHARED_PREFIXES = {"count": 2, "tokens": 1000}


def shared_prefix_scenario(**changes: Any) -> dict[str, Any]:
    """Two client nodes, four users, and two 1,000-token system prompts that each take a second to prefill."""
    table = small_scenario(duration=15.0, shared=SHARED_PREFIXES, drafting={"drafters": 0})
    table["device"]["gpu"] = {"kind": "affine", "base": 0.03, "per_prefill": 0.001}
    table["group"][1]["count"] = 2
    table["workload"] = {"kind": "closed", "clients": 4, "prompt": 20, "output": 30}
    return table | changes


def prefilled(report: Report) -> int:
    """Return the number of prefilled positions."""
    return int(report["verifiers.prefilled_positions"] + report["verifiers.prefix_positions_in_scores"])


@pytest.mark.slow
def test_system_prompt_is_prefilled_once_and_isolated() -> None:
    shared, per_client = (
        run(parse(shared_prefix_scenario())),
        run(parse(shared_prefix_scenario(shared=SHARED_PREFIXES | {"among": "client"}))),
    )
    for report, times in ((shared, 2), (per_client, 4)):
        own = 25 * report["requests.arrived"]
        assert times * 1000 <= prefilled(report) < times * 1000 + own
        assert report["verifiers.reused_positions"] >= 1000 * (report["requests.done"] - times)
    unshared = run(
        parse(shared_prefix_scenario(shared={}, workload=shared_prefix_scenario()["workload"] | {"prompt": 1020}))
    )
    assert unshared["latency.ttft.p50"] > 0.9 > 3 * shared["latency.ttft.p50"]


def test_prompts_have_their_system_prompt_in_common_and_nothing_else() -> None:
    scenario = parse(shared_prefix_scenario())
    requests = list(Workload(scenario, 3).arrivals())
    assert {request.prompt for request in requests} == {1020}
    assert {request.front for request in requests} == {(0, 1000), (1, 1000)}  # (system prompt index, its length)
    prompts = [(request.front, SyntheticContracts().of(request, False).prompt) for request in requests]
    for number, (prefix, prompt) in enumerate(prompts):
        for other_prefix, other in prompts[:number]:
            common = next(index for index, pair in enumerate(zip(prompt, other)) if pair[0] != pair[1])
            assert common == (1000 if prefix == other_prefix else 0)


def test_live_devices_reject_shared_prefixes() -> None:
    table = shared_prefix_scenario()
    table["device"] = {name: {"kind": "live", "model": "smollm2"} for name in ("gpu", "cpu")}
    table["acceptance"] = {}
    with pytest.raises(ScenarioError, match=r"shared\.count"):
        run(parse(table))


# ---------------------------------------------------------------- memory


def test_shared_positions_count_once_and_stay_as_long_as_anybody_has_them() -> None:
    memory = KvMemory()
    memory.keep("a", 100)  # Set the session's cached length.
    memory.share("a", "b", 60)
    memory.keep("b", 90)
    memory.share("b", "c", 70)
    assert (memory.held("b"), memory.held("c"), memory.used) == (90, 70, 130)
    memory.forget("a")
    assert memory.used == 90
    memory.adopt("b", "d")  # Rename b to d.
    memory.keep("d", 65)
    assert (memory.held("b"), memory.held("d"), memory.used) == (0, 65, 70)
    memory.forget("c")
    memory.forget("d")
    assert memory.used == 0


def test_memory_matches_reference_counted_slots() -> None:
    """Against a model in which each session is a list of slots, as engines keep them."""
    rng = random.Random(7)
    for _ in range(30):
        memory, slots, fresh = KvMemory(), {}, iter(range(1 << 20))
        for _ in range(60):
            one, other = rng.sample(range(6), 2)
            held = slots.get(one, [])
            match rng.choice(["keep", "keep", "share", "adopt", "forget"]):
                case "keep":
                    positions = rng.randrange(1, 50)
                    slots[one] = held[:positions] + [next(fresh) for _ in range(positions - len(held))]
                    memory.keep(one, positions)
                case "share" if held:
                    positions = rng.randrange(1, 50)
                    slots[other] = held[:positions]
                    memory.share(one, other, positions)
                case "adopt" if held:
                    slots[other] = slots.pop(one)
                    memory.adopt(one, other)
                case "forget":
                    slots.pop(one, None)
                    memory.forget(one)
            assert memory.used == len({slot for each in slots.values() for slot in each})
            assert [memory.held(each) for each in range(6)] == [len(slots.get(each, [])) for each in range(6)]
