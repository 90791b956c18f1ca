"""Conformance of the Node.js example, which is based only on the documents, through the ``--exec`` interface."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.suite.node_processes import all_cases, third_of_cases
from tests.suite.nodejs_example import EXAMPLE, needs_node
from tests.support.example_adapters import passed_except, run_suite

EXAMPLE_COMMAND = f"node '{EXAMPLE / 'testee.mjs'}'"


@pytest.mark.slow
@needs_node
def test_static_vectors_and_transcripts(tmp_path: Path) -> None:
    """Conformance levels 1 and 2 pass, except for an extension that the example lacks."""
    verdicts = run_suite([EXAMPLE_COMMAND], tmp_path / "report.json", "--level", "1", "--level", "2")
    assert passed_except(verdicts, "guests"), verdicts


@third_of_cases(1)
@needs_node
def test_level_3(part: slice, tmp_path: Path) -> None:
    cases = all_cases()[part]
    named = [word for case in cases for word in ("--case", case.id)]
    found = run_suite([EXAMPLE_COMMAND], tmp_path / "report.json", "--level", "3", *named)["3"]
    assert found.total() == len(cases)
    assert set(found) <= {"PASS", "SKIP", "UNSUPPORTED", "WARN"} and found["SKIP"] <= 2, found
    lacks = ("roles", "websocket", "guests")
    assert found["PASS"] > 0.9 * sum(case.document not in lacks for case in cases)
    results = json.loads((tmp_path / "report.json").read_text())["cases"]
    # The bounds on skips and warnings apply to all cases, and this sample may have none.
    core = [case for case in all_cases()[2::68] if case.document in ("core", "quorum")]
    # Upper-case requirements are optional protocol features.
    required = {case.id for case in core if not any(need.isupper() for need in case.needs)}
    assert {result["verdict"] for result in results if result["id"] in required} == {"PASS"}
    assert found["WARN"] <= 1  # it ignores that a verifier is draining (L-17)


def test_example_uses_only_the_standard_library() -> None:
    sources = sorted(EXAMPLE.glob("*.mjs"))
    assert len(sources) > 20
    for source in sources:
        for name in re.findall(r"^(?:import|export) .*from '([^']+)';$", source.read_text(), re.MULTILINE):
            assert name.startswith("node:") or (EXAMPLE / name).is_file(), f"{source.name} imports {name}"


# Assigns a verifier whose channel cannot be opened, and then advances the timers by an hour.
UNOPENED = """
import { mock } from 'node:test';
import { VerifySeat } from './assignment.mjs';

const contract = {
  prompt: [4, 5],
  max_tokens: 8,
  stop_tokens: [],
  vocabulary_size: 16,
  vocabulary_digest: Buffer.alloc(32),
  sampling: { method: 0, temperature: 0, top_k: 0, top_p: 65536, seed: 1n },
};
mock.timers.enable({ apis: ['setTimeout'] });
const seat = new VerifySeat({}, { session: Buffer.alloc(16), contract, committed: [] }, { openChannel: () => null });
console.log(seat.open());
mock.timers.tick(3600_000);
"""


@needs_node
def test_a_verifier_that_cannot_be_sent_assign_is_not_waited_for() -> None:
    """ASSIGN may exceed the verifier's size limit (clause L-11). A leftover timer used to crash the process."""
    command = ["node", "--input-type=module", "--eval", UNOPENED]
    done = subprocess.run(command, capture_output=True, text=True, cwd=EXAMPLE)
    assert (done.returncode, done.stdout) == (0, "false\n"), done.stderr
