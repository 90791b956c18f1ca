"""Generates reference pages from SPEC.md: an extract per role, every MUST with its cases, and the message table.

    python -m conformance.pages [SPEC.md]        rewrites the files under spec/ and the roles table in SPEC.md

The selection is automatic: a clause belongs to a role if one of that role's cases cites it.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import dsdproto.wire.messages  # noqa: F401  (fills the table)
from conformance.case import Case, Rung, load
from conformance.clauses import START, Clause, Level, excused, read
from conformance.requirements import HELD, Requirement, requirements, sentences
from conformance.spec_files import direct, whole
from conformance.teaching import CHAPTERS, EARLY, FIRST, SOON, TO_BEGIN, VECTORS
from dsdproto import registry
from dsdproto.channels import PLANES
from dsdproto.phases import FEATURE_FIELDS, FEATURE_MESSAGES
from dsdproto.registry import Role
from dsdproto.wire.kinds import Bytes, Kind, Text, Tokens, Uint, Uints
from dsdproto.wire.parameters import Parameters
from dsdproto.wire.schema import SPECS, Array, Spec, Sub, wire_classes

COMMON = (2, 4, 7, 8, 9, 10, 11, 19, 20)
OWN = {
    Role.CLIENT: (),
    Role.LEADER: (12, 13, 14, 15, 16),
    Role.DRAFTER: (12,),
    Role.VERIFIER: (14, 17, 18),
    Role.VOTER: (16,),
    Role.STAGE: (),
}
"""Chapters that a role's page includes with tables and figures, besides COMMON. Others contribute only clauses."""
SECTIONS = {Role.STAGE: ("14.7", "14.9")}
"""Individual sections that a role's page includes in the same way."""
NOTE = "<!-- made from SPEC.md by `python -m conformance.pages`; change it there -->"


# ---------------------------------------------------------------- clauses by role


BASICS = frozenset({"S-11", "S-PFX-3", "S-PFX-4", "E-9"})
"""Clauses that every role needs, whether or not one of its cases cites them."""


def clauses_of(role: Role, cases: Collection[Case]) -> frozenset[str]:
    """Return the ids of the clauses cited by the role's live cases and by the vectors that it needs."""
    families = {*VECTORS[None], *VECTORS[role]}
    mine = (case for case in cases if case.role is role or (case.rung < Rung.LIVE and case.family in families))
    return BASICS.union(*(case.clauses for case in mine))


def musts(markdown: str, cases: Collection[Case]) -> str:
    """Return a numbered list of every MUST clause with its cases, per requirement where those are tracked."""
    asked: dict[str, list[str]] = {}
    for case in cases:
        for name in case.clauses:
            asked.setdefault(name, []).append(case.id)
    lines = ["# Every MUST and its test cases", "", NOTE, ""]
    found = [clause for clause in read(markdown).values() if clause.level is Level.MUST]
    for number, clause in enumerate(found, 1):
        start = f"{number}. [{clause.id}](../SPEC.md#{clause.anchor})"
        if clause.document in HELD:
            lines.append(f"{start} {clause.title}".rstrip())
            own = [requirements()[name] for name in sentences(clause)]
            lines += [f"     - {each.id}: {each.text} {_held(each)}" for each in own]
        else:
            lines.append(f"{start} {_first_words(clause)}: {_cases(clause, asked)}")
    return "\n".join(lines) + "\n"


def _held(each: Requirement) -> str:
    said = [f"`{name}`" for name in each.cases] + [f"as {name}" for name in each.same]
    if any(one.excuse for one in each.situations):
        said.append(f"[{'partly ' * bool(said)}not externally observable](../conformance/survivors.md)")
    return f"({', '.join(said) or 'no case yet'})"


def _first_words(clause: Clause) -> str:
    text = clause.title or re.split(r"(?<=[.:;]) ", clause.text.partition("\n")[0])[0].rstrip(".:;")
    return " ".join(text.split())


def _cases(clause: Clause, asked: dict[str, list[str]]) -> str:
    ids = sorted(asked.get(clause.id, []), key=lambda name: name.startswith("pairs/"))  # Specific cases say more.
    if not ids:
        return f"no case. {excused().get(clause.id, '')}".strip()
    more = f" and {len(ids) - 4} more" if len(ids) > 5 else ""
    return ", ".join(f"`{name}`" for name in (ids[:4] if more else ids)) + more


# ---------------------------------------------------------------- the text for one role


@dataclass
class Part:
    """The text under one heading, excluding its subsections."""

    depth: int
    heading: str
    paragraphs: list[str] = field(default_factory=list)

    @property
    def chapter(self) -> int:
        """The chapter number, or 0 if the heading has none."""
        found = re.match(r"(\d+)", self.heading)
        return int(found[1]) if found else 0


def parts(markdown: str) -> list[Part]:
    """Split the text at headings. Each paragraph is a whole clause, or the text before a section's first clause."""
    found = [Part(1, "")]
    in_code = False
    for line in markdown.splitlines():
        in_code ^= line.startswith("```")
        heading = None if in_code else re.match(r"(#{1,4}) (.+?)\s*$", line)
        if heading:
            found.append(Part(len(heading[1]), heading[2]))
        elif not in_code and START.match(line):
            found[-1].paragraphs.append(line)
        elif found[-1].paragraphs:
            found[-1].paragraphs[-1] += "\n" + line
        else:
            found[-1].paragraphs.append(line)
    return found


def extract(markdown: str, role: Role, wanted: Collection[str]) -> str:
    """Return the page for ``role``: the ``wanted`` clauses, the role's messages and the text that explains them.
    The minimum needed to pass the first case comes first."""
    text, name = parts(markdown), role.name.lower()
    early = frozenset(wanted) & {*EARLY[None].split(), *EARLY[role].split()}
    names = {*SOON[None].split(), *SOON[role].split()}
    records = {_heading_of(spec) for spec in _specs_of(role)}
    soon = {heading for heading in records if heading.removeprefix("Record ").partition(" ")[0] in names}
    first, shown = _chapters(text, role, early, soon, frozenset(), always=False)
    rest, _ = _chapters(text, role, frozenset(wanted) - shown, records - soon, shown, always=True)
    case = f"`dsdp-conformance run --dial HOST:PORT --role {name} --case {FIRST[role]}` passes with this part alone."
    out = [f"# DSDP for {name}s", NOTE, _way(role, wanted), f"# {TO_BEGIN[role]}\n", f"{case}\n", *first]
    out += ["# Pass the suite\n", *rest]
    page = re.sub(r"\n{3,}", "\n\n", "\n".join(out))
    return page.replace("](#", "](../SPEC.md#").replace("](spec/", "](")  # The page lies in spec/.


def _chapters(
    text: list[Part],
    role: Role,
    wanted: Collection[str],
    records: Collection[str],
    shown: Collection[str],
    *,
    always: bool,
) -> tuple[list[str], frozenset[str]]:
    """Return the chapters with these clauses and records, in implementation order, and the set of clause ids and
    headings that they include.

    :param shown: clause ids and headings that were already included.
    :param always: also include the tables that every role needs.
    """
    chapters: dict[int, list[str]] = {}
    title: dict[int, str] = {}
    above: list[Part] = []
    told = set()
    for part in text:
        if part.depth == 2:
            title[part.chapter], above = part.heading, []
        message = part.heading in records
        explained = message or (part.depth < 4 and part.chapter in (0, *COMMON, *OWN[role]))
        explained |= part.heading.startswith(SECTIONS.get(role, ()))
        explained = explained and part.heading not in shown
        kept = [each for each in part.paragraphs if _is_wanted(each, wanted, explained, shown, whole=message)]
        has_clause = any(START.match(each) for each in kept)
        if not (has_clause or message or _always(part, always)):
            above = [*[one for one in above if one.depth < part.depth], part]
            continue
        told |= {part.heading, *(found[1] for each in kept if (found := START.match(each)))}
        lines = chapters.setdefault(part.chapter or _number(title), [])
        for upper in above:
            if 2 < upper.depth < part.depth:
                lines.append(f"{'#' * upper.depth} {upper.heading}\n")
        above = []
        if part.depth == 3 or message:  # Omit a message's heading if only one of its clauses is needed.
            lines.append(f"{'#' * part.depth} {part.heading}\n")
        lines += [each.strip("\n") + "\n" for each in kept if each.strip()]
    out: list[str] = []
    for chapter in CHAPTERS:
        if chapter in chapters:
            out += [f"## {title[chapter]}\n", *chapters[chapter]]
    return out, frozenset(told)


def _number(title: dict[int, str]) -> int:
    return list(title)[-1]


def _always(part: Part, tables: bool) -> bool:
    """Return whether every role's page includes this part: the conventions first, the registries with ``tables``."""
    if not tables:
        return part.chapter == 2
    return part.depth == 3 and part.heading.startswith("20.") and "tight" not in part.heading


def _is_wanted(text: str, wanted: Collection[str], explained: bool, shown: Collection[str], *, whole: bool) -> bool:
    clause = START.match(text)
    return explained if clause is None else (whole or clause[1] in wanted) and clause[1] not in shown


def _way(role: Role, wanted: Collection[str]) -> str:
    return (
        f"The {len(wanted)} clauses that a {role.name.lower()} is tested for, in implementation order, and "
        f"the messages that it uses. The full text is [SPEC.md](../SPEC.md), with the same clause ids.\n"
    )


# ---------------------------------------------------------------- the message table


def receivers(spec: Spec) -> list[str]:
    """Return the lower-case names of the roles that receive a message. Empty means any role."""
    if spec.plane not in {plane.name for plane in PLANES}:
        return []
    ends = [(plane.opener, plane.answerer) for plane in PLANES if plane.name == spec.plane]
    if spec.opens:
        ends = [(plane.opener, plane.answerer) for plane in PLANES if plane.opening is spec.cls]
    found = {(answerer if sender is opener else opener) for opener, answerer in ends
             for sender in spec.senders if sender in (opener, answerer)}  # fmt: skip
    return [role.name.lower() for role in sorted(found)]


def _specs_of(role: Role) -> list[Spec]:
    """Return the messages that a role sends or receives, with their records."""
    name = role.name.lower()
    found = [
        spec
        for cls in wire_classes()
        if (spec := SPECS[cls]).type is not None
        and (not receivers(spec) or name in receivers(spec) or role in spec.senders)
        and spec.plane not in ("join", "weights")
    ]
    for spec in found:  # The list grows during iteration, because records may contain records.
        for each in spec.fields:
            if isinstance(each.kind, Sub | Array) and SPECS[each.kind.record] not in found:
                found.append(SPECS[each.kind.record])
    return found


def _heading_of(spec: Spec) -> str:
    name = spec.cls.__name__
    if spec.type is None:
        return f"Record {name}"
    return f"{re.sub(r'(?<!^)(?=[A-Z])', '_', name).upper()} ({spec.type:#04x})"


def message_table() -> dict[str, Any]:
    """Return the content of `spec/registry.json`, which is sufficient to generate a codec."""
    specs = [SPECS[cls] for cls in (*wire_classes(), Parameters)]
    enums = {"roles": registry.Role, "features": registry.Feature, "errors": registry.ErrorCode,
             "finish": registry.Finish, "methods": registry.Method, "commit_profiles": registry.CommitProfile,
             "detach_reasons": registry.DetachReason, "dismiss_reasons": registry.DismissReason,
             "grammar_kinds": registry.GrammarKind}  # fmt: skip
    return {
        "protocol": registry.VERSION,
        "messages": [_message(spec) for spec in specs if spec.type is not None],
        "records": {spec.cls.__name__: _fields(spec) for spec in specs if spec.type is None},
        "reserved": {
            "features": registry.RESERVED_FEATURES,
            "keys": registry.RESERVED_KEYS,
            "types": [[kept[0], kept[-1]] for kept in (registry.RESERVED_TYPES, registry.STATE_TYPES)],
        },
        "rules": _rules(),
        **{name: {member.name: int(member) for member in values} for name, values in enums.items()},
    }


def _rules() -> dict[str, Any]:
    """Return the rules that a codec checks besides types and bounds. Fields are MESSAGE.field or Record.field."""
    shown = {cls: _heading_of(SPECS[cls]).partition(" ")[0] for cls in (*FEATURE_FIELDS, *FEATURE_MESSAGES)}
    features = {shown[cls]: feature.name for cls, feature in FEATURE_MESSAGES.items()}
    for cls, fields in FEATURE_FIELDS.items():
        features |= {f"{shown[cls]}.{name}": feature.name for name, feature in fields}
    return {
        "ascending": ["HELLO.roles", "HELLO.features", "Contract.stop_tokens", "BLOCK.drafters"],
        "one_byte_for_each_token": ["PROPOSE.parents", "PROPOSE.scores", "VERIFY.parents", "BLOCK.origins"],
        "closed_records": ["Contract", "Sampling"],
        "features": features,
        "answered_by": {plane.opening.__name__.upper(): plane.answer.__name__.upper() for plane in PLANES},
        "closed_by": {plane.opening.__name__.upper(): plane.closing.__name__.upper() for plane in PLANES},
    }


def _message(spec: Spec) -> dict[str, Any]:
    return {
        "name": _heading_of(spec).partition(" ")[0],
        "type": spec.type,
        "plane": spec.plane,
        "senders": [role.name.lower() for role in spec.senders],
        "receivers": receivers(spec),
        "opens": spec.opens,
        "fields": _fields(spec),
    }


def _fields(spec: Spec) -> list[dict[str, Any]]:
    return [{"key": each.key, "name": each.name, "optional": each.optional, **_kind(each.kind)} for each in spec.fields]


def _kind(kind: Kind) -> dict[str, Any]:
    match kind:
        case Uint(low, high):
            return {"kind": "uint", "min": low, "max": high}
        case Bytes(low, high):
            return {"kind": "bstr", "min_bytes": low, "max_bytes": high}
        case Text(limit):
            return {"kind": "tstr", "max_bytes": limit}
        case Tokens(low, high):
            return {"kind": "tokens", "min_items": low, "max_items": high}
        case Uints(high, count, low):
            return {"kind": "uints", "max": high, **({"min_items": low} if low else {}), "max_items": count}
        case Sub(record):
            return {"kind": "record", "record": record.__name__}
        case Array(record, count):
            return {"kind": "records", "record": record.__name__, "max_items": count}
    raise AssertionError(kind)


# ---------------------------------------------------------------- all pages


def pages(markdown: str) -> dict[str, str]:
    """Return the text of each generated file, keyed by its name under spec/."""
    cases = sorted(load(), key=lambda case: (case.rung, case.id))  # registered in whatever order they were imported
    made = {f"{role.name.lower()}.md": extract(markdown, role, clauses_of(role, cases)) for role in FIRST}
    table = json.dumps(message_table(), indent=1) + "\n"
    made["musts.md"] = musts(markdown, cases)
    return {**{name: direct(text) for name, text in made.items()}, "registry.json": table}


def roles_table(made: dict[str, str], cases: Collection[Case]) -> str:
    """Return the roles table for the top of SPEC.md."""
    lines = [
        "| role | page | clauses | words | first test to pass |",
        "|---|---|---|---|---|",
    ]
    for role, first in FIRST.items():
        name = role.name.lower()
        words = round(len(made[f"{name}.md"].split()), -2)
        command = f"`dsdp-conformance run --dial HOST:PORT --role {name} --case {first}`"
        count = len(clauses_of(role, cases))
        lines.append(f"| {name} | [spec/{name}.md](spec/{name}.md) | {count} | {words:,} | {command} |")
    return "\n".join(lines)


def main() -> int:
    path = Path(sys.argv[1] if len(sys.argv) > 1 else "SPEC.md")
    made = pages(whole(path))
    folder = path.parent / "spec"
    folder.mkdir(exist_ok=True)
    for name, text in made.items():
        (folder / name).write_text(text, "utf-8")
    table = roles_table(made, list(load()))
    marked = re.compile(r"(<!-- begin: roles -->\n).*?(<!-- end: roles -->)", re.S)
    markdown = path.read_text("utf-8")
    path.write_text(marked.sub(lambda match: match[1] + table + "\n" + match[2], markdown), "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
