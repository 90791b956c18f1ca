"""What is known of files that were read before, for as long as they are as they were: gigabytes are read once."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from dsdpmodels.disk import replace_file
from dsdpsystem._files import changed


def noted(path: Path) -> dict[str, Any]:
    """A JSON object that this package wrote; empty where there is none."""
    try:
        value = json.loads(path.read_text("utf-8"))
    except (OSError, ValueError):
        return {}
    return value if isinstance(value, dict) else {}


def note(path: Path, value: Mapping[str, Any]) -> None:
    """Write such an object, in one step."""
    replace_file(path, json.dumps(value).encode() + b"\n", 0o644)


class Seen:
    """Some files as they are now, and what was kept of them when they were last read."""

    def __init__(self, store: Path, files: Sequence[Path]) -> None:
        """`store`: a JSON file, made if need be. Raises OSError where one of the files is missing."""
        found = [file.stat() for file in files]
        self._store, self._name = store, str(files[0].resolve())
        self.size = sum(status.st_size for status in found)
        """bytes of all"""
        self._written = max(status.st_mtime_ns for status in found)
        # An archive can bring other content of the same size and date.
        self._changed = max(changed(file) for file in files)

    def recall(self) -> str:
        """What was kept of them; empty where nothing was, or one has changed since."""
        entry = noted(self._store).get(self._name)
        if isinstance(entry, list) and entry[:2] == [self.size, self._written] and entry[3:] in ([], [self._changed]):
            return str(entry[2])  # versions before this one did not note the last number
        return ""

    def keep(self, value: str) -> None:
        """Keep what was read of them; where nothing can be written, they are read again next time."""
        if self.recall() == value:
            return
        entries = {name: entry for name, entry in noted(self._store).items() if Path(name).exists()}
        entries[self._name] = [self.size, self._written, value, self._changed]
        with suppress(OSError):
            self._store.parent.mkdir(parents=True, exist_ok=True)
            note(self._store, entries)
