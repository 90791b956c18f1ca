"""Columns of counts and times, as programs write them and as a spreadsheet of any country saves them again.

Whether "1,250" has a fraction, and whether 03/04 is in March, the rest of the column says. Where it does not, nothing
is guessed.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any

GROUPED = re.compile(r"[1-9]\d{0,2}([.,'’\s])\d{3}(?:\1\d{3})*")
"""A whole number with a mark between its thousands."""
DATE = re.compile(r"(\d{1,4})([./-])(\d\d?)\2(\d{1,4}),?\s+(\d\d?):(\d\d)(?::(\d\d(?:[.,]\d+)?))?\s*([AP]M)?", re.I)
CLOCK = re.compile(r"\d\d?(:\d\d){1,2}([.,]\d+)?")
"""A time without its day: Excel shows dates with fractions of a second as 15:46.7, and saves what it shows."""
FORMAT = "give the column the format yyyy-mm-dd hh:mm:ss.000 and save it again"


class BadCell(ValueError):
    """The text goes on from the column's name: "is missing"."""

    def __init__(self, row: int, text: str) -> None:
        super().__init__(text)
        self.row = row
        """counted from 0"""


def counts(cells: Sequence[Any]) -> list[int]:
    """Whole numbers. Raises :class:`BadCell`."""
    decimals = all(str(cell).strip().endswith(".000") for cell in cells)

    def count(cell: Any) -> float:
        if isinstance(cell, str) and not decimals and (found := GROUPED.fullmatch(cell.strip())):
            return _number(cell.replace(found[1], ""), ".")
        return _number(cell, "," if re.search(r",\d\d?$", str(cell)) else ".")

    return [int(each) for each in _each(cells, count)]


def times(cells: Sequence[Any], unit: float, point: bool) -> list[float]:
    """Seconds, of dates or numbers. Raises :class:`BadCell`.

    :param unit: seconds of a number.
    :param point: the file's form speaks for a decimal point, where its numbers can be read either way.
    """
    found, faults = [], []
    for mark in ".,":
        try:
            found.append(_each(cells, partial(_time, unit=unit, mark=mark)))
        except BadCell as error:
            faults.append(error)
    if not found:
        raise max(faults, key=lambda error: error.row)  # of the reading that fits best
    for row, (one, other) in enumerate(zip(found[0], found[-1])):
        cell = str(cells[row]).strip()
        if not DATE.fullmatch(cell):
            if one != other and not point:
                advice = "save it without marks between thousands, and with commas between columns"
                raise BadCell(row, f"is {cell!r}, whose mark may begin a fraction or part thousands; {advice}")
        elif one - found[0][0] != other - found[-1][0]:
            raise BadCell(row, f"is {cell!r}, in which day and month cannot be told apart; {FORMAT}")
    return found[0]


def _each(cells: Sequence[Any], read: Callable[[Any], float]) -> list[float]:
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
    """`mark`: the decimal one; with a comma, the day comes before the month. Raises ValueError."""
    text = cell.strip() if isinstance(cell, str) else ""
    if CLOCK.fullmatch(text):
        raise ValueError(f"is {text!r}, which has lost its day; {FORMAT}")
    if not re.search(r"[^eE]-|[:/]", text):
        return _number(cell, mark) * unit
    try:
        date = datetime.fromisoformat(text)
    except ValueError:
        return _local_date(text, day_first=mark == ",")
    return (date if date.tzinfo else date.replace(tzinfo=UTC)).timestamp()


def _local_date(text: str, day_first: bool) -> float:
    """Raises ValueError."""
    wrong = ValueError(f"is {text[:40]!r}, which is no date")
    if (found := DATE.fullmatch(text)) is None:
        raise wrong
    first, between, second, third, hour, minute, seconds, half = found.groups()
    if seconds is None:  # all requests of a minute would come at once
        raise ValueError(f"is {text!r}, which has lost its seconds; {FORMAT}")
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
    """`mark`: the decimal one. Raises ValueError."""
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
        raise ValueError(f"is {str(cell)[:40]!r}, which is no number")
    return number
