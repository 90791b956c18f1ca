"""A node with one role, no extensions and unusual but legal behavior gets no false verdict."""

import shlex
from pathlib import Path

import pytest

from conformance import cli
from conformance.report.model import Report
from conformance.verdict import Verdict
from dsdproto.registry import Role
from tests.suite.nodejs_example import EXAMPLE, needs_node
from tests.support.samples import sampled

pytestmark = needs_node
ROLES = [role.name.lower() for role in Role]


def run(role: str, seed: int, directory: Path, *filters: str) -> Report:
    command = shlex.join(["node", str(EXAMPLE / "main.mjs"), "--minimal", role, "--seed", str(seed)])
    path = directory / "report.json"
    assert cli.main(["run", "--exec", command, "--seed", str(seed), "--quiet", "--json", str(path), *filters]) == 0
    report = Report.load(path)
    assert {case.id: case.suite_violations for case in report.cases if case.suite_violations} == {}
    return report


@pytest.mark.slow
@pytest.mark.parametrize("seed", sampled(range(1, 21), 1))
@pytest.mark.parametrize("role", sampled(ROLES, "client", "drafter", "verifier", "stage"))
def test_minimal_node_passes_its_role(role, seed, tmp_path, capsys):
    run(role, seed, tmp_path, "--role", role)
    assert capsys.readouterr().out.endswith(f"\n{role}: passed\n")


def test_drafter_may_refuse_extension_types_and_width_without_trees(tmp_path):
    cases = ("drafter-link/channel-other-*", "drafter-link/join-here", "drafter/chains-only")
    report = run("drafter", 4, tmp_path, *(f"--case={name}" for name in cases))
    assert report.summary == {"PASS": 4}


def test_client_is_judged_by_its_open_and_not_by_its_configuration(tmp_path):
    report = run("client", 6, tmp_path, "--case=chaos/client-*stop-tokens*", "--case=chaos/client-tells-the-end")
    assert {case.id: case.verdict for case in report.cases} == {
        "chaos/client-minds-stop-tokens": Verdict.SKIP,
        "chaos/client-stop-tokens-after-resume": Verdict.UNSUPPORTED,
        "chaos/client-tells-the-end": Verdict.PASS,
    }


@pytest.mark.parametrize(("seed", "verdict"), [(1, "SKIP"), (5, "PASS")], ids=["unlimited", "short"])
def test_stream_is_filled_only_up_to_a_limit(seed, verdict, tmp_path):
    """With seed 1, the client requests 2**32 - 1 tokens, which would take all memory."""
    assert run("client", seed, tmp_path, "--case=client/block-behind-length").summary == {verdict: 1}


@pytest.mark.slow
@pytest.mark.parametrize("role", ["client", "drafter", "leader", "verifier"])
def test_missing_extensions_are_unsupported(role, tmp_path):
    report = run(role, 1, tmp_path, "--document=quorum", "--document=cluster")
    states = {each.name: each.state for each in report.documents}
    assert (states["quorum"], states["cluster"]) == ("unsupported", "unsupported")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("role", "seed", "case", "verdict"),
    [("leader", 4, "leader/max-payload", "SKIP"), ("voter", 2, "voter/report-just-fits", "PASS")],
)
def test_suite_stays_within_the_smallest_max_payload(role, seed, case, verdict, tmp_path):
    assert run(role, seed, tmp_path, f"--case={case}").summary == {verdict: 1}


@pytest.mark.slow
def test_suite_stays_within_the_smallest_flood_limit(tmp_path):
    """This leader never releases the drafter, so the case sends two PINGs in each of its 100 rounds."""
    assert run("leader", 17, tmp_path, "--case=leader/drafter-released-stays-out").summary == {"SKIP": 1}
