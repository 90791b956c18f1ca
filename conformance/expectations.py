"""Known failures: a TOML file that says which cases are expected to go wrong, how, and why.

    ["verify/verdict-names-deepest"]
    verdict = "FAIL"          # or "WARN" or "INCONCLUSIVE"; FAIL where it is left out
    reason = "issue 12: ties are broken by the highest id"
    revision = 1              # optional: of the case; the entry is refused when the case has another one by now

A case that goes wrong as its entry says is XFAIL. One that passes is XPASS and fails the run: the entry has to go.

An entry may also name a pattern (`["pairs/*"]`) or a clause (`["D-6"]`). Cases that such an entry covers may pass.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from conformance.case import Case
from conformance.clauses import known as known_clauses
from conformance.verdict import Outcome, Verdict
from dsdproto.errors import DsdpError

EXPECTABLE = (Verdict.FAIL, Verdict.WARN, Verdict.INCONCLUSIVE)
KEYS = {"verdict", "reason", "revision"}
DEFAULT_SEED = 1
"""Used with an expectations file, because the scenario behind a generated case's id depends on the seed."""


class ExpectationsError(DsdpError):
    """The file cannot be used; the text says where it is wrong and what to write instead."""


@dataclass(frozen=True)
class Expectation:
    verdict: Verdict
    reason: str


def read(path: Path, cases: Iterable[Case]) -> dict[str, Expectation]:
    """Expectations by case id, pattern or clause id. Raises ExpectationsError."""
    try:
        content = tomllib.loads(path.read_text("utf-8"))
    except OSError as error:
        raise ExpectationsError(f"{path}: {error.strerror}") from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ExpectationsError(f"{path}: {error}") from error
    known = {case.id: case for case in cases}
    return {name: _entry(f"{path}: [{name!r}]", name, known, entry) for name, entry in content.items()}


def _entry(where: str, name: str, cases: Mapping[str, Case], entry: Any) -> Expectation:
    case = cases.get(name)
    if case is None and name not in known_clauses() and not any(fnmatchcase(case_id, name) for case_id in cases):
        raise ExpectationsError(f"{where}: there is no such case or clause; `dsdp-conformance list` shows them")
    if not isinstance(entry, Mapping):
        raise ExpectationsError(f"{where}: expected a table with `verdict` and `reason`")
    if unknown := sorted(entry.keys() - KEYS):
        raise ExpectationsError(f"{where}: unknown key {', '.join(unknown)}; valid keys: {', '.join(sorted(KEYS))}")
    reason = entry.get("reason")
    if not isinstance(reason, str) or not reason.strip():
        raise ExpectationsError(f"{where}: `reason` is missing: explain why this result is expected")
    verdict = entry.get("verdict", "FAIL")
    if verdict not in EXPECTABLE:
        raise ExpectationsError(f"{where}: verdict {verdict!r} cannot be expected; use one of {', '.join(EXPECTABLE)}")
    if case is None and "revision" in entry:
        raise ExpectationsError(f"{where}: `revision` applies only to a single case; remove it")
    if name in known_clauses() and verdict == Verdict.INCONCLUSIVE:
        raise ExpectationsError(f"{where}: an inconclusive case violates no clause; name the case or a pattern")
    if case is not None and (revision := entry.get("revision", case.revision)) != case.revision:
        raise ExpectationsError(
            f"{where}: written for revision {revision}, but the case now has revision {case.revision}: check whether "
            f"it still fails, then set `revision = {case.revision}` or remove the entry"
        )
    return Expectation(Verdict(verdict), reason.strip())


def expectation_for(case_id: str, outcome: Outcome, entries: Mapping[str, Expectation]) -> Expectation | None:
    """Return the entry for a case's outcome: its own, that of a pattern, or those of the violated clauses."""
    if case_id in entries:
        return entries[case_id]
    for pattern, entry in entries.items():
        if entry.verdict is outcome.verdict and fnmatchcase(case_id, pattern):
            return entry
    # Every violated clause must be listed, so that a known failure cannot hide a new one.
    violated = dict.fromkeys(finding.clause for finding in outcome.findings)
    listed = [entries[clause] for clause in violated if clause in entries]
    if len(listed) == len(violated) and any(entry.verdict is outcome.verdict for entry in listed):
        return Expectation(outcome.verdict, "; ".join(entry.reason for entry in listed))
    return None


def unused(entries: Iterable[str], outcomes: Mapping[str, Outcome]) -> list[str]:
    """Return the patterns and clauses that cover no known failure among ``outcomes``, which are by case id."""
    failures = {case_id: outcome for case_id, outcome in outcomes.items() if outcome.verdict is Verdict.XFAIL}
    used = {*failures, *(finding.clause for outcome in failures.values() for finding in outcome.findings)}
    groups = [name for name in entries if name in known_clauses() or set(name) & set("*?[")]
    return [name for name in groups if not any(fnmatchcase(each, name) for each in used)]


def applied(outcome: Outcome, expectation: Expectation | None) -> Outcome:
    """The outcome in the light of what was expected. Verdicts that judge nothing stay as they are."""
    if expectation is None:
        return outcome
    if outcome.verdict == expectation.verdict:
        return replace(outcome, verdict=Verdict.XFAIL, reason=f"expected: {expectation.reason}")
    if outcome.verdict in (Verdict.PASS, Verdict.INFO):
        reason = f"passes, though {expectation.verdict} is expected ({expectation.reason}): remove the entry"
        return replace(outcome, verdict=Verdict.XPASS, reason=reason)
    return outcome
