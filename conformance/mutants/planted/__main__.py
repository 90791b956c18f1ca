"""Reports which injected bugs the suite finds: ``python -m conformance.mutants.planted [--aside | --drawn] [NAME]...``.

Cases run until the first failure, in this order: those that cite the bug's clause, the randomized scenarios
of the affected role, other multi-message cases, and finally single refusals and vectors.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from pathlib import Path

from conformance._extra_scenarios import FAMILY
from conformance.case import Case, load
from conformance.case import Rung as SuiteLevel
from conformance.door.exec import TOGETHER as COLOCATED_ROLES
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.mutants.planted import DIMENSIONS, DRAWN, PLANTED, PRESSURE, kept_aside
from conformance.mutants.planted.errors import Planted
from conformance.mutants.planted.nodes import build_example
from conformance.runner import Options, Result, Runner
from conformance.verdict import Verdict
from dsdproto.registry import Role

JOBS = 4
SCENARIO_BATCHES = 2
"""Number of leading batches that hold randomized scenarios."""


@dataclass(frozen=True)
class SearchResult:
    """The outcome of testing one injected bug.

    :param result: the first case that failed, or None.
    :param asked, left: numbers of cases with and without a conclusive result.
    """

    result: Result | None
    asked: int
    left: int


def batches(role: Role) -> Iterator[list[Case]]:
    """Yield batches of cases in execution order. Leader and voter count as one node.

    The batches are: this role's randomized scenarios, those of the node's other role, multi-message cases against
    a running node, fault injection in a cluster, single invalid messages, and test vectors.
    """
    roles = COLOCATED_ROLES.get(role, (role,))
    relevant = [case for case in load() if case.role in roles]
    scenarios = [case for case in relevant if FAMILY in (case.family, case.serial)]
    live = [case for case in relevant if case.rung is SuiteLevel.LIVE and case not in scenarios]
    # Negative cases that wait for no timer.
    single_refusals = [case for case in live if case.bracket and not case.waits]
    yield [case for case in scenarios if case.role is role]
    yield [case for case in scenarios if case.role is not role]
    yield [case for case in live if case not in single_refusals]
    yield [case for case in relevant if case.rung is SuiteLevel.CHAOS and case not in scenarios]
    yield single_refusals
    yield [case for case in load() if case.rung < SuiteLevel.LIVE]


def likeliest_first(error: Planted) -> list[list[Case]]:
    """Return the batches for a bug, with the cases that cite its clause moved to the front."""
    all_batches = list(batches(Role[error.role.upper()]))
    citing = [case for cases in all_batches for case in cases if error.clause in case.clauses]
    return [citing, *([case for case in cases if error.clause not in case.clauses] for cases in all_batches)]


def find_failing_case(error: Planted, seed: int, limit: float = inf, *, lives: bool = False) -> SearchResult:
    """Build an example node with the bug ``error``, and test it until a case fails or ``limit`` seconds pass.

    :param lives: run only the randomized scenarios, whose ids are ``lives/*``.
    """
    end, num_conclusive, num_inconclusive = time.monotonic() + limit, 0, 0
    with tempfile.TemporaryDirectory(prefix="dsdp-planted-") as directory:
        command = build_example(error, error.example, Path(directory))
        with ExecAdapter(command) as adapter:
            for cases in (
                list(batches(Role[error.role.upper()]))[:SCENARIO_BATCHES] if lives else likeliest_first(error)
            ):
                options = Options(seed, jobs=JOBS, fail_fast=True, limit=end - time.monotonic())
                results = Runner(adapter, options).run(cases)
                failures = [result for result in results if result.outcome.verdict is Verdict.FAIL]
                inconclusive = sum(result.outcome.verdict in (Verdict.SKIP, Verdict.INCONCLUSIVE) for result in results)
                num_conclusive, num_inconclusive = (
                    num_conclusive + len(cases) - inconclusive,
                    num_inconclusive + inconclusive,
                )
                if failures:
                    return SearchResult(failures[0], num_conclusive, num_inconclusive)
    return SearchResult(None, num_conclusive, num_inconclusive)


def cpu_seconds() -> float:
    """Return the CPU seconds used by this process and its finished children."""
    return sum(os.times()[:4])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m conformance.mutants.planted", description=__doc__)
    parser.add_argument("name", nargs="*", help="bugs to test (default: the half that is not held out)")
    parser.add_argument("--aside", action="store_true", help="test the held-out half, for the final measurement")
    parser.add_argument("--drawn", action="store_true", help="test the thirty bugs for randomly sampled requirements")
    parser.add_argument("--lives", action="store_true", help="run only the randomized scenarios (lives/*)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=inf, help="time limit per bug in minutes (default: none)")
    options = parser.parse_args()
    held_out = kept_aside(PLANTED)
    half = sorted(held_out) if options.aside else [name for name in PLANTED if name not in held_out]
    sampled_bugs = {bug.name: bug for bug in DRAWN.values()}
    known = PLANTED | sampled_bugs | {bug.name: bug for _, bug in (*DIMENSIONS.items(), *PRESSURE)}
    names, num_found = options.name or (list(sampled_bugs) if options.drawn else half), 0
    for name in names:
        bug, begin, cpu_before = known[name], time.monotonic(), cpu_seconds()
        found = find_failing_case(bug, options.seed, 60 * options.minutes, lives=options.lives)
        took = f"{cpu_seconds() - cpu_before:.0f} s of CPU time, {time.monotonic() - begin:.0f} s"
        if found.result is None:
            what = f"{found.asked} cases, {found.left} without a result"
            print(f"PASSES  {name}: {bug.does} ({bug.clause}); {what}; {took}", flush=True)
            continue
        num_found += 1
        finding = found.result.outcome.findings[0]
        print(f"found   {name}: {found.result.case.id}, {finding.clause}: {finding.said}; {took}", flush=True)
    print(f"{num_found} of {len(names)} found")
    return int(num_found < len(names))


if __name__ == "__main__":
    sys.exit(main())
