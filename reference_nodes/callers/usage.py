"""Count the requests that a node's HTTP server has answered, by day, key and model. No text is ever recorded."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable
from contextlib import suppress
from operator import add
from pathlib import Path
from typing import Any, NamedTuple

import trio

from dsdpmodels.disk import from_json
from reference_nodes.paths import replace_file

FILE = "usage.json"
DAYS = 30
MAX_ROWS = 4096
MAX_SUMMARY_ROWS = 200
OTHER = "(other)"
"""The key and the model of what does not fit into those limits."""
SAVE_INTERVAL_S = 5.0
DAY_S = 86400


class Totals(NamedTuple):
    requests: int = 0
    prompt_tokens: int = 0
    generated_tokens: int = 0
    wait_ms: int = 0
    """the sum of the times until the first token"""

    def plus(self, other: Totals) -> Totals:
        return Totals(*map(add, self, other))


class UsageLog:
    """One node's counts for the last :data:`DAYS` days (UTC), kept in its identity directory if it has one."""

    def __init__(self, directory: Path | None) -> None:
        self._path = directory and directory / FILE
        self._rows: dict[tuple[int, str, str], Totals] = {}
        self._changed = trio.Event()
        with suppress(OSError, ValueError):
            rows = from_json(self._path.read_bytes()) if self._path else []
            for row in rows[: MAX_ROWS + DAYS] if isinstance(rows, list) else ():
                match row:
                    case [int(day), str(key), str(model), *counts] if totals := _totals(counts):
                        self._rows[day, key, model] = totals

    def record(self, key: str, model: str, prompt_tokens: int, generated_tokens: int, wait_s: float) -> None:
        """Count one response, also if its client left before the end."""
        today = _today()
        if (row := (today, key, model)) not in self._rows:
            self._rows = {each: totals for each, totals in self._rows.items() if today - DAYS < each[0] <= today + 1}
            row = row if len(self._rows) < MAX_ROWS else (today, OTHER, OTHER)
        totals = Totals(1, prompt_tokens, generated_tokens, round(1000 * wait_s))
        self._rows[row] = self._rows.get(row, Totals()).plus(totals)
        self._changed.set()

    def summary(self) -> list[dict[str, Any]]:
        """Return the ``usage`` field of the status (docs/reference/status.md)."""
        today = _today()
        return combine(
            {"key": key, "model": model, "today": totals if day == today else Totals(), "month": totals}
            for (day, key, model), totals in self._rows.items()
            if day > today - DAYS
        )

    async def run(self) -> None:
        """Save the counts a few seconds after each change, and when cancelled."""
        try:
            while True:
                await self._changed.wait()
                await trio.sleep(SAVE_INTERVAL_S)
                self._changed = trio.Event()
                await trio.to_thread.run_sync(self._save, dict(self._rows))
        finally:
            if self._changed.is_set():
                self._save(self._rows)

    def _save(self, rows: dict[tuple[int, str, str], Totals]) -> None:
        if self._path:
            with suppress(OSError):  # The node reports a full disk by itself.
                replace_file(self._path, json.dumps([[*row, *each] for row, each in rows.items()]).encode(), 0o600)


def combine(rows: Iterable[object]) -> list[dict[str, Any]]:
    """Add up the entries of summaries by key and model, most tokens first. Invalid ones are skipped."""
    sums: dict[tuple[str, str], tuple[Totals, Totals]] = {}

    def count(name: tuple[str, str], today: Totals, month: Totals) -> None:
        before = sums.get(name, (Totals(), Totals()))
        sums[name] = before[0].plus(today), before[1].plus(month)

    for row in rows:
        match row:
            case {"key": str(key), "model": str(model), "today": first, "month": second}:
                if (today := _totals(first)) and (month := _totals(second)):
                    count((key, model), today, month)
    order = sorted(sums, key=lambda name: (-sums[name][1].prompt_tokens - sums[name][1].generated_tokens, name))
    for name in order[MAX_SUMMARY_ROWS:]:
        count((OTHER, OTHER), *sums.pop(name))
    names = [name for name in dict.fromkeys([*order, (OTHER, OTHER)]) if name in sums]
    return [{"key": x[0], "model": x[1], "today": sums[x][0]._asdict(), "month": sums[x][1]._asdict()} for x in names]


def _totals(value: object) -> Totals | None:
    match [value.get(name) for name in Totals._fields] if isinstance(value, dict) else value:
        case [int(), int(), int(), int()] as counts if all(0 <= each < 1 << 53 for each in counts):
            return Totals(*map(int, counts))
    return None


def _today() -> int:
    return int(time.time()) // DAY_S
