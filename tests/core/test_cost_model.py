"""The leader's cost model, which decides how much to draft, on a simulated clock.

It must be no slower than decoding without drafts, and close to the best fixed number of drafts per round.
LARGE_TARGET and NATIVE hold the latencies of a 1.7B target and a 135M draft model.
"""

import statistics
from dataclasses import replace

import pytest

from dsdplab.simulator.plan import oracle
from dsdproto._scheduler.lookup import Lookup
from dsdproto.policy.windows import Sized
from tests.core import phones
from tests.core.phones import LARGE_TARGET, NATIVE, HomeCluster
from tests.core.random_machines import random_setup
from tests.support.samples import sampled


@pytest.mark.usual("12")
@pytest.mark.parametrize("count", sampled([12, 50, 1000], 12, 50))
def test_first_response_on_random_machines(count):
    speedups = {setup: setup.speedup() for setup in map(random_setup, range(count))}
    assert {setup.seed: speedup for setup, speedup in speedups.items() if speedup < 0.97} == {}
    assert statistics.median(speedup / setup.best_fixed() for setup, speedup in speedups.items()) >= 0.95


@pytest.mark.parametrize("seed", [5, 9])
def test_fixed_window_estimate_matches_the_full_simulation(seed):
    """Validate the previous test's baseline, with two draft tokens per round and no drafting during verification."""
    setup = random_setup(seed)
    setup = replace(setup, drafter=replace(setup.drafter, rates=setup.drafter.rates[:1]))
    measured = setup.speedup(never_slower=False, window_policy=lambda: Sized(2))
    assert setup.fixed(2, 1, ahead=False) == pytest.approx(measured, rel=0.02)


def test_a_paused_drafter_is_scored_while_the_node_is_idle():
    """A drafter as slow as the target is paused, so its acceptance rate is measured by replaying the response."""
    cluster = HomeCluster(LARGE_TARGET, replace(NATIVE, step=LARGE_TARGET.step), one_core=True)
    cluster.seconds_per_token(60)
    (costs,) = [costs for planner in cluster.leader.planners.values() for costs in planner.drafters.values()]
    before = costs.acceptance.trials
    assert cluster.world.run(lambda: cluster.leader.replay is None)
    assert costs.acceptance.trials > before + 30


def test_lookup_continues_the_longest_match():
    lookup = Lookup()
    lookup.extend([1, 2, 3, 4, 5, 9, 2, 3, 7])
    assert lookup.propose() == []
    lookup.extend([1, 2, 3])
    assert [token for token, _ in lookup.propose()][:2] == [4, 5]


def test_lookup_speeds_up_repetitive_text_if_the_draft_model_is_useless(monkeypatch):
    """The draft model's acceptance rate is 0. N-gram lookup helps once the output repeats every 40 tokens."""

    def speedup():
        return LARGE_TARGET.step / HomeCluster(
            LARGE_TARGET, replace(NATIVE, rates=(0.0,)), one_core=True
        ).seconds_per_token(120)

    assert 0.97 < speedup() <= 1.0
    token_at = oracle.token_at
    for module in (oracle, phones):
        monkeypatch.setattr(module, "token_at", lambda position: token_at(position % 40))
    assert speedup() > 2.0
