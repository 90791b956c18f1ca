"""Collect the commands shown in the guides, in ``--help`` and in messages."""

from __future__ import annotations

import argparse
import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from reference_nodes.cli.main import make_parser

ROOT = Path(__file__).resolve().parents[2]
GUIDES = (
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "conformance" / "IMPLEMENTERS.md",
    ROOT / "conformance" / "TUTORIAL.md",
    *sorted(page for page in ROOT.glob("dsdplab/simulator/*.md") if page.name != "charts.md"),  # That is generated.
    ROOT / "dsdplab" / "bench" / "README.md",
    *sorted((ROOT / "docs").glob("*/*.md")),
)
PACKAGES = ("dsdp", "dsdplab", "dsdpmodels", "dsdproto", "reference_nodes")
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.M | re.S)
QUOTED = re.compile(r"`([^`\n]+)`")
PROGRAMS = (
    "cp", "dsdp", "dsdp-conformance", "docker", "export", "firewall-cmd", "hf", "iconv", "journalctl", "make", "pip",
    "pipx", "python", "python3", "reboot", "systemctl", "ufw", "unshare", "uv",
)  # fmt: skip
COMMAND = re.compile(rf"(?:[A-Z_]+=\S+ )*(?:/opt/dsdp/bin/)?(?:{'|'.join(PROGRAMS)})(?: |$)")
MAY_QUOTE = re.compile(rf"`(?:[\"'{{]|[A-Z_]+=|/opt/|{'|'.join(PROGRAMS)})")
"""A prefilter: source without a match has no command in backquotes, even in concatenated strings."""
SHELL_PROMPT = re.compile(r"^\w+\$\s+")


@dataclass(frozen=True, slots=True)
class Printed:
    """One documented command line, without its comment."""

    line: str
    where: str
    whole: bool = True
    """runnable as is; otherwise an inline mention, possibly with a placeholder"""


def lines_of_guides() -> Iterator[Printed]:
    """Yield commands from the guides' code blocks and inline code."""
    for guide in GUIDES:
        text, where = guide.read_text("utf-8"), guide.relative_to(ROOT).as_posix()
        for language, block in BLOCK.findall(text):
            for line in re.sub(r"\\\n\s*", " ", block).splitlines() if language in ("", "sh") else ():
                candidate = re.split(r"\s+#\s|\s--+ prints", SHELL_PROMPT.sub("", line.strip()))[0].strip()
                if COMMAND.match(candidate):
                    yield Printed(candidate, where, " ..." not in candidate and "-..." not in candidate)
        for candidate in QUOTED.findall(BLOCK.sub("", text)):
            if COMMAND.match(candidate) and " " in candidate:
                yield Printed(candidate, where, False)


def lines_of_help() -> Iterator[Printed]:
    """Yield commands from each ``--help`` epilog."""

    def walk(name: str, parser: argparse.ArgumentParser) -> Iterator[Printed]:
        for line in (parser.epilog or "").splitlines():
            candidate = re.split(r"\s{2,}", SHELL_PROMPT.sub("", line.strip()))[0]
            if COMMAND.match(candidate):
                yield Printed(candidate, f"{name} --help")
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                for command, subparser in action.choices.items():
                    yield from walk(f"{name} {command}", subparser)

    yield from walk("dsdp", make_parser())


def _string_literals(tree: ast.AST) -> Iterator[str]:
    """Yield strings other than docstrings, with ``GAP`` for each field of an f-string."""
    skipped: set[ast.AST] = set()
    for node in ast.walk(tree):  # Parents come before their children.
        if isinstance(node, ast.Expr):
            skipped.add(node.value)
        elif isinstance(node, ast.JoinedStr):
            skipped.update(node.values)
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "GAP" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in skipped:
            yield node.value


def lines_of_messages() -> Iterator[Printed]:
    """Yield backquoted commands from string literals other than docstrings."""
    for path in sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        source = path.read_text("utf-8")
        if not MAY_QUOTE.search(source):
            continue
        for text in _string_literals(ast.parse(source)):
            for candidate in QUOTED.findall(text):
                if COMMAND.match(candidate) and " " in candidate:
                    yield Printed(candidate, path.relative_to(ROOT).as_posix(), False)


@cache
def all_lines(messages: bool = True) -> list[Printed]:
    """Return each line once. `messages` includes those in the sources, which take seconds to parse."""
    found = [*lines_of_guides(), *lines_of_help(), *(lines_of_messages() if messages else ())]
    return list({(each.line, each.whole): each for each in reversed(found)}.values())
