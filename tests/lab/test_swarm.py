"""Swarm testing: simulated clusters keep their invariants under random faults, and injected bugs are detected."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dsdplab.cli.sim import seed_range
from dsdplab.simulator.mutants import MUTANTS, planted
from dsdplab.simulator.network import Conditions
from dsdplab.simulator.report import explain
from dsdplab.simulator.runner import run
from dsdplab.simulator.scenario import (
    CLIENT,
    LEADER,
    MEMBERS,
    Fault,
    FaultKind,
    Numerics,
    Scenario,
)
from dsdplab.simulator.scenario import draw as random_scenario
from dsdplab.simulator.scenario import followed as with_followers
from dsdplab.simulator.shrink import shrink
from dsdplab.simulator.swarm import scenario_of, sweep
from dsdproto.errors import LocalError
from dsdproto.registry import CommitProfile
from dsdproto.wire.messages import Verdict
from reference_nodes.cli.main import main

SEEDS = (*range(1, 101), 289, 344, 379, 486, 544, 2743)
STANDBY_SEEDS = (*range(1, 21), 54, 72, 78, 186, 268, 317, 319)
PIPELINE_SEEDS = (*range(1, 23), 1227)
"""Each list has a range of low seeds, plus each higher seed that is the first to catch some injected bug."""
QUICK_MUTANTS = {
    "log-is-cut-at-a-view-change": 100,
    "block-is-not-stored": 20,
    "vote-overtakes-the-disk": 20,
    "base-is-not-checked": 20,
    "readers-get-what-is-not-committed": 60,
    "minority-commits": 20,
    "adopted-log-counts-as-committed": 400,
    "client-reads-before-the-commit": 20,
    "changing-over-loses-tokens": 20,
    "another-profile-is-good-enough": 20,
    "fetched-position-counts-as-computed": 20,
    "new-stage-is-taken-for-the-old-one": 20,
    "heads-wait-for-each-other": 20,
    "guest-drafts-after-a-takeover": 20,
}
"""Ids of injected bugs that are caught quickly -> number of seeds to try. ``dsdp sim mutants`` runs every bug."""


def diagnostics(outcome) -> str:
    """Return the diagnostics for a violation."""
    return explain(outcome.scenario.seed, outcome=outcome, last=60)


# ---------------------------------------------------------------- nothing breaks


def test_replicated_sessions_keep_invariants() -> None:
    swarm = sweep(SEEDS)
    assert swarm.seeds == len(SEEDS)
    assert not swarm.found, explain(swarm.found[0].seed, last=60)
    # The runs are only meaningful if streams are interrupted, leaders replaced and tokens discarded.
    assert swarm.runs_with["interruptions"] > 10
    assert swarm.runs_with["takeovers"] > 10
    assert swarm.runs_with["crashes"] > 20
    assert swarm.runs_with["overwritten blocks"] > 0
    assert swarm.runs_with["foundings without all"] > 5  # sessions opened while a voter was unavailable


@pytest.mark.parametrize(
    "seeds", [range(1, 21), pytest.param(range(1, 61), marks=pytest.mark.slow)], ids=["some", "all"]
)
def test_unreplicated_sessions_keep_invariants(seeds: range) -> None:
    for seed in seeds:
        outcome = run(random_scenario(seed, CommitProfile.SOLO))
        assert outcome.violation is None, diagnostics(outcome)


def test_constrained_decoding_keeps_invariants() -> None:
    """With a grammar and penalties, drafts, crashes and failovers change no token, including grammar-forced ones."""
    forced = 0
    for seed in range(1, 41):
        base = random_scenario(seed)
        scenario = replace(with_followers(base) if seed % 2 else base, constrained=True)
        outcome = run(scenario)
        assert outcome.violation is None, diagnostics(outcome)
        verdicts = [message for _, kind, _, _, message in outcome.trace if isinstance(message, Verdict)]
        forced += sum(verdict.forced is not None for verdict in verdicts)
    assert forced > 10


def test_verifier_failover_keeps_invariants() -> None:
    swarm = sweep(STANDBY_SEEDS, followers=True)
    assert not swarm.found, swarm.found
    # The runs must cover hot standbys, switches to them, voluntary migrations, and complete and aborted KV transfers.
    assert swarm.runs_with["followers"] > 5
    assert swarm.runs_with["changeovers"] > 3
    assert swarm.runs_with["moves"] > 2
    assert swarm.runs_with["fetched state"] > 0
    assert swarm.runs_with["broken transfers"] > 0


def test_a_swarm_with_split_targets() -> None:
    """The target's layers are pipelined across machines, some of which fail."""
    swarm = sweep(PIPELINE_SEEDS, parts=True)
    assert not swarm.found, explain(swarm.found[0].seed, last=60, parts=True)
    assert swarm.runs_with["targets in parts"] > 5
    assert swarm.runs_with["lost stages"] > 3
    assert swarm.runs_with["several forwards at once"] > 1


def test_a_swarm_with_guests() -> None:
    """Users' own devices draft for their sessions, through reconnects and leader failovers."""
    swarm = sweep(range(1, 25), guests=True)
    assert not swarm.found, explain(swarm.found[0].seed, last=60, guests=True)
    assert swarm.runs_with["guests"] > 10
    assert swarm.runs_with["takeovers"] > 3
    assert swarm.runs_with["guests that came back"] > 0


@pytest.mark.slow
def test_more_seeds() -> None:
    for swarm in (sweep(range(1, 301)), sweep(range(1, 81), followers=True), sweep(range(1, 61), parts=True)):
        assert not swarm.found


def test_timer_below_clock_precision_does_not_livelock() -> None:
    """Regression: a timer shorter than the clock's precision fired forever without advancing time."""
    assert not sweep([1238], parts=True).found


@pytest.mark.parametrize(
    "seeds", [range(1, 7), pytest.param(range(1, 21), marks=pytest.mark.slow)], ids=["some", "all"]
)
def test_every_message_survives_the_codec(seeds: range) -> None:
    for seed in seeds:
        scenario = random_scenario(seed)
        coded = run(replace(scenario, conditions=replace(scenario.conditions, codec=True)))
        assert coded.trace == run(scenario).trace, f"seed {seed}"


# ---------------------------------------------------------------- determinism


@pytest.mark.parametrize(
    "seeds", [range(400, 404), pytest.param(range(400, 420), marks=pytest.mark.slow)], ids=["some", "all"]
)
def test_same_seed_gives_the_same_run(seeds: range) -> None:
    digests = set()
    for seed in seeds:
        digest = run(random_scenario(seed)).digest()
        assert digest == run(random_scenario(seed)).digest(), f"seed {seed}"
        digests.add(digest)
    assert len(digests) == len(seeds)


@pytest.mark.slow
def test_a_seed_is_the_same_run_in_another_process() -> None:
    code = (
        "from dsdplab.simulator.runner import run\n"
        "from dsdplab.simulator.scenario import draw\n"
        "print(*(run(draw(seed)).digest() for seed in range(500, 508)))"
    )
    digests = [
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout.split()
        for hash_seed in ("1", "2")
    ]
    assert digests[0] == digests[1] == [run(random_scenario(seed)).digest() for seed in range(500, 508)]


# ---------------------------------------------------------------- bugs are found


@pytest.mark.usual("readers-get-what-is-not-committed", "another-profile-is-good-enough")
@pytest.mark.parametrize("name", QUICK_MUTANTS)
def test_a_planted_bug_is_caught(name: str) -> None:
    with planted(name):
        caught = any(run(scenario_of(seed, mutant=name)).violation for seed in range(1, QUICK_MUTANTS[name] + 1))
    assert caught, f"{name}: not caught in {QUICK_MUTANTS[name]} seeds"


@pytest.mark.campaign
@pytest.mark.parametrize("name", MUTANTS)
def test_every_planted_bug_is_caught(name: str) -> None:
    swarm = sweep(range(1, 10_001), jobs=os.cpu_count() or 1, mutant=name, stop_after=1)
    assert swarm.found, f"{name}: not caught in 10,000 seeds"


def test_injected_bug_is_removed_on_context_exit() -> None:
    before = {name: vars(owner)[name] for mutant in MUTANTS.values() for owner, name, _ in mutant.patches}
    for name in MUTANTS:
        with planted(name) as mutant:
            assert all(vars(owner)[attribute] is not before[attribute] for owner, attribute, _ in mutant.patches)
    assert before == {name: vars(owner)[name] for mutant in MUTANTS.values() for owner, name, _ in mutant.patches}
    with pytest.raises(LocalError, match="no mutant 'nobody'"), planted("nobody"):
        pytest.fail("planted")


def test_shrinking_keeps_the_check_and_drops_what_does_not_matter() -> None:
    with planted("minority-commits"):
        first = next(
            outcome for outcome in map(run, map(random_scenario, range(1, 50))) if outcome.violation is not None
        )
        smaller = shrink(first)
    assert smaller.violation is not None and first.violation is not None
    assert smaller.violation.check == first.violation.check == "durability"
    assert len(smaller.scenario.faults) <= len(first.scenario.faults)
    without_bug = run(smaller.scenario)
    assert without_bug.violation is None and shrink(without_bug) is without_bug


# ---------------------------------------------------------------- scenarios generated by Hypothesis


def faults(members: int) -> st.SearchStrategy[Fault]:
    names = st.sampled_from((LEADER, *MEMBERS[:members]))
    return st.builds(
        Fault,
        at=st.floats(0.0, 2.0).map(lambda at: round(at, 3)),
        kind=st.sampled_from(FaultKind),
        who=names,
        other=st.sampled_from((*MEMBERS[:members], CLIENT)),
        length=st.floats(0.01, 3.0).map(lambda length: round(length, 3)),
        mask=st.integers(1, 2**members - 1),
        kept=st.sampled_from((0, 1, 99)),  # in-flight disk writes that survive a crash
    )


@st.composite
def scenarios(draw_from: st.DrawFn) -> Scenario:
    members = draw_from(st.sampled_from((3, 1, 5)))
    return Scenario(
        seed=draw_from(st.integers(0, 100)),
        members=members,
        drafters=draw_from(st.integers(0, 2)),
        tokens=draw_from(st.integers(4, 20)),
        temperature=draw_from(st.sampled_from((0.0, 0.8))),
        numerics=draw_from(st.sampled_from(Numerics)),
        opens_at=draw_from(st.integers(0, members - 1)),
        chaos=draw_from(st.sampled_from((2.0, 0.5))),
        # A minority of the members never recovers.
        left_out=tuple(draw_from(st.lists(st.sampled_from(MEMBERS[:members]), max_size=members // 2, unique=True))),
        delay=draw_from(st.sampled_from((0.001, 0.0, 0.05))),
        jitter=draw_from(st.sampled_from((0.0, 0.02))),
        sync=draw_from(st.sampled_from((0.002, 0.0, 0.05))),
        drift=draw_from(st.sampled_from((0.0, 0.1))),
        conditions=Conditions(
            heartbeat=draw_from(st.sampled_from((4.0, 0.5))),
            loss=draw_from(st.sampled_from((0.0, 0.1))),
            duplicate=draw_from(st.sampled_from((0.0, 0.3))),
            reorder=draw_from(st.sampled_from((0.0, 0.3))),
        ),
        faults=tuple(draw_from(st.lists(faults(members), max_size=4))),
    )


@settings(
    max_examples=40, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow], print_blob=True
)
@given(scenarios())
def test_any_scenario(scenario: Scenario) -> None:
    outcome = run(scenario)
    assert outcome.violation is None, diagnostics(outcome)


# ---------------------------------------------------------------- the command


def test_swarm_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "swarm", "--seeds", "1-8", "--jobs", "1", "--json", "--check-determinism"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["seeds"], result["violations"], result["found"]) == (8, 0, [])


def test_swarm_explains_a_violation(capsys: pytest.CaptureFixture[str]) -> None:
    argv = ["sim", "swarm", "--seeds", "1-40", "--jobs", "1", "--mutant", "minority-commits", "--stop-after", "1"]
    assert main(argv) == 1
    printed = capsys.readouterr()
    assert "durability" in printed.out and "reads tokens" in printed.out and "PREPARE" in printed.out
    assert printed.err.startswith("seed ")


def test_one_run(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "run", "--seed", "3", "--chart", "--last", "5"]) == 0
    text = capsys.readouterr().out
    assert text.startswith("seed 3: no violation") and "the stream is complete" in text
    assert main(["sim", "run", "--seed", "3", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["digest"] in text


def test_mutants_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "mutants", "--only", "minority-commits", "--seeds", "40", "--jobs", "1", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["mutants"], result["caught"], result["rows"][0]["check"]) == (1, 1, "durability")
    assert main(["sim", "mutants", "--only", "nobody"]) == 2
    assert "no mutant 'nobody'" in capsys.readouterr().err


def test_ranges_of_seeds() -> None:
    assert seed_range("3-5") == range(3, 6) and seed_range("7") == range(7, 8)
    for text in ("", "5-3", "-1", "a-b"):
        with pytest.raises(Exception, match="is not a range of seeds"):
            seed_range(text)
