"""Parse columns of counts and times, as written by programs or re-saved by a spreadsheet in any locale.

The rest of the column decides whether "1,250" has a fraction, and whether 03/04 is in March. If the column is
ambiguous, parsing fails instead of guessing.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any

GROUPED = re.compile(r"[1-9]\d{0,2}([.,'’\s])\d{3}(?:\1\d{3})*")
"""An integer with thousands separators."""
DATE = re.compile(r"(\d{1,4})([./-])(\d\d?)\2(\d{1,4}),?\s+(\d\d?):(\d\d)(?::(\d\d(?:[.,]\d+)?))?\s*([AP]M)?", re.I)
CLOCK = re.compile(r"\d\d?(:\d\d){1,2}([.,]\d+)?")
"""A time without a date. Excel displays timestamps with fractional seconds as 15:46.7, and saves what it displays."""
DATE_FORMAT_HINT = "give the column the format yyyy-mm-dd hh:mm:ss.000 and save it again"


class BadCell(ValueError):
    """An invalid cell. The message is meant to follow the column's name, as in "is missing"."""

    def __init__(self, row: int, text: str) -> None:
        super().__init__(text)
        self.row = row
        """Zero-based row index."""


def counts(cells: Sequence[Any]) -> list[int]:
    """Parse a column of integers. Raises :class:`BadCell`."""
    decimals = all(str(cell).strip().endswith(".000") for cell in cells)

    def count(cell: Any) -> float:
        if isinstance(cell, str) and not decimals and (found := GROUPED.fullmatch(cell.strip())):
            return _number(cell.replace(found[1], ""), ".")
        return _number(cell, "," if re.search(r",\d\d?$", str(cell)) else ".")

    return [int(each) for each in _parse_cells(cells, count)]


def times(cells: Sequence[Any], unit: float, point: bool) -> list[float]:
    """Parse a column of dates or numbers as seconds. Raises :class:`BadCell`.

    :param unit: seconds per unit, for numeric cells.
    :param point: assume a decimal point if the numbers are ambiguous, because the file's format suggests one.
    """
    found, errors = [], []
    for decimal_separator in ".,":
        try:
            found.append(_parse_cells(cells, partial(_time, unit=unit, mark=decimal_separator)))
        except BadCell as error:
            errors.append(error)
    if not found:
        raise max(errors, key=lambda error: error.row)  # from the interpretation that got furthest
    for row, (one, other) in enumerate(zip(found[0], found[-1])):
        cell = str(cells[row]).strip()
        if not DATE.fullmatch(cell):
            if one != other and not point:
                advice = "save it without thousands separators, and with commas between columns"
                raise BadCell(row, f"is {cell!r}, which may have a decimal or a thousands separator; {advice}")
        elif one - found[0][0] != other - found[-1][0]:
            raise BadCell(row, f"is {cell!r}, in which day and month cannot be told apart; {DATE_FORMAT_HINT}")
    return found[0]


def _parse_cells(cells: Sequence[Any], read: Callable[[Any], float]) -> list[float]:
    found: list[float] = []
    for cell in cells:
        try:
            if cell is None or cell == "":
                raise ValueError("is missing")
            found.append(read(cell))
        except ValueError as error:
            raise BadCell(len(found), str(error)) from None
    return found


def _time(cell: Any, unit: float, mark: str) -> float:
    """Parse one time. `mark` is the decimal separator; a comma implies day-first dates. Raises ValueError."""
    text = cell.strip() if isinstance(cell, str) else ""
    if CLOCK.fullmatch(text):
        raise ValueError(f"is {text!r}, which is a time without a date; {DATE_FORMAT_HINT}")
    if not re.search(r"[^eE]-|[:/]", text):
        return _number(cell, mark) * unit
    try:
        date = datetime.fromisoformat(text)
    except ValueError:
        return _local_date(text, day_first=mark == ",")
    return (date if date.tzinfo else date.replace(tzinfo=UTC)).timestamp()


def _local_date(text: str, day_first: bool) -> float:
    """Parse a date in a locale-specific format. Raises ValueError."""
    wrong = ValueError(f"is {text[:40]!r}, which is not a date")
    if (found := DATE.fullmatch(text)) is None:
        raise wrong
    first, between, second, third, hour, minute, seconds, half = found.groups()
    if seconds is None:  # all requests in a minute would arrive at once
        raise ValueError(f"is {text!r}, which is a time without seconds; {DATE_FORMAT_HINT}")
    if len(first) == 4:
        year, month, day = int(first), int(second), int(third)
    else:
        day, month = map(int, (first, second) if day_first or between == "." else (second, first))
        year = int(third) + (2000 if len(third) <= 2 else 0)
    hours = int(hour) if half is None else int(hour) % 12 + 12 * (half.upper() == "PM")
    try:
        return datetime(year, month, day, hours, int(minute), tzinfo=UTC).timestamp() + float(seconds.replace(",", "."))
    except ValueError:
        raise wrong from None


def _number(cell: Any, mark: str) -> float:
    """Parse a number, with `mark` as the decimal separator. Raises ValueError."""
    value = cell
    if isinstance(cell, str):
        whole, decimal, fraction = cell.strip().partition(mark)
        whole = whole.replace(found[1], "") if (found := GROUPED.fullmatch(whole)) else whole
        value = "" if "." in whole else whole + ("." if decimal else "") + fraction
    try:
        number = math.nan if isinstance(value, bool | list | dict) else float(value)
    except (ValueError, OverflowError):
        number = math.nan
    if not math.isfinite(number):
        raise ValueError(f"is {str(cell)[:40]!r}, which is not a number")
    return number
