"""What the subcommands of ``dsdp-conformance`` do. Each takes the parsed options and gives the exit status."""

from __future__ import annotations

import argparse
import itertools
import json
import os
import secrets
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from conformance import _extra_scenarios as stories
from conformance import case as cases
from conformance._implementation_order import in_order
from conformance._rerun import check_rerun_commands
from conformance.case import Level, Registry, Rung
from conformance.clauses import DOCUMENTS, Clause, known
from conformance.coverage import coverage
from conformance.expectations import DEFAULT_SEED, unused
from conformance.expectations import read as read_expectations
from conformance.mutants.results import SelfTest
from conformance.report._strict import apply_strict
from conformance.report.compare import compare
from conformance.report.compare import text as comparison_text
from conformance.report.make import machine, now, report
from conformance.report.model import Report, ReportError, built, plain
from conformance.report.terminal import TerminalProgress, summary
from conformance.requirements import HELD, Requirement, requirements
from conformance.runner import Options, Runner
from conformance.selection import Selection
from conformance.testee import Door
from conformance.verdict import Verdict
from dsdproto.errors import DsdpError
from dsdproto.registry import Role
from dsdpsystem._processes import quoted

PASSED, FAILED, USAGE, INTERRUPTED = 0, 1, 2, 130
PROG = "dsdp-conformance"
CERTIFICATES = Path("dsdp-conformance-certificates")
"""Where `issue` puts them and `run --dial` looks for them."""


def run(options: argparse.Namespace) -> int:
    from conformance.versions import NOW, load, said

    version = load(options.spec)
    everything = _registry()
    registry = said(everything, version)
    applicable = {case.id for case in registry}
    selection = _selection(options)
    if options.dial and not selection.rungs:
        selection = replace(selection, rungs=(Rung.LIVE,))  # the others have nothing to ask a node that already runs
    if options.exec is not None and len(options.exec) > 1:
        if set(selection.rungs) - {Rung.CHAOS}:
            raise DsdpError("several --exec form a mixed cluster, which needs --level 4; pass one for other levels")
        selection = replace(selection, rungs=(Rung.CHAOS,))
    chosen = _chosen(registry, selection, options)
    expectations = read_expectations(options.expect, everything) if options.expect else {}
    fixed_seed = options.expect is not None and options.seed is None
    seed = DEFAULT_SEED if fixed_seed else _seed(options)
    how = Options(
        seed,
        options.patience,
        options.jobs,
        options.fail_fast or options.first,
        one_by_one=options.first,
        limit=60 * options.limit * options.patience,
        expectations=expectations,
        clauses=version.clauses,
        # A running node remembers session ids, so the same scenarios need new ones in each run.
        repeat=secrets.randbelow(1 << 32) if fixed_seed and options.dial else 0,
    )
    progress = _progress(options, seed)
    started, begin = now(), time.monotonic()
    with _door(options) as door:
        about = door.about()
        if selection.roles:
            chosen = _chosen(registry, replace(selection, supports=about.supports), options)
        if options.dial and options.certificates != CERTIFICATES:
            about = replace(about, door=f"{about.door} --certificates {quoted(str(options.certificates))}")
        if version.name != NOW:
            about = replace(about, door=f"{about.door} --spec {version.name}")
        runner = Runner(door, how, progress)
        results = runner.run(chosen)
        if not runner.interrupted:
            repeats = (replace(how, confirm=False, repeat=number) for number in itertools.count(how.repeat + 1))
            stories.explain(results, lambda case: Runner(door, next(repeats)).run([case])[0])
    made = report(
        results,
        about,
        how,
        started=started,
        seconds=time.monotonic() - begin,
        command=options.command_line,
        platform=machine(),
        interrupted=runner.interrupted,
        keep=options.wire,
        suite=registry,
        roles=selection.roles,
        judged_by="" if version.name == NOW else version.name,
        newer=[case for case in everything if case.id not in applicable],
    )
    if not runner.interrupted:
        by_id = {case.id: case for case in chosen}

        def run_alone(case_id: str) -> Verdict:
            with _door(options) as fresh:
                return Runner(fresh, next(repeats)).run([by_id[case_id]])[0].outcome.verdict

        whole_run = options.command_line + (f" --seed {seed}" if options.seed is None else "")
        with suppress(DsdpError, KeyboardInterrupt):  # The results stand, even if the node does not start again.
            made = check_rerun_commands(made, run_alone, whole_run)
    made = _with_selftest(made, options.selftest)
    if options.strict:
        made = apply_strict(made, results, selection)
    for name in unused(expectations, {result.case.id: result.outcome for result in results}):
        print(f"{options.expect}: [{name!r}] matched no failure in this run; remove it if it is fixed", file=sys.stderr)
    if options.json:
        made.save(options.json)
    _render(made, options)
    print(summary(made, colour=_colour(sys.stdout)), end="")
    if runner.interrupted == "interrupted":
        return INTERRUPTED
    return PASSED if made.passed else FAILED


def _chosen(registry: Registry, selection: Selection, options: argparse.Namespace) -> list[cases.Case]:
    chosen = selection.of([*registry, *stories.cases_by_id(registry, selection.ids)])
    if options.exec is None and options.dial is None:
        # Whoever has these commands alone is asked nothing else.
        chosen = [case for case in chosen if case.joining]
        if not chosen:
            raise DsdpError("none of the selected cases tests joining: also specify a node with --exec or --dial")
    chosen += stories.extra_cases(chosen, options.stories)
    return in_order(chosen, selection.roles) if options.first else chosen


def matrix(options: argparse.Namespace) -> int:
    from conformance._matrix import rendering, running

    seed = _seed(options)
    made = running.run(
        options.exec,
        Options(seed, options.patience, options.jobs, limit=60 * options.limit * options.patience),
        command_line=options.command_line,
        documents=options.document,
        ids=options.case,
        progress=_progress(options, seed),
    )
    if options.json:
        options.json.write_text(json.dumps(plain(made), indent=1, ensure_ascii=False) + "\n", "utf-8")
    if options.html:
        options.html.write_text(rendering.page(made), "utf-8")
    print(rendering.text(made, colour=_colour(sys.stdout)), end="")
    if made.run.interrupted == "interrupted":
        return INTERRUPTED
    return PASSED if made.passed else FAILED


def _seed(options: argparse.Namespace) -> int:
    return secrets.randbelow(1 << 32) if options.seed is None else int(options.seed)


def _progress(options: argparse.Namespace, seed: int) -> TerminalProgress | None:
    if options.quiet:
        return None
    print(f"seed {seed}", file=sys.stderr)
    return TerminalProgress(sys.stderr, colour=_colour(sys.stderr), verbose=options.verbose)


def _door(options: argparse.Namespace) -> Door:
    from conformance.door.joining import JoinDoor

    return JoinDoor(options.token_command, options.join_command, _node_door(options), options.fleet_command)


def _node_door(options: argparse.Namespace) -> Door | None:
    """The door of the node itself; None: only joining is under test."""
    if options.exec is not None:
        from conformance.door.exec import ExecDoor
        from conformance.door.mixed import MixedAdapter as MixedDoor

        doors = [ExecDoor(command, patience=options.patience) for command in options.exec]
        return doors[0] if len(doors) == 1 else MixedDoor(doors)
    if options.dial is None:
        return None
    from conformance.door.dial import Dial, DialDoor, parse_address
    from conformance.reach.pki import Authority

    dial = Dial.at(options.dial, Authority.load(options.certificates))
    roles = tuple(Role[name.upper()] for name in options.role)
    return DialDoor(dial, roles, tuple(parse_address(text) for text in options.listen), options.patience)


def _registry() -> Registry:
    return cases.load()


def _selection(options: argparse.Namespace) -> Selection:
    return Selection(
        rungs=tuple(Rung(rung) for rung in options.rung),
        roles=tuple(Role[name.upper()] for name in options.role),
        ids=tuple(options.case),
        sections=tuple(options.section),
        clauses=tuple(options.clause),
        levels=tuple(Level[name] for name in options.level),
        documents=tuple(options.document),
    )


def _colour(stream: object) -> bool:
    return bool(getattr(stream, "isatty", bool)()) and not os.environ.get("NO_COLOR")


# ---------------------------------------------------------------- list


def listing(options: argparse.Namespace) -> int:
    registry = _registry()
    if options.uncovered:
        return _uncovered(registry, options.json)
    if options.show_clauses:
        return _clauses(registry, options)
    chosen = _selection(options).of(registry)
    if options.json:
        keys = ("id", "title", "clauses", "revision", "bracket", "needs", "source", "document")
        entries = [
            {key: getattr(case, key) for key in keys}
            | {"rung": int(case.rung), "level": case.level.name, "role": case.role.name.lower() if case.role else ""}
            for case in chosen
        ]
        print(json.dumps(plain(entries), indent=1))
        return PASSED
    for rung in Rung:
        here = [case for case in chosen if case.rung is rung]
        if here:
            print(f"level {int(rung)}: {rung.title} ({len(here)} cases)")
            width = max(len(case.id) for case in here)
            for case in here:
                print(f"  {case.id:<{width}}  {case.level.name:<6}  {case.title}  [{' '.join(case.clauses)}]")
    return PASSED


def _clauses(registry: Registry, options: argparse.Namespace) -> int:
    table = coverage(registry)
    chosen = [
        clause
        for clause in known().values()
        if (not options.level or clause.level.name in options.level)
        and (not options.document or clause.document in options.document)
        and (not options.clause or clause.id in options.clause)
        and (not options.section or any(f"{clause.section}.".startswith(f"{section}.") for section in options.section))
    ]
    if options.json:
        entries = [
            clause.to_json()
            | {"cases": table.cases.get(clause.id, ()), "excused": table.excused.get(clause.id, "")}
            | _as_json(_own(clause))
            for clause in chosen
        ]
        print(json.dumps(entries, indent=1, ensure_ascii=False))
        return PASSED
    for clause in chosen:
        count = len(table.cases.get(clause.id, ()))
        tested = f"{count} case{'s' * (count != 1)}" if count else "excused" if clause.id in table.excused else "-"
        words = clause.title or clause.text.partition(". ")[0][:80]
        print(f"{clause.id:<10} r{clause.revision} {clause.level.name:<6} {clause.section:<5} {tested:<9} {words}")
        for each in _own(clause) if options.clause else ():
            _show(each)
    return PASSED


def _own(clause: Clause) -> list[Requirement]:
    return [each for each in requirements().values() if each.clause.id == clause.id]


def _as_json(own: list[Requirement]) -> dict[str, object]:
    keys = ("id", "text", "situations", "same")
    return {"requirements": plain([{key: getattr(each, key) for key in keys} for each in own])}


def _show(each: Requirement) -> None:
    print(f"  {each.id}  {each.text}")
    for one in each.situations:
        print(f"      {one.name or 'always'}: {' '.join(one.cases) or f'excused. {one.excuse}'}")
    if each.same:
        print(f"      as {', '.join(each.same)}")


def _uncovered(registry: Registry, as_json: bool) -> int:
    table = coverage(registry)
    musts = [clause for clause in table.uncovered if clause.level is Level.MUST]
    lacking = table.open_requirements
    if as_json:
        found = dict.fromkeys([*table.uncovered, *(each.clause for each in lacking)])
        entries = [clause.to_json() | _as_json([each for each in lacking if each.clause == clause]) for clause in found]
        print(json.dumps(entries, indent=1, ensure_ascii=False))
    else:
        for clause in table.uncovered:
            print(f"{clause.id:<10} {clause.level.name:<6} {clause.section:<5} {clause.title or clause.text[:80]}")
        for each in lacking:
            print(f"{each.id:<10} MUST   {each.clause.section:<5} {each.text}")
        total = sum(clause.level is Level.MUST for clause in known().values())
        print(f"{len(musts)} of {total} MUST clauses have neither a case nor an exemption")
        held = f"requirements of {' and '.join(HELD)}"
        print(f"{len(lacking)} of {len(requirements())} {held} have neither a mutation test nor an exemption")
    return FAILED if musts or lacking else PASSED


# ---------------------------------------------------------------- vectors


def vectors(options: argparse.Namespace) -> int:
    from conformance.static.vectors import files, load

    families = options.family or files()
    if unknown := [name for name in families if name not in files()]:
        raise DsdpError(f"unknown vector family {unknown[0]!r}; choose from {', '.join(files())}")
    if options.write:
        options.write.mkdir(parents=True, exist_ok=True)
        for name in families:
            lines = ",\n".join(json.dumps(each) for each in load(name))
            (options.write / f"{name}.json").write_text(f'{{"vectors": [\n{lines}\n]}}\n', "utf-8")
        print(f"{sum(len(load(name)) for name in families)} vectors in {len(families)} files: {options.write}")
    elif options.family:
        print(json.dumps([each for name in families for each in load(name)], indent=1))
    else:
        for name in families:
            cited = dict.fromkeys(clause for each in load(name) for clause in each["clauses"])
            print(f"{name:<12} {len(load(name)):>5}  {' '.join(cited)}")
        print(f"{'all':<12} {sum(len(load(name)) for name in families):>5}")
    return PASSED


# ---------------------------------------------------------------- judge


def judge(options: argparse.Namespace) -> int:
    from conformance.referee.capture import check_file as judged

    total = breaches = 0
    for name, found in judged(options.capture):
        total += 1
        breaches += len(found)
        for breach in found:
            print(f"{name}: {breach.clause}: {breach.said}")
            for word, text in (("wanted", breach.wanted), ("got", breach.got)):
                if text:
                    print(f"    {word}: {text}")
    print(f"{total} session{'s' * (total != 1)} judged, {breaches or 'no'} breach{'es' * (breaches != 1)}")
    return FAILED if breaches else PASSED


# ---------------------------------------------------------------- report, compare, issue


def _with_selftest(made: Report, path: Path | None) -> Report:
    """Raises ReportError for a file that is none."""
    if path is None:
        return made
    try:
        found = built(SelfTest, json.loads(path.read_text("utf-8")), str(path))
    except (json.JSONDecodeError, UnicodeDecodeError) as error:
        raise ReportError(f"{path}: invalid JSON: {error}") from error
    return replace(made, selftests=[found])


def _render(made: Report, options: argparse.Namespace) -> None:
    if options.html:
        from conformance.report.html import page

        options.html.write_text(page(made), "utf-8")
    if options.junit:
        from conformance.report.junit import xml

        options.junit.write_text(xml(made), "utf-8")
    if options.badges:
        from conformance.report.badges import document_svg, svg

        options.badges.mkdir(parents=True, exist_ok=True)
        for badge in made.badges:
            (options.badges / f"level-{badge.rung}.svg").write_text(svg(badge, made), "utf-8")
        for document in made.documents:
            if document.name in DOCUMENTS:  # a report that is rendered again is a file from anywhere
                (options.badges / f"{document.name}.svg").write_text(document_svg(document, made), "utf-8")


def render(options: argparse.Namespace) -> int:
    made = _with_selftest(Report.load(options.report), options.selftest)
    _render(made, options)
    print(summary(made, colour=_colour(sys.stdout)), end="")
    return PASSED if made.passed else FAILED


def beside(options: argparse.Namespace) -> int:
    found = compare(Report.load(options.before), Report.load(options.after))
    if options.json:
        print(json.dumps(plain(found) | {"worse": found.worse}, indent=1, ensure_ascii=False))
    else:
        print(comparison_text(found), end="")
    return FAILED if found.worse else PASSED


def changes(options: argparse.Namespace) -> int:
    from conformance.pages import clauses_of
    from conformance.versions import changes, load, text

    only = clauses_of(Role[options.role.upper()], list(_registry())) if options.role else None
    found = changes(load(options.old), load(options.new), only)
    if options.json:
        print(json.dumps(plain(found), indent=1, ensure_ascii=False, default=str))
    else:
        print(text(found), end="")
    return PASSED


def certificates(options: argparse.Namespace) -> int:
    from conformance.reach.pki import issue

    _, node = issue(options.directory)
    print(f"certificates for the node under test: {node}  (node.key, node.pem, authority.pem)")
    print(f"for the suite: {PROG} run --dial HOST:PORT --role ROLE --certificates {quoted(str(options.directory))}")
    return PASSED
