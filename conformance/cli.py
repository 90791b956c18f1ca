"""``dsdp-conformance``: the command line of the DSDP conformance suite."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from conformance import _dissector, commands
from conformance.case import Level, Rung
from conformance.clauses import DOCUMENTS
from conformance.commands import CERTIFICATES, INTERRUPTED, PROG, USAGE
from conformance.mutants import command as selftest
from conformance.report.make import Keep, version
from conformance.versions.frozen import NOW, names
from dsdproto.errors import DsdpError
from dsdproto.registry import Role
from dsdpsystem._console import configure_stream
from dsdpsystem._processes import quoted

ABOUT = """\
Test whether a node, written in any language, conforms to DSDP, and write a report.

There are four test levels (--level), each with its own badge:
  1  static vectors       one request, one exact response               --exec
  2  passive transcripts  recorded connections, replayed                --exec
  3  live peer            the suite acts as the node's peers, over TLS  --exec or --dial
  4  chaos                the suite injects faults between nodes        --exec
"""
EXAMPLES = """\
getting started:
  dsdp-conformance list --level 1                       list the cases of level 1
  dsdp-conformance run --exec 'node adapter.js' --level 1
                                                        test your code through JSON lines on stdin and stdout
one role (the run ends with "drafter: passed", or with the work that is left):
  dsdp-conformance list --role drafter                  list what a drafter must do
  dsdp-conformance run --exec ./adapter --role drafter --strict
nodes of several implementations in one cluster:
  dsdp-conformance run --exec 'node adapter.js' --exec ./adapter
every implementation against every other, in each pairing of roles:
  dsdp-conformance matrix --exec 'node adapter.js' --exec ./adapter --html matrix.html
a node that is already running:
  dsdp-conformance issue                                create certificates for the node and the suite
  dsdp-conformance run --dial 127.0.0.1:7051 --role verifier
a report for your project's page:
  dsdp-conformance run --exec 'node adapter.js' --strict --html report.html --badges badges/
only the vectors, for your own tests:
  dsdp-conformance vectors --write vectors/
rerun one case with the same seed (every failure prints this command):
  dsdp-conformance run --exec 'node adapter.js' --seed 4711 --case verify/verdict-names-deepest

conformance/IMPLEMENTERS.md shows how to get a first level 1 result in ten minutes.
"""
TESTEES = ("exec", "dial", "token_command", "join_command", "fleet_command")
"""Options of `run`, one of which has to be there."""
RUN_EXAMPLES = """\
exit status: 0 nothing failed; 1 FAIL, XPASS, INCONCLUSIVE or ERROR; 2 the run could not start; 130 interrupted.
Use --strict in CI: without it, an adapter that supports nothing exits with 0.

examples:
  dsdp-conformance run --exec 'python adapter.py' --level 1 --level 2
  dsdp-conformance run --exec 'node adapter.js' --role drafter --first
  dsdp-conformance run --exec 'node adapter.js' --case 'verify/*' --patience 3
  dsdp-conformance run --dial 10.0.0.7:7051 --role leader --role voter --html report.html
  dsdp-conformance run --exec ./adapter --strict --document core --badges badges/
  dsdp-conformance run --exec ./adapter --spec draft-1
  dsdp-conformance run --exec ./adapter --strict --expect known-failures.toml --junit junit.xml
  dsdp-conformance run --token-command 'dsdp token' --join-command 'dsdp join --home {home} {token}'

An expectations file lists known failures (TOML) by case, pattern or clause, and makes --seed default to 1:
  ["verify/verdict-names-deepest"]
  verdict = "FAIL"
  reason = "issue 12: ties go to the highest id"
  ["D-6"]
  reason = "a credit of 0 is ignored"
"""
MATRIX_EXAMPLES = """\
The implementations are called A, B, ... in the order of their commands. In row A-B of a table, A has the first role of
each pairing and B the second. Each cell covers two runs, one with each side as the dialer.

exit status: 0 no pairing failed; 1 a pairing failed; 2 the run could not start; 130 interrupted.

examples:
  dsdp-conformance matrix --exec 'node adapter.js' --exec ./adapter
  dsdp-conformance matrix --exec 'node adapter.js' --exec ./adapter --document core --html matrix.html
"""


def parser() -> argparse.ArgumentParser:
    form = argparse.RawDescriptionHelpFormatter
    top = argparse.ArgumentParser(prog=PROG, description=ABOUT, epilog=EXAMPLES, formatter_class=form)
    top.add_argument("--version", action="version", version=f"{PROG} {version()}")
    verbs = top.add_subparsers(dest="command", metavar="COMMAND", required=True)

    run = verbs.add_parser("run", help="test a node", epilog=RUN_EXAMPLES, formatter_class=form)
    _door_options(run)
    _selection_options(run)
    _run_options(run)
    run.set_defaults(act=commands.run)

    what = "test every implementation against every other, in each pairing of roles"
    _matrix_options(verbs.add_parser("matrix", help=what, epilog=MATRIX_EXAMPLES, formatter_class=form))

    listing = verbs.add_parser("list", help="list cases, clauses and coverage gaps")
    _selection_options(listing)
    listing.add_argument("--clauses", dest="show_clauses", action="store_true", help="list clauses with their cases")
    listing.add_argument("--uncovered", action="store_true", help="list untested, non-exempt clauses; exit 1 on a MUST")
    listing.add_argument("--json", action="store_true", help="print JSON")
    listing.set_defaults(act=commands.listing)

    plain = verbs.add_parser("vectors", help="export the static vectors for use in your own tests")
    plain.add_argument("family", nargs="*", metavar="FAMILY", help="families to print as JSON (default: list them)")
    plain.add_argument("--write", type=Path, metavar="DIR", help="write the expanded vectors, one file per family")
    plain.set_defaults(act=commands.vectors)

    judge = verbs.add_parser("judge", help="check captured sessions for clause violations; exit 1 if there are any")
    what = "transcripts in the format of the `replay` verb, or a report from `run --json FILE --wire all`"
    judge.add_argument("capture", type=Path, metavar="FILE", help=what)
    judge.set_defaults(act=commands.judge)

    selftest.add(verbs)
    _dissector.add(verbs)

    again = verbs.add_parser("report", help="render a saved JSON report")
    again.add_argument("report", type=Path, metavar="REPORT.json")
    _outputs(again)
    again.set_defaults(act=commands.render)

    beside = verbs.add_parser("compare", help="compare two reports; exit 1 if there is a regression")
    beside.add_argument("before", type=Path, metavar="BEFORE.json")
    beside.add_argument("after", type=Path, metavar="AFTER.json")
    beside.add_argument("--json", action="store_true", help="print JSON")
    beside.set_defaults(act=commands.beside)

    changes = verbs.add_parser("changes", help="show the changes between two versions of the specification")
    changes.add_argument("old", metavar="OLD", help="a frozen version, such as draft-1, or the path of a SPEC.md")
    changes.add_argument("new", metavar="NEW", nargs="?", default="now", help="like OLD (default: the current version)")
    roles = [role.name.lower() for role in Role]
    changes.add_argument("--role", choices=roles, help="show only the clauses tested for this role")
    changes.add_argument("--json", action="store_true", help="print JSON")
    changes.set_defaults(act=commands.changes)

    issue = verbs.add_parser("issue", help="create a certificate authority and a node certificate for --dial")
    issue.add_argument(
        "directory", type=Path, nargs="?", default=CERTIFICATES, help=f"output directory (default: {CERTIFICATES})"
    )
    issue.set_defaults(act=commands.certificates)
    return top


def _door_options(run: argparse.ArgumentParser) -> None:
    door = run.add_argument_group("implementation under test").add_mutually_exclusive_group()
    door.add_argument(
        "--exec",
        action="append",
        metavar="CMD",
        help="a program that reads JSON requests on standard input and responds on standard output. Repeat to build "
        "mixed clusters with --level 4",
    )
    door.add_argument("--dial", metavar="HOST:PORT", help="a running node that uses certificates from `issue`")
    dial = run.add_argument_group("with --dial")
    dial.add_argument(
        "--certificates",
        type=Path,
        default=CERTIFICATES,
        metavar="DIR",
        help="directory created by `issue` (default: %(default)s)",
    )
    dial.add_argument(
        "--listen",
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="address at which the suite listens in cases where the node dials; configure the node to dial it. "
        "Repeat to speed up the run",
    )
    joining = run.add_argument_group("joining a cluster (with --exec or --dial, or alone)")
    joining.add_argument(
        "--token-command",
        metavar="CMD",
        help="command that prints a join token and serves it until it is used; the suite acts as the joining node",
    )
    joining.add_argument(
        "--join-command",
        metavar="CMD",
        help="command that joins with {token}, stores its state in the directory {home}, and exits with 0 on "
        "success; the suite acts as the certificate authority",
    )
    joining.add_argument(
        "--fleet-command",
        metavar="CMD",
        help="command that creates a cluster in the directory {home}, prints a fleet token for two machines, and runs "
        "the node that accepts it on {port}",
    )


class _AddLevel(argparse.Action):
    """Stores a number as a test level, and a key word as a requirement level."""

    def __call__(self, parser: object, options: argparse.Namespace, value: object, flag: str | None = None) -> None:
        if value in Level.__members__:
            options.level = [*options.level, value]
        else:
            options.rung = [*options.rung, int(str(value))]


def _selection_options(command: argparse.ArgumentParser) -> None:
    group = command.add_argument_group("case selection (each option may be repeated)")
    levels = [*(str(int(rung)) for rung in Rung), *Level.__members__]
    group.add_argument("--level", action=_AddLevel, choices=levels, default=[], help="test level, or requirement level")
    command.set_defaults(rung=[])
    roles = [role.name.lower() for role in Role]
    what = "what this role must do; add --document for an extension"
    group.add_argument("--role", action="append", choices=roles, default=[], help=what)
    group.add_argument("--case", action="append", default=[], metavar="ID", help="case id or family; wildcards: * ?")
    group.add_argument("--document", action="append", choices=DOCUMENTS, default=[], help="the core, or an extension")
    group.add_argument("--section", action="append", default=[], metavar="N", help="SPEC.md section, such as 9 or 9.2")
    group.add_argument("--clause", action="append", default=[], metavar="ID", help="clause id, such as V-7")


def _matrix_options(matrix: argparse.ArgumentParser) -> None:
    what = "command of an implementation, as for `run --exec`; repeat for each one"
    matrix.add_argument("--exec", action="append", required=True, metavar="CMD", help=what)
    matrix.add_argument("--document", action="append", choices=["core", "quorum"], default=[], help="only this table")
    matrix.add_argument("--case", action="append", default=[], metavar="ID", help="case id; wildcards: * ?")
    matrix.add_argument("--json", type=Path, metavar="FILE", help="write all results, with the wire logs of failures")
    matrix.add_argument("--html", type=Path, metavar="FILE", help="write a self-contained HTML report")
    _pace_options(matrix.add_argument_group("how"))
    matrix.set_defaults(act=commands.matrix)


def _pace_options(group: argparse._ArgumentGroup) -> None:
    group.add_argument(
        "--seed", type=_natural, help="seed for all randomness, including grease (default: random, and printed)"
    )
    group.add_argument(
        "--patience", type=_factor, default=1.0, metavar="X", help="multiply every timeout by X (default 1)"
    )
    many = "number of concurrent live cases per role (default 8)"
    group.add_argument("--jobs", type=_count, default=8, metavar="N", help=many)
    limit = "time limit for the whole run; remaining cases are skipped (default: %(default)g, times --patience)"
    group.add_argument("--limit", type=_minutes, default=30.0, metavar="MINUTES", help=limit)
    group.add_argument("--verbose", "-v", action="store_true", help="print one line per case")
    group.add_argument("--quiet", "-q", action="store_true", help="do not show progress")


def _run_options(run: argparse.ArgumentParser) -> None:
    group = run.add_argument_group("how")
    _pace_options(group)
    group.add_argument("--expect", type=Path, metavar="FILE", help="known failures (TOML); see below")
    strict = "also fail if no case passed, or if a selected case that the node's roles require could not be tested"
    group.add_argument("--strict", action="store_true", help=strict)
    group.add_argument(
        "--spec",
        choices=[*names(), NOW],
        default=NOW,
        help="version of the specification that the node implements; cases for later rules are left out "
        "(default: the current version)",
    )
    lives = (
        "number of extra randomized scenarios (lives/*) per role and for the level 4 cluster (default: no extra ones)"
    )
    group.add_argument("--stories", type=_natural, default=0, metavar="N", help=lives)
    group.add_argument("--fail-fast", action="store_true", help="stop at the first failure")
    in_order = "run cases one at a time in the suggested implementation order, and stop at the first failure"
    group.add_argument("--first", action="store_true", help=in_order)
    _outputs(run)
    run.add_argument(
        "--wire", choices=[*Keep], default=Keep.TROUBLE, type=Keep, help="which cases' wire logs to include in reports"
    )


def _outputs(command: argparse.ArgumentParser) -> None:
    group = command.add_argument_group("reports")
    if command.prog.endswith("run"):
        group.add_argument("--json", type=Path, metavar="FILE", help="write all results (see report.schema.json)")
    group.add_argument("--html", type=Path, metavar="FILE", help="write a self-contained HTML report")
    group.add_argument(
        "--selftest",
        type=Path,
        metavar="FILE",
        help="output of `selftest --json`; adds the mutant kill matrix to the HTML report",
    )
    group.add_argument("--badges", type=Path, metavar="DIR", help="write an SVG badge for each level and document")
    group.add_argument("--junit", type=Path, metavar="FILE", help="write JUnit XML for continuous integration")


def _natural(text: str) -> int:
    value = int(text)
    if value < 0:
        raise argparse.ArgumentTypeError(f"{text} is below 0")
    return value


def _count(text: str) -> int:
    value = int(text)
    if value < 1:
        raise argparse.ArgumentTypeError(f"{text} is below 1")
    return value


def _minutes(text: str) -> float:
    value = float(text)
    if not value > 0:
        raise argparse.ArgumentTypeError(f"{text} is not above 0")
    return value


def _factor(text: str) -> float:
    value = float(text)
    if not 0 < value < 1000:
        raise argparse.ArgumentTypeError(f"{text} is not between 0 and 1000")
    return value


def main(argv: Sequence[str] | None = None) -> int:
    words = list(sys.argv[1:] if argv is None else argv)
    for stream in (sys.stdout, sys.stderr):
        configure_stream(stream)
    options = parser().parse_args(words)
    options.command_line = quoted(PROG, *words)
    if options.command == "run" and not any(getattr(options, name) is not None for name in TESTEES):
        parser().error("run: pass one of --exec, --dial, --token-command, --join-command or --fleet-command")
    try:
        return options.act(options)
    except DsdpError as error:
        print(f"{PROG}: {error}", file=sys.stderr)
        return USAGE
    except BrokenPipeError:
        # Whoever read the output has had enough; what is buffered must not be written at exit either.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return USAGE
    except OSError as error:
        print(f"{PROG}: {error.filename or 'system error'}: {error.strerror or error}", file=sys.stderr)
        return USAGE
    except KeyboardInterrupt:
        return INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
