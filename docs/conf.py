"""Sphinx configuration for `make docs`. The site is built from the repository's Markdown files.

The table of contents, command help and API docstrings are generated while the pages are read.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from pygments.lexers import TextLexer
from sphinx.application import Sphinx

from conformance.cli import parser as suite_parser
from reference_nodes.cli.main import make_parser

project = html_title = "DSDP"
root_doc = "README"
include_patterns = ["*.md", "docs/**.md", "spec/**.md", "conformance/**.md", "dsdplab/*/*.md", "**/_families/README.md"]
exclude_patterns = [".*", "build", "**/node_modules"]
extensions = ["myst_parser", "sphinx.ext.autodoc"]
myst_heading_anchors = 6
suppress_warnings = ["myst.header"]  # Some documents of the specification keep the heading levels of the whole.
default_role = "code"
highlight_language = "none"
autodoc_member_order = "bysource"
toc_object_entries_show_parents = "hide"
html_theme = "furo"
html_search_scorer = str(Path(__file__).with_name("search.js"))
html_copy_source = html_show_copyright = False

BELOW = {
    "SPEC": ["spec/*", "spec/model/README"],
    "dsdplab/simulator/README": ["dsdplab/simulator/planning*"],
    "dsdplab/simulator/faults": ["dsdplab/simulator/charts"],
    "conformance/IMPLEMENTERS": ["conformance/**/README", "conformance/survivors"],
}
"""Pages that the README does not list, by the page under which they stand."""
os.environ["COLUMNS"] = "100"  # argparse wraps its help at the terminal's width.


def contents(entries: list[str], caption: str = "") -> str:
    options = [":hidden:", *([f":caption: {caption}"] if caption else [])]
    return "\n".join(["\n```{toctree}", *options, *entries, "```\n"])


def manual(readme: str) -> Iterator[str]:
    """Yield a table of contents for each row of the README's last table."""
    for part, cell in re.findall(r"^\| ([A-Z][a-z ]+) \| (\[.*) \|$", readme.partition("\n## Manual\n")[2], re.M):
        links = re.findall(r"\[([^]]+)\]\((\S+?)\.md\)", cell)
        yield contents([f"{title.strip('`')} <{page}>" for title, page in links], part)


def helps(parser: argparse.ArgumentParser, level: int = 2) -> Iterator[str]:
    yield f"\n{'#' * level} {parser.prog}\n\n````\n{parser.format_help()}````\n"
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield from helps(command, level + 1)


def docstrings(page: str) -> Iterator[str]:
    declared: dict[str, list[str]] = {}
    for module, cell in re.findall(r"^\| `([\w.]+)` \| (.*) \|$", page, re.M):
        declared.setdefault(module, []).extend(re.findall(r"`(\w+)`", cell))
    for module, names in declared.items():
        lines = [f".. automodule:: {module}", f"   :members: {', '.join(names)}", "   :undoc-members:"]
        yield "\n".join([f"\n## {module}\n", "```{eval-rst}", *lines, "```\n"])


def complete(app: Sphinx, name: str, source: list[str]) -> None:
    if name == root_doc:
        source[0] += "".join(manual(source[0]))
    elif name == "docs/reference/commands":
        source[0] += "".join([*helps(make_parser()), *helps(suite_parser())])
    elif name == "docs/reference/api":
        source[0] += "".join(docstrings(source[0]))
    elif name in BELOW:
        listed = (Path(app.srcdir) / "README.md").read_text("utf-8").partition("\n## Manual\n")[2]
        pages = [page for pattern in BELOW[name] for page in sorted(Path(app.srcdir).glob(f"{pattern}.md"))]
        paths = [page.relative_to(app.srcdir).as_posix() for page in pages if "node_modules" not in page.parts]
        source[0] += contents([f"/{path.removesuffix('.md')}" for path in paths if f"({path})" not in listed])


def add_index(app: Sphinx, error: Exception | None) -> None:
    """Web servers look for index.html."""
    if error is None:
        shutil.copy(Path(app.outdir) / f"{root_doc}.html", Path(app.outdir) / "index.html")


def setup(app: Sphinx) -> None:
    app.connect("source-read", complete)
    app.connect("build-finished", add_index)
    app.add_lexer("mermaid", TextLexer)
