"""The cases for sizes, lengths, volume and sustained rates find planted bugs, and pass legal nodes."""

import sys
from random import Random

import pytest

from conformance import reference
from conformance.case import load
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.live._kit.sessions import Model, context_of, make_session
from conformance.mutants._scale import MUTANTS
from conformance.runner import Options, Runner
from conformance.verdict import Verdict
from tests.suite.planted_bugs import ignore_short_stalls
from tests.support.patched_example import patched_example
from tests.support.samples import sampled

FIXED_WINDOW = """
from dsdproto import connection
def charge(self, now, charge=connection.Connection._charge):
    if now - self.__dict__.setdefault("window", now) >= 8:
        self.window, self._allowance = now, 128
    charge(self, now)
connection.Connection._charge, connection.REFILL_PER_SECOND = charge, 0
"""


def run(command, case_ids, **options):
    with ExecAdapter(command) as adapter:
        results = Runner(adapter, Options(seed=1, **options)).run([load()[name] for name in case_ids])
    return {result.case.id: result.outcome for result in results}


@pytest.mark.slow
@pytest.mark.parametrize("mutant", sampled(MUTANTS, *MUTANTS[:5]), ids=lambda mutant: mutant.name)
def test_planted_bug_is_found_in_each_role(mutant):
    with ignore_short_stalls():
        outcomes = run([sys.executable, "-m", "conformance.mutants", mutant.name], mutant.killers, confirm=False)
    assert {name: outcome for name, outcome in outcomes.items() if outcome.verdict is not Verdict.FAIL} == {}


@pytest.mark.slow
def test_fixed_window_rate_limit_is_suspected_but_passes():
    (outcome,) = run(patched_example(FIXED_WINDOW), ["transitions/drafter-sustained-rate"]).values()
    assert outcome.verdict is Verdict.PASS and "seems to run out" in outcome.notes[0]


def test_sessions_stay_within_the_nodes_capacity():
    command = patched_example("live.DrafterConfig = partial(live.DrafterConfig, max_sessions=3)")
    (outcome,) = run(command, ["scale/drafter-sessions"]).values()
    assert (outcome.verdict, outcome.notes) == (Verdict.PASS, ["concurrent sessions: 3"])


def test_cached_digests_and_contexts_match_the_reference():
    rng = Random(1)
    session = make_session(rng, Model(151_936))
    tokens = tuple(rng.choices(range(151_936), k=600))
    digests = session.digests(tokens)
    for length in rng.sample(range(601), 601):
        assert session.digest_of(tokens[:length]) == digests[length]
        assert context_of(tokens[:length]) == reference.context_of(list(tokens[:length]))
