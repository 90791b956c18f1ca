"""Read request traces: arrival times, and prompt and response lengths.

DSDP's format has one JSON object per line. Published traces are read unmodified: Mooncake's JSON lines, and the CSV
files of Azure (2023 and 2024) and BurstGPT. Their times, whether dates or seconds, are made relative to the first
request. Any of these may also be a table saved by a spreadsheet.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from dsdplab.simulator.plan._columns import DATE_FORMAT_HINT, BadCell, counts, times
from dsdplab.simulator.plan.schema import ScenarioError
from dsdpmodels.disk import from_json
from dsdpmodels.files._text import TextError, read_text
from reference_nodes.local import text_files

FIELDS = ("arrival_ms", "prompt_tokens", "target_tokens")
"""The fields of each line in DSDP's format."""
DATED = 1e8
"""Times of at least this many seconds (three years) are treated as Unix timestamps."""
SPREADSHEET_DAYS = (43_000, 55_000)
"""The range of spreadsheet serial dates (days since 1900) for 2017 to 2050."""

Row = tuple[int, dict[str, Any]]
"""A line number, and the line's fields by lowercase name."""


@dataclass(frozen=True, slots=True)
class Format:
    """The column names and conventions of a trace format."""

    name: str
    fields: tuple[str, str, str]
    """Names of the time, prompt length and response length columns."""
    unit: float
    """Seconds per unit of a numeric time."""
    published: bool = True
    """If set, times are made relative to the first request, and failed requests (no output tokens) are skipped."""


FORMATS = (
    Format("this project", FIELDS, 1e-3, published=False),
    Format("Mooncake", ("timestamp", "input_length", "output_length"), 1e-3),
    Format("Azure", ("TIMESTAMP", "ContextTokens", "GeneratedTokens"), 1.0),
    Format("BurstGPT", ("Timestamp", "Request tokens", "Response tokens"), 1.0),
)
KNOWN_COLUMNS = frozenset(field.lower() for trace_format in FORMATS for field in trace_format.fields)


@dataclass(frozen=True, slots=True)
class TraceLine:
    at: float
    """Arrival time in seconds; in a trace with dates, relative to the first request."""
    prompt: int
    output: int


@lru_cache(maxsize=8)
def read_trace(path: Path) -> tuple[TraceLine, ...]:
    """Return a trace's requests, sorted by time. Raises ScenarioError with the file and line."""
    try:
        text = read_text(path)
        is_json = text.lstrip().startswith("{")
        table = (
            None if is_json else text_files.table(text, "its table", lambda names: len(KNOWN_COLUMNS & set(names)) > 1)
        )
    except (OSError, TextError) as error:
        raise ScenarioError("workload.file", f"cannot be read: {error}", str(path)) from None
    separator, rows = table or (",", list(_objects(text, path)))
    names = rows[0][1] if rows else {}
    trace_format = max(FORMATS, key=lambda each: sum(field.lower() in names for field in each.fields))
    lines: list[TraceLine] = []
    for (number, _), request in zip(rows, _lines(rows, trace_format, separator, path)):
        if trace_format.published and request.output < 1:
            continue
        if request.prompt < 1 or request.output < 1 or request.at < 0.0:
            raise ScenarioError(f"line {number}", "token counts must be at least 1, times at least 0", str(path))
        lines.append(request)
    if not lines:
        raise ScenarioError("", "holds no requests", str(path))
    lines.sort(key=lambda each: each.at)
    first = lines[0].at if trace_format.published or lines[0].at >= DATED else 0.0
    return tuple(replace(line, at=line.at - first) for line in lines)


def _published() -> str:
    return ", ".join(trace_format.name for trace_format in FORMATS if trace_format.published)


def _objects(text: str, path: Path) -> Iterator[Row]:
    """Parse JSON lines into rows. Raises ScenarioError."""
    for number, line in enumerate(text_files.lines(text), start=1):
        if not line.strip():
            continue
        try:
            item = from_json(line)
        except ValueError as error:
            what = error if "{" in line else "it is neither a JSON object nor a header row"
            raise ScenarioError(f"line {number}", f"{what}; {_wanted(FORMATS[0])}", str(path)) from None
        if not isinstance(item, dict):
            raise ScenarioError(f"line {number}", f"it is not a JSON object; {_wanted(FORMATS[0])}", str(path))
        yield number, {name.lower(): value for name, value in item.items() if name.lower() in KNOWN_COLUMNS}


def _wanted(trace_format: Format) -> str:
    if trace_format.published:
        return f"each line has {', '.join(trace_format.fields)}"
    return f"each line is an object with {', '.join(FIELDS)}, or a row of such columns, or as {_published()} have it"


def _lines(rows: Sequence[Row], trace_format: Format, separator: str, path: Path) -> Iterator[TraceLine]:
    """Convert each row to a TraceLine. Raises ScenarioError."""

    def column[T](name: str, read: Callable[[Sequence[Any]], list[T]]) -> list[T]:
        try:
            return read([row.get(name.lower()) for _, row in rows])
        except BadCell as error:
            raise ScenarioError(
                f"line {rows[error.row][0]}", f"{name} {error}; {_wanted(trace_format)}", str(path)
            ) from None

    time, prompt, output = trace_format.fields
    at = column(time, partial(times, unit=trace_format.unit, point=separator == ","))
    # Azure's times are dates. If serial days were read as seconds, a week would pass in seven seconds.
    if trace_format.name == "Azure" and SPREADSHEET_DAYS[0] < min(at) < max(at) < min(SPREADSHEET_DAYS[1], min(at) + 8):
        raise ScenarioError(
            f"line {rows[0][0]}",
            f"{time} holds spreadsheet day numbers instead of dates; {DATE_FORMAT_HINT}",
            str(path),
        )
    return map(TraceLine, at, column(prompt, counts), column(output, counts))
