"""A model's settings, with a record of which were read, so that the others can be refused."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from dsdpmodels.base import UnsupportedModel

MAX_SIZE = 1 << 24
"""Upper limit for any count or width. It keeps a damaged file from exhausting memory before it is refused."""
MALFORMED = (LookupError, TypeError, ValueError, AttributeError, ArithmeticError)
"""What code that reads settings may raise for a missing value, or one of the wrong type."""
_LABEL = re.compile(
    r"((base_|original_|source_)?model_|run_|repo_|dataset_|tokenizer_)?(name|id|path|name_or_path|version|revision)"
    r"|base_model|(fine_?tuned|trained|created|converted|quantized|merged)_(from|by|on|at|with)"
    r"|(author|license|description|comment|note|tag|language|dataset|url)s?|organization|library_name|pipeline_tag"
    r"|(peft|trl|torch|axolotl|mergekit)_version|(tokenizer|processor)_class"
)
_LABEL_VALUE = re.compile(r"https?://|[A-Za-z][\w.-]*/[A-Za-z][\w.-]*$")
"""A URL or a repository's name."""


def _is_label(name: str, value: Any) -> bool:
    """Return whether a field only says what a model is called or where it comes from."""
    return bool(_LABEL.fullmatch(name) or (isinstance(value, str) and _LABEL_VALUE.match(value)))


class Settings:
    """The fields of a config.json or of one of its sections, or the keys of a GGUF file."""

    def __init__(self, fields: Mapping[str, Any], defaults: Mapping[str, Any] | None = None) -> None:
        self._given = fields
        self._fields = {**(defaults or {}), **fields}
        self._read: set[str] = set()

    def __getitem__(self, name: str) -> Any:
        self._read.add(name)
        return self._fields[name]

    def get(self, name: str, default: Any = None) -> Any:
        """Return a field, or `default` if it is missing or null."""
        self._read.add(name)
        value = self._fields.get(name)
        return default if value is None else value

    def size(self, name: str, default: int | None = None) -> int:
        """Return a positive integer. A `default` replaces a field that is missing, null or 0."""
        value = int(self[name] if default is None else self.get(name) or default)
        if not 0 < value <= MAX_SIZE:
            raise UnsupportedModel(f"{name} is {value}, but must be 1 to {MAX_SIZE}")
        return value

    def number(self, name: str, default: float | None = None) -> float:
        """Return a finite number. A `default` replaces a field that is missing or null."""
        value = float(self[name] if default is None else self.get(name, default))
        if not math.isfinite(value):
            raise UnsupportedModel(f"{name} is {value}")
        return value

    def require(self, name: str, *values: Any) -> None:
        """Raise UnsupportedModel if a field is set to anything but `values`."""
        value = self.get(name)
        if value is not None and value not in values:
            raise UnsupportedModel(f"{name} is {value!r:.60}, not {' or '.join(map(str, values))}")

    def unread(self, ignored: str = "") -> dict[str, Any]:
        """Return the fields that nothing has read, except labels and those whose names match the pattern `ignored`."""
        names = (name for name, value in self._given.items() if name not in self._read and not _is_label(name, value))
        return {name: self._given[name] for name in names if not re.fullmatch(ignored, name)}

    def refuse_unread(self, ignored: str = "") -> None:
        """Raise UnsupportedModel if a field from `unread` is set. Null, false, 0 and empty values enable nothing."""
        for name, value in self.unread(ignored).items():
            if value:
                raise UnsupportedModel(f"{name} is set, which is not supported for this model family")
