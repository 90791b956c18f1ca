"""`conformance/dimensions.toml` accounts for every clause, and names cases that exist."""

import re
import tomllib
from fnmatch import fnmatchcase

import pytest

from conformance.case import load
from conformance.clauses import known
from tests.support.printed_commands import ROOT

KINDS = tomllib.loads((ROOT / "conformance" / "dimensions.toml").read_text("utf-8"))
STATELESS = KINDS.pop("stateless").split()
ENTRIES = [entry for entries in KINDS.values() for entry in entries]
PRESSURES = {"limit", "reuse", "stall"}


def test_every_clause_has_an_entry_or_is_stateless():
    listed = {clause for entry in ENTRIES for clause in entry["clauses"].split()}
    assert list(KINDS) == ["identifier", "counter", "buffer", "timer", "ordering"]
    assert sorted([*listed, *STATELESS]) == sorted(known())


def test_no_stateless_clause_speaks_of_time_or_queues():
    words = re.compile(r"\b(seconds|minutes|timeout|expires|unanswered|outstanding|queue|increment)")
    assert [clause for clause in STATELESS if words.search(known()[clause].text)] == []


@pytest.mark.parametrize("entry", ENTRIES, ids=lambda entry: entry["what"])
def test_an_entry_has_cases_or_states_its_gap(entry):
    assert entry.keys() <= {"what", "clauses", "gap", *PRESSURES}
    patterns = [pattern for pressure in PRESSURES for pattern in entry.get(pressure, "").split()]
    assert patterns or "gap" in entry
    assert [pattern for pattern in patterns if not any(fnmatchcase(case.id, pattern) for case in load())] == []
