"""Every MUST sentence has a mutant that violates it or a documented exemption."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from conformance.clauses import known
from conformance.requirements import faults, sentences, tables

C5 = {"C-5": known()["C-5"]}
# By MUST sentence: a quote that identifies it, and the mutants that violate it or the reason for its exemption.
VALID_TABLE: dict[str, dict[str, Any]] = {
    "C-5.1": {"quote": "IDENTITY_MISMATCH", "nodes": ["hello-any-node-id"]},
    "C-5.2": {"quote": "CLUSTER_MISMATCH", "nodes": ["hello-any-cluster"]},
    "C-5.3": {"quote": "HANDSHAKE_TIMEOUT", "excuse": "nobody can wait as long as that"},
}


def test_each_requirement_has_a_mutant_or_an_exemption() -> None:
    """`dsdp-conformance selftest` checks that the suite catches each of these mutants."""
    assert faults(known(), tables()) == []


def test_clause_is_split_into_sentences() -> None:
    text = (
        "It explains. A node MUST count 1, 2, ... for 0.1 s (section 4.2). It MAY rest. `x` MUST NOT be:\n\n"
        "```\nMUST. MUST.\n```\n\n1. Then it MUST stop."
    )
    assert sentences(replace(known()["C-5"], text=text)) == {
        "C-5.1": "A node MUST count 1, 2, ... for 0.1 s (section 4.2).",
        "C-5.2": "`x` MUST NOT be:",
        "C-5.3": "Then it MUST stop.",
    }


def test_a_sentence_that_is_added_is_noticed() -> None:
    assert faults(C5, VALID_TABLE) == []
    clause = C5["C-5"]
    behind = faults({"C-5": replace(clause, text=f"{clause.text} It MUST smile.")}, VALID_TABLE)
    assert behind == ["C-5.4: neither a mutant nor an exemption: It MUST smile."]
    before = faults({"C-5": replace(clause, text=f"It MUST smile. {clause.text}")}, VALID_TABLE)
    assert [line.partition(":")[0] for line in before] == ["C-5.1", "C-5.2", "C-5.3", "C-5.4"]


@pytest.mark.parametrize(
    ("name", "entry", "fault"),
    [
        ("C-5.4", {"quote": "x"}, "no such requirement"),
        ("C-5.3", {"quote": "HANDSHAKE_TIMEOUT"}, "neither a mutant nor an exemption"),
        ("C-5.3", {**VALID_TABLE["C-5.3"], "quote": "MUST"}, "also matches another sentence"),
        ("C-5.3", {**VALID_TABLE["C-5.3"], "excuse": "hard"}, "without an adequate reason"),
        ("C-5.3", {**VALID_TABLE["C-5.3"], "node": "x"}, "unknown key 'node'"),
        ("C-5.3", {**VALID_TABLE["C-5.3"], "same": ["C-5.1"]}, "`excuse` cannot be combined"),
        ("C-5.3", {"quote": "HANDSHAKE_TIMEOUT", "nodes": ["nobody"]}, "there is no mutant nobody"),
        ("C-5.3", {"quote": "HANDSHAKE_TIMEOUT", "nodes": ["tls-tickets"]}, "tls-tickets breaks T-7"),
        ("C-5.3", {"quote": "HANDSHAKE_TIMEOUT", "nodes": ["hello-any-cluster"]}, "listed for another requirement"),
        ("C-5.2", {"quote": "CLUSTER_MISMATCH", "same": ["C-5.3"]}, "C-5.3, which has no case"),
    ],
)
def test_faults_of_a_table_are_found(name: str, entry: dict[str, Any], fault: str) -> None:
    found = faults(C5, {**VALID_TABLE, name: entry})
    assert [line for line in found if line.startswith(f"{name}: ") and fault in line], found
