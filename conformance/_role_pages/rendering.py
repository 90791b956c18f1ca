"""Copies the text that a role's outline selects. Clauses stay whole; tables lose the rows that the role never uses."""

from __future__ import annotations

import re
from collections.abc import Callable

from conformance._implementation_order import FIRST
from conformance._role_pages.outlines import EXTENSIONS, OUTLINES, page_items
from conformance.clauses import CORE, START, known
from conformance.spec_files import ADDED, files
from dsdproto.registry import Role

_HEADING = re.compile(r"#{1,4} (.+?)\s*$")
_TABLE_BODY = re.compile(r"(?<=---\|\n)(?:\|.*\n)+")
_RATIONALE = re.compile(r"^> (?:Rationale|Grease).*\n(?:>.*\n)*", re.M)
_MARKUP = re.compile(r"^<!--.*-->\n", re.M)
_STATES = re.compile(r"^The (\w+)'s states.*:\n\n```\n(?s:.*?)```\n", re.M)
# Sections of SPEC.md whose tables are filtered by role.
_TERMS, _PLANES, _TYPES, _FEATURES, _ERRORS = "2.1", "9.2", "20.3", "20.5", "20.11"


def render(markdown: str, role: Role) -> str:
    """Return the role's page below its title, given the assembled specification.

    Raises KeyError if the outline names something that the specification lacks.
    """
    texts = _select(_split(markdown), role)
    lines = [_introduction(role)]
    for number, step in enumerate(OUTLINES[role], 1):
        lines.append(f"## Step {number}. {step.title}")
        lines += [texts[item] for item in step.items]
        if step.first_test:
            lines.append(_first_test(role))
    page = re.sub(r"\n{3,}", "\n\n", "\n\n".join(lines)).rstrip() + "\n"
    return page.replace("](#", "](../SPEC.md#").replace("](spec/", "](")


def _split(markdown: str) -> dict[str, str]:
    """Return the text of each clause, message, record and section introduction, keyed as in an outline."""
    texts = {"": ""}
    key = ""
    in_code = False
    for line in markdown.splitlines():
        in_code ^= line.startswith("```")
        if not in_code and (heading := _HEADING.match(line)):
            key, _, title = heading[1].removeprefix("Record ").partition(" ")
            if not key[0].isdigit():
                texts[key] = f"**{heading[1]}**\n"
            else:
                texts[key] = f"**{title}**\n" if key.startswith("20.") else ""
            continue
        if not in_code and (clause := START.match(line)):
            key = clause[1]
            texts[key] = ""
        texts[key] += line + "\n"
    return texts


def _select(everything: dict[str, str], role: Role) -> dict[str, str]:
    """Return the texts on the role's page, without rationales, other roles' state diagrams and unused table rows."""
    name = role.name.lower()
    documents = (CORE, EXTENSIONS.get(role, CORE))
    texts = {}
    for item in page_items(role):
        text = _MARKUP.sub("", _RATIONALE.sub("", everything[item]))
        texts[item] = _STATES.sub(lambda figure: figure[0] if figure[1] == name else "", text)

    # The assembled specification has the fields of every extension in the core's tables.
    for path in files():
        if path.stem not in documents:
            for row in "".join(ADDED.findall(path.read_text("utf-8"))).splitlines():
                owner, _, cells = row.removeprefix("| ").partition(" ")
                if owner in texts:
                    texts[owner] = texts[owner].replace(cells + "\n", "")

    def keep_rows(section: str, keep: Callable[[list[str]], bool]) -> None:
        def filter_rows(body: re.Match[str]) -> str:
            return "".join(row for row in body[0].splitlines(keepends=True) if keep(_cells(row)))

        texts[section] = _TABLE_BODY.sub(filter_rows, texts[section])

    # Other roles' core messages stay in these tables: they are refused as unexpected (C-9, CH-6), not as unknown.
    core = files()[0].read_text("utf-8")
    messages = {*re.findall(r"^#### ([A-Z_]+) \(", core, re.M), *texts}
    keep_rows(_TYPES, lambda cells: cells[1] in messages)
    keep_rows(_PLANES, lambda cells: cells[1] in messages)
    keep_rows(_FEATURES, lambda cells: cells[3] in documents)
    used = "".join(text for item, text in texts.items() if item not in (_TERMS, _ERRORS))
    keep_rows(_TERMS, lambda cells: bool(re.search(rf"\b{cells[0].split('*')[1]}", used)))
    keep_rows(_ERRORS, lambda cells: cells[1] in used or cells[3].split(", ")[0] in texts)
    texts[_ERRORS] = _drop_columns(texts[_ERRORS], "scope", "cited with")
    texts[_TYPES] = _drop_columns(texts[_TYPES], "opens a channel").replace(" All others are unassigned.", "")
    return texts


def _cells(row: str) -> list[str]:
    return [cell.strip() for cell in row.split("|")[1:-1]]


def _drop_columns(text: str, *titles: str) -> str:
    rows = re.findall(r"^\|.*\n", text, re.M)
    filter_rows = [index + 1 for index, title in enumerate(_cells(rows[0])) if title not in titles]
    narrow = ["|".join(["", *(row.split("|")[index] for index in filter_rows), "\n"]) for row in rows]
    return text.replace("".join(rows), "".join(narrow))


def _introduction(role: Role) -> str:
    name = role.name.lower()
    count = sum(item in known() for item in page_items(role))
    extension = EXTENSIONS.get(role)
    scope = f"the core and [{extension}]({extension}.md)" if extension else "the core"
    return (
        f"The {count} clauses of {scope} that a {name} implements, with its messages, in implementation order.\n"
        "Section numbers, and clauses that are only cited here, refer to [SPEC.md](../SPEC.md). Tables omit\n"
        "optional [extensions](#25-extensions), whose code points you treat as unknown (R-1)."
    )


def _first_test(role: Role) -> str:
    options = f"--dial HOST:PORT --certificates DIR --role {role.name.lower()} --case {FIRST[role]} --strict"
    return (
        "**Run a first test.** `dsdp-conformance issue DIR` writes a CA, and a certificate and key for your node.\n"
        "Start the node with them, listening on HOST:PORT, and run this command.\n"
        "The [implementer's guide](../conformance/IMPLEMENTERS.md) explains the rest of the suite.\n\n"
        f"```\ndsdp-conformance run {options}\n```"
    )
