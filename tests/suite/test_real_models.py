"""Conformance of a verifier with a model that the suite does not have, and capacity for only a few sessions."""

import pytest

from conformance.case import load
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.runner import Options, Runner
from conformance.verdict import Verdict
from tests.support.patched_example import patched_example

# Patches for the Python example. Under another name, the suite does not recognize its test model.
RENAMED = "live.offer = lambda *args, offer=live.offer: replace(offer(*args), name='real')"
NO_PROFILE = "live.offer = lambda *args, offer=live.offer: replace(offer(*args), profile=None, profile_text=None)"
# Flips the lowest bit of each verdict's margin where the inserted condition holds, as a rounding error would.
ROUNDING = """
def verify(model, work, seconds, verify=live.verify):
    done = verify(model, work, seconds)
    walks = tuple(replace(walk, margin=walk.margin ^ 1) if {} else walk for walk in done.walks)
    return replace(done, walks=walks)
live.verify = verify
"""
TWO_SESSIONS = "live.VerifierConfig = partial(live.VerifierConfig, max_sessions=2)"
DROP_CAPACITY_MESSAGES = """
from dsdproto.wire.messages import Capacity
def perform(self, effects, perform=live.Node.perform):
    perform(self, [each for each in effects if not isinstance(getattr(each, "message", None), Capacity)])
live.Node.perform = perform
"""


def run(patches, *names):
    """Run the named cases against the patched Python example, with tripled timeouts."""
    with ExecAdapter(patched_example(*patches)) as adapter:
        return Runner(adapter, Options(seed=1, jobs=8, patience=3.0)).run([load()[name] for name in names])


def test_verifier_with_a_profile_is_checked_against_its_own_stream():
    results = run([RENAMED], "verifier/drafts-change-nothing", *(f"pairs/verifier-{n}" for n in range(1, 5)))
    assert {result.outcome.verdict for result in results} == {Verdict.PASS}


def test_batch_dependent_margin_fails_the_invariance_case():
    (result,) = run([RENAMED, ROUNDING.format("done.rows > 1")], "verifier/drafts-change-nothing")
    assert (result.outcome.verdict, result.outcome.findings[0].clause) == (Verdict.FAIL, "S-SAMP-13")


def test_invariance_case_is_unsupported_without_a_profile():
    (result,) = run([RENAMED, NO_PROFILE, ROUNDING.format("done.rows > 1")], "verifier/drafts-change-nothing")
    assert result.outcome.verdict is Verdict.UNSUPPORTED


@pytest.mark.slow
@pytest.mark.parametrize("announced", [True, False])
def test_a_run_keeps_within_two_sessions(announced):
    names = ["verifier/batch-on-a-link", "verifier/chain-right", *(f"pairs/verifier-{n}" for n in range(1, 5))]
    eight, *others = results = run([TWO_SESSIONS, *[DROP_CAPACITY_MESSAGES] * (not announced)], *names)
    assert eight.outcome.verdict is Verdict.SKIP and "more than the 2 sessions" in eight.outcome.reason
    assert {result.outcome.verdict for result in others} == {Verdict.PASS}
    assert any(result.again for result in results) != announced, "only an unannounced limit is ever exceeded"


def test_a_verifier_that_takes_no_session_fails():
    (result,) = run([TWO_SESSIONS.replace("=2", "=0"), DROP_CAPACITY_MESSAGES], "verifier/chain-right")
    assert result.outcome.verdict is Verdict.FAIL
