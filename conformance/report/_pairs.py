"""Computes the pairwise coverage of a run: which pairs of conditions its `pairs/*` cases reached."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from conformance.live._kit.pairwise import Pair, Scenario, pairs_in, play_row
from conformance.report.model import PairCoverage
from conformance.runner import Result
from conformance.verdict import Verdict


def pair_coverage(results: Iterable[Result]) -> list[PairCoverage]:
    """Return an entry for each scenario that was judged. Only cases that passed count as reaching their pairs."""
    reached: dict[type[Scenario], set[Pair]] = {}
    for result in results:
        check, verdict = result.case.check, result.outcome.verdict
        if isinstance(check, partial) and check.func is play_row and verdict.ran:
            scenario, passed = check.keywords["scenario"], verdict is Verdict.PASS
            reached.setdefault(scenario, set()).update(pairs_in(result.reached if passed else ()))
    return [PairCoverage(each.name, _named(pairs), _named(each.pairs() - pairs)) for each, pairs in reached.items()]


def _named(pairs: Iterable[Pair]) -> list[str]:
    return sorted(" + ".join(f"{factor}: {value}" for factor, value in sorted(pair)) for pair in pairs)
