"""Generates reference pages from SPEC.md: an extract per role, every MUST with its cases, and the message table.

    python -m conformance.pages [SPEC.md]        rewrites the files under spec/ and the roles table in SPEC.md

`_role_pages/outlines.py` lists what each role's page contains.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any

import dsdproto.wire.messages  # noqa: F401  (fills the table)
from conformance._implementation_order import FIRST, VECTORS
from conformance._role_pages.outlines import page_clauses
from conformance._role_pages.rendering import render
from conformance.case import Case, load
from conformance.case import Rung as SuiteLevel
from conformance.clauses import Clause, Level, excused, read
from conformance.requirements import HELD, Requirement, requirements, sentences
from conformance.spec_files import direct, whole
from dsdproto import registry
from dsdproto.channels import PLANES
from dsdproto.phases import FEATURE_FIELDS, FEATURE_MESSAGES
from dsdproto.registry import Role
from dsdproto.wire.kinds import Bytes, Kind, Text, Tokens, Uint, Uints
from dsdproto.wire.parameters import Parameters
from dsdproto.wire.schema import SPECS, Array, Spec, Sub, wire_classes

NOTE = "<!-- made from SPEC.md by `python -m conformance.pages`; change it there -->"


# ---------------------------------------------------------------- clauses by role


def clauses_of(role: Role, cases: Collection[Case]) -> frozenset[str]:
    """Return the ids of the clauses on the role's page, and of those that its live cases and vectors cite."""
    families = {*VECTORS[None], *VECTORS[role]}
    role_cases = (
        case for case in cases if case.role is role or (case.rung < SuiteLevel.LIVE and case.family in families)
    )
    return frozenset(page_clauses(role)).union(*(case.clauses for case in role_cases))


def musts(markdown: str, cases: Collection[Case]) -> str:
    """Return a numbered list of every MUST clause with its cases, per requirement where those are tracked."""
    by_clause: dict[str, list[str]] = {}
    for case in cases:
        for name in case.clauses:
            by_clause.setdefault(name, []).append(case.id)
    lines = ["# Every MUST and its test cases", "", NOTE, ""]
    found = [clause for clause in read(markdown).values() if clause.level is Level.MUST]
    for number, clause in enumerate(found, 1):
        start = f"{number}. [{clause.id}](../SPEC.md#{clause.anchor})"
        if clause.document in HELD:  # Its coverage is tracked per requirement.
            lines.append(f"{start} {clause.title}".rstrip())
            clause_requirements = [requirements()[name] for name in sentences(clause)]
            lines += [f"     - {each.id}: {each.text} {_format_coverage(each)}" for each in clause_requirements]
        else:
            lines.append(f"{start} {_first_words(clause)}: {_format_cases(clause, by_clause)}")
    return "\n".join(lines) + "\n"


def _format_coverage(requirement: Requirement) -> str:
    """List what covers a requirement: its cases, equivalent requirements, or an exemption from testing."""
    parts = [f"`{name}`" for name in requirement.cases] + [f"as {name}" for name in requirement.same]
    if any(situation.excuse for situation in requirement.situations):
        parts.append(f"[{'partly ' * bool(parts)}not externally observable](../conformance/survivors.md)")
    return f"({', '.join(parts) or 'no case yet'})"


def _first_words(clause: Clause) -> str:
    text = clause.title or re.split(r"(?<=[.:;]) ", clause.text.partition("\n")[0])[0].rstrip(".:;")
    return " ".join(text.split())


def _format_cases(clause: Clause, by_clause: dict[str, list[str]]) -> str:
    ids = sorted(by_clause.get(clause.id, []), key=lambda name: name.startswith("pairs/"))  # Specific cases say more.
    if not ids:
        return f"no case. {excused().get(clause.id, '')}".strip()
    more = f" and {len(ids) - 4} more" if len(ids) > 5 else ""
    return ", ".join(f"`{name}`" for name in (ids[:4] if more else ids)) + more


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
            "types": [[reserved[0], reserved[-1]] for reserved in (registry.RESERVED_TYPES, registry.STATE_TYPES)],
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
    made = {}
    for role in FIRST:
        name = role.name.lower()
        made[f"{name}.md"] = f"# DSDP for {name}s\n\n{NOTE}\n\n{render(markdown, role)}"
    table = json.dumps(message_table(), indent=1) + "\n"
    made["musts.md"] = musts(markdown, cases)
    return {**{name: direct(text) for name, text in made.items()}, "registry.json": table}


def count_words(markdown: str) -> int:
    """Return the number of words and numbers, without table borders, operators and the lines of figures."""
    return sum(any(map(str.isalnum, word)) for word in markdown.split())


def roles_table(made: dict[str, str]) -> str:
    """Return the roles table for the top of SPEC.md."""
    lines = [
        "| role | page | clauses | words | first test to pass |",
        "|---|---|---|---|---|",
    ]
    for role, first in FIRST.items():
        name = role.name.lower()
        words = round(count_words(made[f"{name}.md"]), -2)
        count = len(page_clauses(role))
        lines.append(f"| {name} | [spec/{name}.md](spec/{name}.md) | {count} | {words:,} | `{first}` |")
    return "\n".join(lines)


def main() -> int:
    path = Path(sys.argv[1] if len(sys.argv) > 1 else "SPEC.md")
    made = pages(whole(path))
    folder = path.parent / "spec"
    folder.mkdir(exist_ok=True)
    for name, text in made.items():
        (folder / name).write_text(text, "utf-8")
    table = roles_table(made)
    marked = re.compile(r"(<!-- begin: roles -->\n).*?(<!-- end: roles -->)", re.S)
    markdown = path.read_text("utf-8")
    path.write_text(marked.sub(lambda match: match[1] + table + "\n" + match[2], markdown), "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
