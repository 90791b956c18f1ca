"""The kit of the live cases: what its mocks may judge, its refusal tables, and the released names of its modules."""

import ast
import re
from pathlib import Path

import pytest
import trio

import conformance
from conformance.case import CASES, load
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import Recovery
from dsdproto.registry import ErrorCode, Role

SUITE = Path(conformance.__file__).parent
# For each mock, the clauses that it may cite, as (comparisons with TM-1's answer, comparisons with the case's script).
# A rule that holds in every case belongs in conformance/referee.
MOCK_CLAUSES = {
    "live/_kit/mock.py": ("", "S-12 S-13"),
    "live/_kit/verifier.py": ("S-17", ""),
    "live/_kit/drafter.py": ("S-17", ""),
    "live/_kit/voter.py": ("S-17", ""),
    "live/_kit/client.py": ("S-8 S-9 S-17 S-23", "Q-50 Q-51 S-10"),
    "live/_kit/leader/drafting.py": ("", "D-1 D-16"),
    "live/_kit/leader/verifying.py": (
        "S-5 S-7 S-9 S-16 S-23 S-SAMP-9 S-SAMP-12 S-SAMP-13 SC-2 V-4 V-10 V-22 V-23",
        "V-15",
    ),
    "live/_kit/leader/voting.py": ("", "Q-17 Q-24"),
    "live/_kit/leader/serving.py": ("S-11", "K-1 Q-50"),
    "live/_kit/head.py": ("S-TM1-6", "LY-2 LY-5 SQ-1"),
    "live/_kit/pool.py": ("S-TM1-7", "SQ-6"),
    "chaos/reader.py": ("S-8 S-9 S-17", "E-1 E-2 L-3 L-4 Q-1 Q-40 Q-50 S-1 S-19"),
}


def cited_clauses(source):
    """Return the clauses in the failures that a module raises, in variables named `clause`, and in tables of checks."""
    cited = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and re.search(r"(Failed|Wrong|trial\.expect(_code)?)$", ast.unparse(node.func)):
            cited.append(node.args[0])
        elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "clause":
            cited.append(node.value)
        elif isinstance(node, ast.For) and "clause" in ast.unparse(node.target):
            cited.append(node.iter)
    return {clause for node in cited for clause in re.findall(r"'([A-Z][A-Z\d-]*-\d+)'", ast.unparse(node))}


@pytest.mark.parametrize("path", MOCK_CLAUSES)
def test_mocks_compare_only_with_the_test_model_and_their_script(path):
    assert cited_clauses((SUITE / path).read_text("utf-8")) == set(" ".join(MOCK_CLAUSES[path]).split())


def test_each_row_of_a_refusal_table_is_a_case(monkeypatch):
    monkeypatch.setattr(CASES, "_cases", {})
    calls = []

    async def script(t, row, after=None, *, rounds):
        calls.append((row.clause, row.invalid, row.codes, after, rounds))

    rows = [
        Refusal("one", "First", "V-2 V-4", 1, ErrorCode.MESSAGE_INVALID),
        Refusal("two", "Second", "V-5", 2, rounds=0, since="draft-2", repeat=[]),
    ]
    refusals(script, "verifier/x-", also="E-3", title="{title}!", rounds=3, repeat=[Recovery.REASSIGNMENT], rows=rows)
    assert [(each.id, each.title, each.clauses, each.role, each.since) for each in CASES] == [
        ("verifier/x-one", "First!", ("V-2", "V-4", "E-3"), Role.VERIFIER, ""),
        ("verifier/x-one-after-reassignment", "First! (after a reassignment)", ("V-2", "V-4", "E-3"), Role.VERIFIER,
         "draft-6"),
        ("verifier/x-two", "Second!", ("V-5", "E-3"), Role.VERIFIER, "draft-2"),
    ]  # fmt: skip
    for each in CASES:
        trio.run(each.check, None)
    first = ("V-2", 1, (ErrorCode.MESSAGE_INVALID,))
    assert calls == [(*first, None, 3), (*first, Recovery.REASSIGNMENT, 3), ("V-5", 2, (), None, 0)]


def test_a_refusal_reports_the_line_of_its_row():
    path, line = load()["verifier/verify-round-zero"].source.split(":")
    assert 'Refusal("round-zero"' in (SUITE.parent / path).read_text("utf-8").splitlines()[int(line) - 1]
