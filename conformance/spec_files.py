"""Assembles SPEC.md and the sections that live in separate files into one text.

A section of SPEC.md that lives in another file has a one-line pointer, and that file repeats the heading::

    ### 16.5 Promises

    Stands in [spec/quorum.md](spec/quorum.md#165-promises).

An extension lists the fields that it adds to core messages in its own table, whose first column names the message or
record. In the assembled text those fields appear in the table of that message.

Code that reads clauses, tables and examples uses :func:`whole`, so it need not know the file layout. To search or print
the assembled text: ``python -m conformance.spec_files > dsdp.md``.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

SPEC = Path(__file__).parents[1] / "SPEC.md"
POINTER = re.compile(
    r"^(?P<heading>#+ (?P<title>[^\n]+))\n\nStands in \[(?P<file>spec/[\w-]+\.md)\]\([^)\n]+\)\.\n", re.M
)
ADDED = re.compile(r"^\| in \| key \|.*\n.*\n((?:\|.*\n)+)", re.M)


def files(spec: Path = SPEC) -> list[Path]:
    """Return the path of SPEC.md, followed by the files that it points to, in order."""
    names = dict.fromkeys(match["file"] for match in POINTER.finditer(spec.read_text("utf-8")))
    return [spec, *(spec.parent / name for name in names)]


def whole(spec: Path = SPEC) -> str:
    """Return the text with each pointer expanded. Raise ValueError if the target file lacks the heading."""
    text = POINTER.sub(lambda match: _there(spec, match), spec.read_text("utf-8"))
    for path in files(spec):
        for table in ADDED.findall(path.read_text("utf-8")):
            for row in table.splitlines():
                text = _with_field(text, row)
    return text


def anchor(title: str) -> str:
    """Return the anchor of a heading, as code hosting sites generate it."""
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def direct(links: str, spec: Path = SPEC) -> str:
    """Rewrite links to SPEC.md headings, in a page under spec/, to point to the files that hold those sections."""
    for match in POINTER.finditer(spec.read_text("utf-8")):
        mark = anchor(match["title"])
        links = links.replace(f"../SPEC.md#{mark})", f"{match['file'].removeprefix('spec/')}#{mark})")
    return links


def _there(spec: Path, pointer: re.Match[str]) -> str:
    text = (spec.parent / pointer["file"]).read_text("utf-8")
    found = re.search(rf"^(#+) {re.escape(pointer['title'])}\n", text, re.M)
    if found is None:
        raise ValueError(f"{pointer['file']} has no heading {pointer['title']!r}, which {spec.name} points to")
    end = re.search(rf"^#{{1,{len(found[1])}}} ", text[found.end() :], re.M)
    body = text[found.end() : found.end() + end.start() if end else len(text)]
    return f"{pointer['heading']}\n{body}"


def _with_field(text: str, added: str) -> str:
    owner, _, cells = added.removeprefix("| ").partition(" ")
    table = re.search(rf"^#### (?:Record {owner}$|{owner} \()(?s:.*?)^\|---.*\n((?:\|.*\n)+)", text, re.M)
    if table is None:
        raise ValueError(f"cannot add the field {cells}: the spec has no table for {owner}")
    rows = sorted([*table[1].splitlines(), cells], key=lambda row: int(row.split("|")[1]))
    return text[: table.start(1)] + "\n".join(rows) + "\n" + text[table.end(1) :]


if __name__ == "__main__":
    sys.stdout.write(whole())
