"""The run on a terminal: progress while it goes on (stderr), a summary at its end (stdout)."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import TextIO

from conformance.case import Case
from conformance.report.groups import Group
from conformance.report.groups import group_failures as alike
from conformance.report.groups import group_skipped as unjudged
from conformance.report.html import headline
from conformance.report.model import Badge, BadgeState, CaseReport, Document, Report
from conformance.runner import LIFE_SECONDS, Result
from conformance.verdict import Verdict

COLOURS = {
    Verdict.PASS: "32", Verdict.FAIL: "1;31", Verdict.WARN: "33", Verdict.INFO: "34", Verdict.UNSUPPORTED: "2",
    Verdict.SKIP: "2", Verdict.XFAIL: "33", Verdict.XPASS: "1;35", Verdict.INCONCLUSIVE: "36", Verdict.ERROR: "1;35",
}  # fmt: skip
BADGES = {BadgeState.PASSED: "32", BadgeState.FAILED: "1;31", BadgeState.KNOWN_FAILURES: "33"}
LOUD = (Verdict.FAIL, Verdict.XPASS, Verdict.ERROR, Verdict.WARN, Verdict.INCONCLUSIVE, Verdict.XFAIL)
SHOWN_VALUE = 200
SHOWN_FAULTS = 25
"""So many are shown in detail, the worst ones at the end, where one reads first. Equal ones are one."""
SHOWN_NAMES, SHOWN_REASONS = 4, 12
BAR = 24


def painted(text: str, colour: str, on: bool) -> str:
    return f"\x1b[{colour}m{text}\x1b[0m" if on and colour else text


def safe(text: str) -> str:
    """A testee's text without what a terminal would obey: "control characters, terminal escapes and markup in them MUST
    NOT take effect when they are displayed" (SEC-3)."""
    return "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text)


class TerminalProgress:
    """One line that is written over on a terminal; elsewhere one line for each case that is not PASS.

    :param verbose: a line for each case in any event.
    """

    def __init__(
        self,
        stream: TextIO,
        *,
        colour: bool,
        verbose: bool = False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._stream, self._colour, self._verbose, self._clock = stream, colour, verbose, clock
        self._live = stream.isatty()
        self._total = self._done = 0
        self._start = 0.0
        self._bad = 0
        self._at_work: dict[str, float] = {}
        """when each case began that has not ended"""
        self._spoke = 0.0

    def begin(self, cases: list[Case]) -> None:
        self._total, self._start = len(cases), self._clock()
        self._spoke = self._start

    def started(self, case: Case) -> None:
        self._at_work[case.id] = self._clock()
        self._show(case.id)
        if not self._live and self._clock() >= self._spoke + LIFE_SECONDS:
            self.waiting()

    def waiting(self) -> None:
        """A sign of life: how far it is, and what takes longest."""
        now = self._clock()
        name, since = min(self._at_work.items(), key=lambda pair: pair[1], default=("", now))
        if self._live:
            self._show(name)
        elif now >= self._spoke + LIFE_SECONDS:
            self._spoke = now
            bad = f", {self._bad} bad" if self._bad else ""
            at = f"; {name} for {now - since:.0f} s" if name else ""
            self._stream.write(f"{self._done} of {self._total} cases{bad} after {now - self._start:.0f} s{at}\n")
            self._stream.flush()

    def finished(self, result: Result) -> None:
        self._done += 1
        self._at_work.pop(result.case.id, None)
        verdict = result.outcome.verdict
        self._bad += verdict in (Verdict.FAIL, Verdict.XPASS, Verdict.ERROR)
        if self._verbose or verdict in LOUD:
            self._wipe()
            reason = f"  {safe(result.outcome.reason)[:SHOWN_VALUE]}" if result.outcome.reason else ""
            mark = painted(f"{verdict:<12}", COLOURS[verdict], self._colour)
            self._stream.write(f"{mark} {result.case.id}{reason}\n")
            self._spoke = self._clock()
        self._show(result.case.id)

    def end(self) -> None:
        self._wipe()
        self._stream.flush()

    def _show(self, name: str) -> None:
        if self._live and self._total:
            from tqdm import tqdm  # Only a terminal needs it.

            note, seconds = f"{self._bad} bad, " * bool(self._bad) + name[:50], self._clock() - self._start
            layout = f"{{bar:{BAR}}} {{n}}/{{total}} {{elapsed}}{{postfix}}"
            meter = tqdm.format_meter(self._done, self._total, seconds, bar_format=layout, postfix=note)
            self._stream.write(f"\r\x1b[K{meter}")
        self._stream.flush()

    def _wipe(self) -> None:
        if self._live:
            self._stream.write("\r\x1b[K")


def summary(report: Report, *, colour: bool) -> str:
    """What is left to read when the run is over."""
    testee, run = report.testee, report.run
    lines = [
        f"{safe(testee.name)} {safe(testee.version)} by {report.suite.name} {report.suite.version}, "
        f"DSDP version {report.spec.protocol} ({_clauses(report)}), "
        f"seed {run.seed}",
        "",
    ]
    loud = sorted(
        alike(case for case in report.cases if case.verdict in LOUD),
        key=lambda group: LOUD.index(group.verdict),
        reverse=True,
    )
    brief = loud[: max(0, len(loud) - SHOWN_FAULTS)]
    if brief:
        lines += [
            f"{painted(group.verdict.value, COLOURS[group.verdict], colour)} {group.names(SHOWN_NAMES)}"
            for group in brief
        ]
        lines += [f"({len(brief)} more than are shown in detail; see the report files)", ""]
    for group in loud[len(brief) :]:
        lines += [*detail(group, colour, report.held_by(group.first)), ""]
    if quiet := unjudged(report.cases):
        lines += ["not judged:", *(_reason(group, colour) for group in quiet[:SHOWN_REASONS])]
        lines += [f"  ({len(quiet) - SHOWN_REASONS} more reasons; see the report files)"] * (len(quiet) > SHOWN_REASONS)
        lines.append("")
    if again := [case for case in report.cases if case.again]:
        lines.append("retried, because timing may have caused the first result:")
        lines += [_again(case, colour) for case in again[:SHOWN_REASONS]]
        lines += [f"  ({len(again) - SHOWN_REASONS} more; see the report files)"] * (len(again) > SHOWN_REASONS)
        lines.append("")
    lines += [_badge(badge, colour) for badge in report.badges if badge.total]
    if documents := [each for each in report.documents if each.state is not BadgeState.NOT_RUN]:
        lines += ["", f"by document, as {', '.join(report.judged_roles) or 'no role'}:"]
        lines += [_document(each, colour) for each in documents]
    if report.pairs:
        shares = (f"{safe(of.scenario)} {len(of.reached)}/{len(of.reached + of.missed)}" for of in report.pairs)
        lines += ["", f"pairs of conditions reached: {', '.join(shares)}"]
    counts = "  ".join(
        painted(f"{count} {name}", COLOURS[Verdict(name)], colour) for name, count in report.summary.items()
    )
    counts += f"  {len(report.deselected)} not selected" * bool(report.deselected)
    result = painted(headline(report), "1;32" if report.passed else "1;31", colour)
    lines += ["", f"{counts}   in {run.seconds:.1f} s", result]
    lines += [f"  --strict: {safe(item)}" for item in report.strict_failures[:SHOWN_REASONS]]
    for each in report.role_verdicts:
        lines.append(painted(f"{safe(each.role)}: {each.state.value}", BADGES.get(each.state, ""), colour))
        lines += [f"  {safe(item)}" for item in each.remaining]
    return "\n".join(lines) + "\n"


def _clauses(report: Report) -> str:
    """By which the testee was judged."""
    spec = report.spec
    name = f"those of {safe(spec.judged_by)}" if spec.judged_by else spec.digest[:12]
    return f"{spec.clauses} clauses, {name}"


def _badge(badge: Badge, colour: bool) -> str:
    state = painted(f"{badge.state.value:<14}", BADGES.get(badge.state, ""), colour)
    return f"  level {badge.rung}  {badge.title:<20} {state} {badge.text}"


def _document(document: Document, colour: bool) -> str:
    state = painted(f"{document.state.value:<14}", BADGES.get(document.state, ""), colour)
    return f"  {document.name + ':':<11} {state} {safe(document.text)}"


def _reason(group: Group, colour: bool) -> str:
    name = painted(f"{group.verdict.value:<11}", COLOURS[group.verdict], colour)
    alone = "" if len(group.cases) > 1 else f"  ({group.first.id})"
    return f"  {name} {len(group.cases):>4}  {safe(group.first.reason)}{alone}"


def _again(case: CaseReport, colour: bool) -> str:
    name = painted(f"{case.verdict.value:<12}", COLOURS[case.verdict], colour)
    return f"  {name} {case.id}: at first {_short(case.again)}"


def detail(group: Group, colour: bool, holds: Mapping[str, str]) -> list[str]:
    """What went wrong in these cases, and the line that asks the first of them again.

    :param holds: sentences by id of the requirements that the first one holds.
    """
    case = group.first
    verdict = painted(case.verdict.value, COLOURS[case.verdict], colour)
    if len(group.cases) > 1:
        lines = [f"{verdict} {len(group.cases)} cases in the same way: {group.names(SHOWN_NAMES)}"]
    else:
        lines = [f"{verdict} {case.id}: {case.title}"]
    for finding in case.findings:
        lines.append(f"  {finding.rule}: {safe(finding.said)}")
        if finding.wanted or finding.got:
            lines += [f"    wanted {_short(finding.wanted)}", f"    got    {_short(finding.got)}"]
    lines += [f"  {safe(line)}" for line in case.last_messages]
    if not case.findings or case.verdict in (Verdict.XFAIL, Verdict.XPASS):
        lines.append(f"  {safe(case.reason)}")
    lines += [f"  requirement {name}: {safe(holds[name])}" for name in list(holds)[:SHOWN_NAMES]]
    lines += [f"  other requirements: {', '.join(list(holds)[SHOWN_NAMES:])}"] * (len(holds) > SHOWN_NAMES)
    lines += [f"  note: {safe(note)}" for note in case.notes]
    if case.trace:
        lines += [f"  {safe(line)}" for line in case.trace.rstrip().splitlines()[-6:]]
    return [*lines, f"  declared at {safe(case.source)}", f"  again: {case.reproduce}"]


def _short(value: str) -> str:
    value = safe(value) or "nothing"
    return value if len(value) <= SHOWN_VALUE else f"{value[:SHOWN_VALUE]} ... ({len(value)} characters)"
