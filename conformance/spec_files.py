"""Assembles SPEC.md and the sections that live in separate files into one text.

A table in Appendix C of SPEC.md lists those sections, and each file repeats the heading. A message or record names the
section that it belongs to, and a heading without a link only groups others::

    | heading | within | document |
    |---|---|---|
    | [RENEW (0x13)](spec/cluster.md#renew-0x13) | 9.4 | cluster |
    | [16.5 Promises](spec/quorum.md#165-promises) | | quorum |

An extension lists the fields that it adds to core messages in its own table, whose first column names the message or
record. In the assembled text those fields appear in the table of that message.

Code that reads clauses, tables and examples uses :func:`whole`, so it need not know the file layout. To search or print
the assembled text: ``python -m conformance.spec_files > dsdp.md``.
"""

from __future__ import annotations

import re
import sys
from functools import lru_cache
from pathlib import Path

_IN_WHEEL = Path(__file__).with_name("SPEC.md")
SPEC = _IN_WHEEL if _IN_WHEEL.exists() else Path(__file__).parents[1] / "SPEC.md"
POINTER = re.compile(
    r"^(?P<heading>#+ (?P<title>[^\n]+))\n\n(?:See|Stands in) \[(?P<file>spec/[\w-]+\.md)\]\([^)\n]+\)\.\n", re.M
)
"""A heading whose text is in another file. Frozen drafts up to 5 word it "Stands in"."""
ADDED = re.compile(r"^\| in \| key \|.*\n.*\n((?:\|.*\n)+)", re.M)
"""An extension's table of the fields that it adds to core messages."""
_INDEX = re.compile(r"^\| heading \| within \|.*\n.*\n((?:\|.*\n)+)", re.M)
_LINK = re.compile(r"\[(?P<title>.+)\]\((?P<target>(?P<file>[^#]+)#.+)\)")
_NUMBERED_HEADING = re.compile(r"^#{2,3} (\d[\d.]*|Appendix [A-Z])", re.M)


def with_pointers(spec: Path = SPEC) -> str:
    """Return SPEC.md with a :data:`POINTER` in place for each row of Appendix C."""
    return _insert_pointers(spec.read_text("utf-8"))


@lru_cache(maxsize=8)
def _insert_pointers(text: str) -> str:
    for row in "".join(_INDEX.findall(text)).splitlines():
        title, within = (cell.strip() for cell in row.split("|")[1:3])
        body = ""
        if link := _LINK.fullmatch(title):
            title = link["title"]
            body = f"See [{link['file']}]({link['target']}).\n\n"
        key = _section_key(within or title)
        depth = 4 if within else 1 + len(key)
        later = (match.start() for match in _NUMBERED_HEADING.finditer(text) if _section_key(match[1]) > key)
        offset = next(later, len(text))
        text = f"{text[:offset]}{'#' * depth} {title}\n\n{body}{text[offset:]}"
    return text


def files(spec: Path = SPEC) -> list[Path]:
    """Return the path of SPEC.md, followed by the files that it points to, in order."""
    names = dict.fromkeys(match["file"] for match in POINTER.finditer(with_pointers(spec)))
    return [spec, *(spec.parent / name for name in names)]


def whole(spec: Path = SPEC) -> str:
    """Return the text with each pointer expanded. Raise ValueError if the target file lacks the heading."""
    text = POINTER.sub(lambda match: _expand_pointer(spec, match), with_pointers(spec))
    for path in files(spec):
        for table in ADDED.findall(path.read_text("utf-8")):
            for row in table.splitlines():
                text = _with_field(text, row)
    return text


def anchor(title: str) -> str:
    """Return the anchor of a heading, as code hosting sites generate it."""
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def direct(links: str, spec: Path = SPEC) -> str:
    """Rewrite links to numbered sections, in a page under spec/, to point to the files that hold them."""
    for path in files(spec)[1:]:
        for title in re.findall(r"^#+ (\d.+)$", path.read_text("utf-8"), re.M):
            mark = anchor(title)
            links = links.replace(f"../SPEC.md#{mark})", f"{path.name}#{mark})")
    return links


def _section_key(title: str) -> tuple[int, ...]:
    """Return the sort key of a heading. Appendices follow the numbered sections."""
    number = title.removeprefix("Appendix ").split()[0]
    return (ord(number[0]),) if title.startswith("Appendix ") else tuple(map(int, number.split(".")))


def _expand_pointer(spec: Path, pointer: re.Match[str]) -> str:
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
