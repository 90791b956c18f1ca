"""Limit the bytes that the disk cache writes in a day, because flash memory wears out."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

DAY_S = 86400


class WriteBudget:
    """Counts writes for 24 hours from the first. The count is saved in ``path``, so a restart does not reset it."""

    def __init__(self, path: Path, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self._path = path
        self._since = self._bytes = 0
        with suppress(OSError, ValueError):
            self._since, self._bytes = map(int, path.read_text("ascii").split())

    def spent(self, now: float) -> int:
        """Return the bytes written in the current period."""
        return self._bytes if abs(int(now) - self._since) < DAY_S else 0

    def spend(self, size: int, now: float) -> None:
        """Count a write. Raises OSError."""
        spent = self.spent(now)
        if not spent:
            self._since = int(now)
        self._bytes = spent + size
        self._path.touch()
        with self._path.open("r+b") as file:  # Emptying the file first would make ext4 flush it each time.
            file.write(b"%d %d\n" % (self._since, self._bytes))
            file.truncate()
