"""Compares two versions of the specification by clause and by code point, for `dsdp-conformance changes`."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from difflib import SequenceMatcher
from typing import Any

from conformance.clauses import Clause
from conformance.versions.frozen import Version

SENTENCE = re.compile(r"(?<=[.:;]) +|\n+")
SHOWN, SHOWN_SENTENCE = 160, 400
"""Maximum characters printed of a new or withdrawn clause, and of a changed sentence."""


@dataclass(frozen=True)
class Changed:
    """A clause that differs between two versions. ``removed`` and ``added`` list sentences."""

    id: str
    was: int
    is_now: int
    """``was`` and ``is_now`` are revision numbers, and are equal if only the wording changed."""
    level: str
    """The requirement level, such as "MUST", or "SHOULD to MUST" if it changed."""
    removed: list[str]
    added: list[str]


@dataclass(frozen=True)
class Changes:
    old: str
    new: str
    added: list[Clause]
    withdrawn: list[Clause]
    meaning: list[Changed]
    """Clauses whose revision or requirement level changed, so a node's behavior may have to change."""
    words: list[Changed]
    """Clauses that were only reworded."""
    numbers: list[str] = field(default_factory=list)
    """Changed code points and fields, such as `+ message WAIT (0x2d)`."""


def changes(old: Version, new: Version, only: Collection[str] | None = None) -> Changes:
    """Return the differences between two versions, limited to the clause ids in ``only`` if it is given."""
    before, after = _select_clauses(old.clauses, only), _select_clauses(new.clauses, only)
    differ = [_changed(before[name], clause) for name, clause in after.items() if name in before]
    changed = [each for each in differ if each is not None]
    return Changes(
        old=old.name,
        new=new.name,
        added=[clause for name, clause in after.items() if name not in before],
        withdrawn=[clause for name, clause in before.items() if name not in after],
        meaning=[each for each in changed if each.was != each.is_now or "to" in each.level],
        words=[each for each in changed if each.was == each.is_now and "to" not in each.level],
        numbers=list(_code_point_changes(old.registry, new.registry)) if old.registry and new.registry else [],
    )


def _select_clauses(clauses: Mapping[str, Clause], only: Collection[str] | None) -> dict[str, Clause]:
    return {name: clause for name, clause in clauses.items() if only is None or name in only}


def _changed(old: Clause, new: Clause) -> Changed | None:
    if (old.text, old.level) == (new.text, new.level):
        return None  # Even if the revision differs: it was assigned late, and the text is the same.
    old_sentences, new_sentences = ([part for part in SENTENCE.split(clause.text) if part] for clause in (old, new))
    removed, added = [], []
    for kind, a, b, c, d in SequenceMatcher(None, old_sentences, new_sentences, autojunk=False).get_opcodes():
        if kind != "equal":
            removed += old_sentences[a:b]
            added += new_sentences[c:d]
    level = new.level.name if old.level is new.level else f"{old.level.name} to {new.level.name}"
    return Changed(new.id, old.revision, new.revision, level, removed, added)


def _code_point_changes(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line per code point that was added (`+`), removed (`-`) or redefined (`!`)."""
    was, now = _flat(old), _flat(new)
    for name in dict.fromkeys([*was, *now]):
        if name not in was:
            yield f"+ {name}: {now[name]}"
        elif name not in now:
            yield f"- {name}: {was[name]}"
        elif was[name] != now[name]:
            yield f"! {name}: {was[name]}, now {now[name]}"


def _flat(registry: Mapping[str, Any]) -> dict[str, str]:
    """Return the meaning of every code point, keyed by a unique name."""
    found: dict[str, str] = {}
    for message in registry["messages"]:
        found[f"message {message['type']:#04x}"] = message["name"]
        found |= _fields(message["name"], message["fields"])
    for name, fields in registry["records"].items():
        found |= _fields(name, fields)
    for kind, numbers in registry.items():
        if kind not in ("protocol", "messages", "records", "reserved", "rules"):
            found |= {f"{kind} {number}": name for name, number in numbers.items()}
    return found


def _fields(of: str, fields: list[dict[str, Any]]) -> dict[str, str]:
    meanings = {}
    for each in fields:
        bounds = " ".join(f"{name} {value}" for name, value in each.items() if name not in ("key", "name", "optional"))
        meanings[f"{of} key {each['key']}"] = f"{each['name']}, {bounds}{', optional' if each['optional'] else ''}"
    return meanings


# ---------------------------------------------------------------- as text


def text(found: Changes) -> str:
    """Format the changes for a terminal."""
    count = f"{len(found.added)} new clauses, {len(found.meaning)} changed in meaning, {len(found.words)} reworded"
    lines = [f"{found.old} to {found.new}: {count}, {len(found.withdrawn)} withdrawn, {len(found.numbers)} code points"]
    for title, clauses in (("withdrawn", found.withdrawn), ("new", found.added)):
        if clauses:
            lines += ["", title]
        for clause in clauses:
            words = f"{clause.title}. {clause.text}" if clause.title else clause.text
            lines.append(f"  {clause.id} ({clause.level.name}) {_short(words, SHOWN)}")
    for title, changed in (("changed in meaning", found.meaning), ("reworded", found.words)):
        if changed:
            lines += ["", title]
        for each in changed:
            revision = f", revision {each.was} to {each.is_now}" if each.was != each.is_now else ""
            lines.append(f"  {each.id} ({each.level}{revision})")
            lines += [f"    - {_short(part, SHOWN_SENTENCE)}" for part in each.removed]
            lines += [f"    + {_short(part, SHOWN_SENTENCE)}" for part in each.added]
    if found.numbers:
        lines += ["", "code points", *(f"  {line}" for line in found.numbers)]
    return "\n".join(lines) + "\n"


def _short(words: str, max_length: int) -> str:
    line = " ".join(words.split())
    return line if len(line) <= max_length else f"{line[:max_length].rstrip()}..."
