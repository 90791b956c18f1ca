"""Read files of prompts: JSON lines, a JSON list, a CSV or TSV table, or one prompt per line."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dsdpmodels.disk import from_json
from dsdpmodels.files._text import TextError, read_text
from reference_nodes.errors import UsageError
from reference_nodes.local.text_files import SEPARATORS, lines, table

FIELDS = ("prompt", "question", "instruction", "text", "query", "input", "content")
"""Field names that may hold the prompt. ``prompt`` always wins; without it, exactly one of the others must be set."""
KINDS = ("class", "category")
MAX_QUOTED_CHARS = 60
_FENCE = re.compile(r"\s*(`{3,}|~{3,})[ \w-]*$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Prompt:
    text: str
    raw: bool = False
    """Whether to skip the model's chat template."""
    kind: str = ""
    """The prompt's category. Benchmarks report results per category."""
    messages: tuple[tuple[str, str], ...] = ()
    """(role, content) pairs of a conversation that ends with ``text``; empty if ``text`` is the only message."""


def read_prompts(path: Path, limit: int = 0) -> list[Prompt]:
    """Read at most ``limit`` prompts, or all if it is 0. Each line is ``{"prompt": "..."}``, optionally with "class".

    Also accepts a JSON list of these, chat-style ``{"messages": [...]}``, a table with a header row (``.csv``,
    ``.tsv``), and one prompt per line (``.txt``).

    Raises :class:`UsageError` naming the line.
    """
    try:
        text = read_text(path)
    except (OSError, TextError) as error:
        raise UsageError(f"cannot read prompts from {path}: {error}") from error
    found = []
    for where, entry in _entries(path, text):
        found.append(_prompt(entry, f"{path}, {where}"))
        if limit and len(found) == limit:
            break
    if not found:
        raise UsageError(f"{path} holds no prompts")
    return found


def _entries(path: Path, text: str) -> Iterator[tuple[str, Any]]:
    """Return (location for error messages, entry) for each prompt."""
    suffix, text = path.suffix.lower(), _unfenced(text)
    if suffix in (".csv", ".tsv", ".tab"):
        return _rows(path, text, SEPARATORS if suffix == ".csv" else f"\t{SEPARATORS}")
    if suffix != ".txt":
        return _objects(text)
    if _has_json_prompts(text):
        raise UsageError(
            f"{path} has prompts in JSON, but each line of a .txt file is a prompt; rename it to {path.stem}.jsonl"
        )
    return ((f"line {number}", line) for number, line in enumerate(lines(text), 1) if line.strip())


def _has_json_prompts(text: str) -> bool:
    """Return whether the text is a JSON list on several lines, or starts with an object that has a prompt."""
    _, first = next(_objects(text), ("", None))
    if isinstance(first, dict):
        return any(key.strip().lower() in (*FIELDS, "messages") for key in first)
    return first is not None and not isinstance(first, _InvalidLine) and "\n" in text.strip()


def _unfenced(text: str) -> str:
    """Remove a Markdown code fence around the whole text. Line numbers stay the same."""
    content, _, last = text.rstrip().rpartition("\n")
    opening = _FENCE.match(content)
    if opening is None or last.strip() != opening[1]:
        return text
    return content[: opening.start(1)] + content[opening.end() :]


def _objects(text: str) -> Iterator[tuple[str, Any]]:
    if text.lstrip().startswith("["):
        try:
            whole = from_json(text)
        except ValueError:
            whole = None  # Try JSON lines instead, which reports the first invalid line.
        if isinstance(whole, list) and all(isinstance(entry, (dict, str)) for entry in whole):
            yield from ((f"entry {number}", entry) for number, entry in enumerate(whole, 1))
            return
    for number, line in enumerate(lines(text), 1):
        if not line.strip():
            continue
        where = f"line {number}"
        try:
            entry = from_json(line)
        except ValueError as error:
            entry = None
            if isinstance(error, json.JSONDecodeError) and line.lstrip().startswith("{"):
                where += f" (invalid JSON at column {error.colno}: {error.msg})"
        yield where, entry if isinstance(entry, dict) else _InvalidLine(line)


class _InvalidLine(str):
    """A line that is not a JSON object."""


def _rows(path: Path, text: str, separators: str) -> Iterator[tuple[str, dict[str, str]]]:
    """Return the rows of a table, each keyed by column name."""
    try:
        found = table(text, str(path), lambda names: any(name in FIELDS for name in names), separators)
    except TextError as error:
        raise UsageError(str(error)) from error
    if found is None:
        raise UsageError(f"{path}: no row names a column 'prompt'; the first row has to name the columns")
    return ((f"line {number}", row) for number, row in found[1])


def _prompt(entry: Any, where: str) -> Prompt:
    if isinstance(entry, str) and not isinstance(entry, _InvalidLine) and entry.strip():
        return Prompt(entry)
    if not isinstance(entry, Mapping):
        raise _unknown(entry, where)
    known = {str(key).strip().lower(): value for key, value in entry.items()}
    kind = next((known[key] for key in KINDS if key in known), "")
    if not isinstance(kind, str):
        raise UsageError(f"{where}: the prompt's class is {kind!r}, but must be a string")
    if "prompt" not in known and "messages" in known:
        messages = conversation(known["messages"], where)
        return Prompt(messages[-1][1], kind=kind, messages=messages)
    names = ["prompt"] if "prompt" in known else [name for name in FIELDS if known.get(name)]
    if len(names) > 1:
        raise UsageError(f"{where}: {' and '.join(names)} could each be the prompt; rename the right field to 'prompt'")
    text = known[names[0]] if names else None
    if not isinstance(text, str) or not text.strip():
        raise _unknown(entry, where)
    return Prompt(text, kind=kind)


def _unknown(entry: Any, where: str) -> UsageError:
    found = str(entry) if isinstance(entry, str) else json.dumps(entry, ensure_ascii=False)
    more = " (multi-line JSON must be a single valid list of prompts)" if found.strip() in ("[", "{") else ""
    if isinstance(entry, _InvalidLine) and not found.lstrip().startswith(("[", "{")):
        more = " (for one prompt per line, use a .txt file)"
    return UsageError(f'{where}: expected {{"prompt": "some text"}}, found {found[:MAX_QUOTED_CHARS]!r}{more}')


def conversation(value: Any, where: str) -> tuple[tuple[str, str], ...]:
    """Validate ``[{"role": ..., "content": ...}, ...]``, which must end with a user. Raises :class:`UsageError`."""
    if not isinstance(value, list) or not value:
        raise UsageError(f'{where}: messages must be a list of {{"role": ..., "content": ...}}')
    found = []
    for number, item in enumerate(value, 1):
        role, content = (item.get("role"), item.get("content")) if isinstance(item, dict) else (None, None)
        if isinstance(content, list) and all(isinstance(part, dict) and part.get("type") == "text" for part in content):
            content = "".join(str(part.get("text", "")) for part in content)
        if role not in ("system", "developer", "user", "assistant") or not isinstance(content, str):
            raise UsageError(f"{where}: message {number} must have a role (system, user, assistant) and text content")
        found.append(("system" if role == "developer" else role, content))
    if found[-1][0] != "user":
        raise UsageError(f"{where}: the last message has the role {found[-1][0]}; it must be a user message")
    return tuple(found)
