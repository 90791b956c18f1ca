"""Reconcilers form a pool, or return to what worked. `dsdp sim swarm --machines` runs the same scripts at random."""

import pytest

from dsdplab.simulator._placement._pool_member import Fault
from dsdplab.simulator._placement._pools import VERIFIER_FAULTS, PoolScenario
from dsdplab.simulator.violation import Violation
from reference_nodes.cluster.placement import controller
from reference_nodes.cluster.placement.machines import LayerFailure, PooledSpan
from reference_nodes.cluster.placement.pool_costs import PoolCosts
from reference_nodes.control import pool_forming, status
from reference_nodes.control.pool_failures import PoolFailures


def scenario(seed=0):
    return PoolScenario(seed, lambda *event: print(*event))


@pytest.mark.parametrize(("fault", "is_own"), [*((x, False) for x in Fault), *((x, True) for x in VERIFIER_FAULTS)])
def test_a_faulty_member_costs_at_most_a_pause(fault, is_own):
    scenario().run_faulty_member(fault, is_own=is_own)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("script", [PoolScenario.run_loss, PoolScenario.run_drain, PoolScenario.run_slow_link])
def test_a_pool_adapts(script, seed):
    script(scenario(seed))


@pytest.mark.parametrize("fault", [Fault.FULL_DISK, Fault.LOAD_ERROR, Fault.REFUSES])
def test_without_a_fallback_requests_get_the_machine_and_the_reason(fault):
    run = scenario()
    first, second = run.join(total_layers=8), run.join(total_layers=8)
    second.fault = fault
    run.wait(40)
    names = {first.id: "one", second.id: "two"}.get
    assert " could not be loaded on two: " in status.unavailable_reason(first.state, names)
    assert status.problems(second.state)["pool-failed"] and not status.problems(first.state)["pool-failed"]
    second.fault = None
    run.wait(90)
    assert first.head.complete and not status.problems(second.state)["pool-failed"]


def test_the_backoff_doubles_up_to_an_hour():
    failures, failure = PoolFailures(), LayerFailure("b", PooledSpan((0, 6)), "no")
    waits = []
    for _ in range(7):
        failures.add(failure, now := sum(waits))
        failures.expire(lambda time, now=now: waits.append(time - now) is None, has_fallback=True)
        assert not failures.active
    assert waits == [120, 240, 480, 960, 1920, 3600, 3600]


@pytest.mark.parametrize(
    ("target", "name", "value", "script", "check"),
    [
        (controller, "_waits_for_pool", lambda *_: False, Fault.LOAD_ERROR, "takes-away"),
        (pool_forming, "_check_trial", lambda *_: None, Fault.REFUSES, "answers"),
        (pool_forming, "_note_lost_members", lambda *_: None, Fault.ABORTS, "spins"),
        (PoolCosts, "hop", lambda *_: None, PoolScenario.run_slow_link, "links"),
    ],
)
def test_the_scripts_notice_a_missing_rule(monkeypatch, target, name, value, script, check):
    monkeypatch.setattr(target, name, value)
    with pytest.raises(Violation) as found:
        scenario().run_faulty_member(script, is_own=False) if isinstance(script, Fault) else script(scenario())
    assert found.value.check == check
