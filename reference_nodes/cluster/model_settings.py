"""The settings that `dsdp set` gives a model's name, and the table in which they spread (clause PL-20). No I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, NamedTuple

from dsdpmodels.disk import from_json
from dsdpmodels.files._model_name import ModelName
from dsdproto.registry import MAX_SETTINGS_BYTES
from dsdproto.wire.messages import U32

MAX_NAME_BYTES = 128
SURROGATE = re.compile("[\ud800-\udfff]")
MAX_STAMP = (1 << 53) - 1
SAMPLING_NAMES = (
    "temperature", "top_k", "top_p", "min_p", "repeat_penalty", "repeat_last_n", "frequency_penalty",
    "presence_penalty",
)  # fmt: skip
INTEGER_NAMES = ("top_k", "repeat_last_n")
KEYS = {
    "from": "source",
    "max-context": "max_context",
    "draft-model": "draft_model",
    "system": "system",
    "default-sampling": "sampling",
    "chat-template": "chat_template",
    "keep": "keep",
}
"""The attribute of :class:`ModelSettings` for each key of the file and the wire, which is also an option's name."""


@dataclass(frozen=True, slots=True)
class ModelSettings:
    """One name's settings. None leaves the choice to the model or the node."""

    source: str | None = None
    """the model that this name is an alias of"""
    max_context: int | None = None
    draft_model: str | None = None
    system: str | None = None
    sampling: Mapping[str, float] = field(default_factory=dict, hash=False)
    """by the names in :data:`SAMPLING_NAMES`"""
    chat_template: str | None = None
    """Jinja source"""
    keep: bool = False

    @classmethod
    def parse(cls, values: object) -> ModelSettings:
        """Return the settings in a table of the file. Raises ValueError, which says what is expected."""
        if not isinstance(values, Mapping):
            raise ValueError("it must be a table of settings")
        for key, value in values.items():
            if expected := _expected(key, value):
                raise ValueError(f"{key} must be {expected}")
        return cls(**{KEYS[key]: value for key, value in values.items()})

    def updated(self, values: Mapping[str, Any]) -> ModelSettings:
        """Return a copy with these attributes. Sampling fields are replaced one by one."""
        return replace(replace(self, **values), sampling={**self.sampling, **values.get("sampling", {})})

    def to_dict(self) -> dict[str, Any]:
        """Return what :meth:`parse` reads."""
        values = {key: getattr(self, name) for key, name in KEYS.items()}
        return {key: value for key, value in values.items() if value not in (None, False, {})}


def is_name(name: object) -> bool:
    """Return whether a text can be a model's name on the wire."""
    return isinstance(name, str) and name.isprintable() and 0 < len(name.encode()) <= MAX_NAME_BYTES


def _expected(key: str, value: object) -> str:
    """Return what a setting should be, or an empty string if it is valid."""
    match key:
        case "from" | "draft-model":
            return "" if is_name(value) else "a model's name"
        case "system" | "chat-template":
            return "" if isinstance(value, str) and not SURROGATE.search(value) else "a string"
        case "max-context":
            return "" if type(value) is int and 2 <= value <= U32 else "a number of tokens"
        case "keep":
            return "" if isinstance(value, bool) else "true or false"
        case "default-sampling":
            return _expected_sampling(value)
    return f"one of {', '.join(KEYS)}"


def _expected_sampling(values: object) -> str:
    from dsdpmodels.files._modelfile import RANGES

    if not isinstance(values, Mapping) or values.keys() - set(SAMPLING_NAMES):
        return f"a table with some of {', '.join(SAMPLING_NAMES)}"
    for name, value in values.items():
        (low, high), is_whole = RANGES[name], name in INTEGER_NAMES
        if type(value) not in (int, int if is_whole else float) or not low <= value <= high:
            return f"a table in which {name} is a {'whole ' * is_whole}number from {low} to {high}"
    return ""


def settings_for(names: Iterable[str], settings: Mapping[str, ModelSettings]) -> ModelSettings:
    """Return the combined settings of these names, in whatever spelling the table has them. A later name wins."""
    result = ModelSettings()
    for name in names:
        for key in sorted(settings, key=lambda key: (key == name, key)):
            each = settings[key]
            if key == name or (each.source is None and ModelName.parse(key).select([name])):
                given = {x.name: value for x in fields(each) if (value := getattr(each, x.name)) is not None}
                result = result.updated(given)
    return result


def alias_in(name: ModelName, settings: Mapping[str, ModelSettings]) -> str | None:
    """Return the alias that a requested name spells, or None."""
    return min(name.matches(key for key, each in settings.items() if each.source), default=None)


def source_of(name: ModelName, settings: Mapping[str, ModelSettings]) -> str | None:
    """Return the model of which a requested name is an alias, or None."""
    return settings[alias].source if (alias := alias_in(name, settings)) else None


class Entry(NamedTuple):
    """The latest change to a name. Empty settings record that it was removed."""

    stamp: int
    settings: ModelSettings


Table = Mapping[str, Entry]


def live_settings(table: Table) -> dict[str, ModelSettings]:
    return {name: each.settings for name, each in table.items() if each.settings != ModelSettings()}


def merge(*tables: Table) -> dict[str, Entry]:
    """Return each name's latest entry. The result does not depend on the order of the tables."""
    entries = [item for table in tables for item in table.items()]
    return dict(sorted(entries, key=lambda item: (item[1].stamp, _encode_entry(*item))))


def with_changes(table: Table, changes: Mapping[str, ModelSettings], time_ms: int) -> dict[str, Entry]:
    """Return the table after a user's changes, which outrank all earlier ones of their names."""
    stamps = {name: max(time_ms, table[name].stamp + 1 if name in table else 1) for name in changes}
    return {**table, **{name: Entry(min(stamps[name], MAX_STAMP), each) for name, each in changes.items()}}


def _encode_entry(name: str, entry: Entry) -> bytes:
    values = {name: {"stamp": entry.stamp, **entry.settings.to_dict()}}
    return json.dumps(values, ensure_ascii=False, separators=(",", ":"), sort_keys=True).encode()[1:-1]


def encode_table(table: Table, max_bytes: float = MAX_SETTINGS_BYTES) -> bytes:
    """Return the table as JSON. Beyond ``max_bytes``, older entries are left out."""
    parts, size = [], 1
    for item in reversed(merge(table).items()):
        if size + len(part := _encode_entry(*item)) < max_bytes:
            parts.append(part)
            size += len(part) + 1
    return b"{" + b",".join(parts) + b"}"


def decode_table(data: bytes) -> dict[str, Entry]:
    """Return the valid entries of untrusted JSON, without unknown keys."""
    try:
        document = from_json(data)
    except ValueError:
        return {}
    table = {}
    for name, values in document.items() if isinstance(document, dict) else ():
        stamp = values.get("stamp") if isinstance(values, dict) else None
        if is_name(name) and type(stamp) is int and 0 < stamp <= MAX_STAMP:
            known = {key: value for key, value in values.items() if key in KEYS}
            if not any(_expected(*item) for item in known.items()):
                table[name] = Entry(stamp, ModelSettings.parse(known))
    return table
