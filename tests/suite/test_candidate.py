"""The core is frozen as the 1.0 candidate: wording may change, but no id, requirement or byte (SPEC.md, 25.1).

To fix a mistake, add a new revision and edit its line in ``spec/candidate.txt`` by hand.
"""

from __future__ import annotations

import re

from conformance.clauses import CORE, read
from conformance.requirements import sentences
from conformance.spec_files import SPEC

FROZEN = SPEC.parent / "spec" / "candidate.txt"


def normative_outline(text: str) -> list[str]:
    """What may not change in a SPEC.md: each clause with its number of requirements, each message with its fields."""
    clauses = [each for each in read(text).values() if each.document == CORE]
    lines = [f"{each.id} r{each.revision} {each.level.name} {len(sentences(each))}" for each in clauses]
    for heading, body in re.findall(r"^#### ([^\n]+)\n\n(.*?)(?=^#|^\*\*)", text, re.M | re.S):
        fields = re.findall(r"^\| (\d+) \| (\w+) \| ([^|]+) \|", body, re.M)
        lines += [heading, *(f"  {' '.join(field)}" for field in fields)]
    return lines


def frozen() -> list[str]:
    return [line for line in FROZEN.read_text("utf-8").splitlines() if not line.startswith("#")]


def test_the_core_is_the_candidate() -> None:
    assert normative_outline(SPEC.read_text("utf-8")) == frozen()


def test_only_wording_may_change() -> None:
    text = SPEC.read_text("utf-8")
    reworded = text.replace("whose item is not a map", "that is not a map")
    assert reworded != text and normative_outline(reworded) == frozen()
    for old, new in (
        ("whose item is not a map.", "whose item is not a map. It MUST say so."),
        ("**B-8** (MUST)", "**B-8r2** (MUST)"),
        ("| 3 | base | bstr 16 |", "| 3 | base | bstr 32 |"),
        ("#### PING (0x06)", "#### PING (0x07)"),
    ):
        assert normative_outline(text.replace(old, new)) != frozen(), new
