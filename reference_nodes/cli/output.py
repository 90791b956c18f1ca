"""What a person sees: colours by origin, a progress bar, aligned figures. Colours only where they are wanted."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, redirect_stderr
from types import TracebackType
from typing import Any, TextIO, cast

from reference_nodes.cli._screen import COLOUR as COLOUR
from reference_nodes.cli._screen import Screen, same_place
from reference_nodes.plain import plain

RESET = "\x1b[0m"
DIM = "\x1b[2m"
BOLD = "\x1b[1m"
DRAFTER_COLOURS = ("\x1b[32m", "\x1b[36m", "\x1b[35m", "\x1b[33m", "\x1b[34m", "\x1b[31m")
"""Drafter number k has colour k - 1, round about; the target's own tokens have none."""
BAR = 24
REDRAW_SECONDS = 0.1
LOG_SECONDS = 15.0
"""Between lines about one stage, where there is no terminal."""
SILENCE_SECONDS = 10.0
_heard = [0.0]
"""when something was last told"""


def colours_wanted(stream: TextIO, environment: Mapping[str, str] = os.environ) -> bool:
    """NO_COLOR (any value that is not empty) forbids, FORCE_COLOR demands; otherwise a terminal gets colours."""
    if environment.get("NO_COLOR"):
        return False
    if environment.get("FORCE_COLOR"):
        return True
    return stream.isatty() and environment.get("TERM") != "dumb"


class Painter:
    """Paints text for one stream, or leaves it as it is."""

    def __init__(self, stream: TextIO | None = None) -> None:
        self.stream = stream or sys.stdout
        self.on = colours_wanted(self.stream)

    def paint(self, text: str, code: str) -> str:
        return f"{code}{text}{RESET}" if self.on and text else text

    def origin(self, text: str, number: int) -> str:
        """In the colour of drafter ``number``; 0 is the target."""
        return text if number == 0 else self.paint(text, DRAFTER_COLOURS[(number - 1) % len(DRAFTER_COLOURS)])

    def bold(self, text: str) -> str:
        return self.paint(text, BOLD)

    def dim(self, text: str) -> str:
        return self.paint(text, DIM)

    def pieces(self, pieces: Sequence[tuple[str, int]]) -> str:
        """Text, each piece in the colour of who proposed it."""
        seen = self.stream.isatty()  # a file gets the text as it is
        return "".join(self.origin(plain(text) if seen else text, number) for text, number in pieces)

    def say(self, pieces: Sequence[tuple[str, int]]) -> None:
        """Write :meth:`pieces`."""
        self.write(self.pieces(pieces))

    def write(self, text: str) -> None:
        self.stream.write(text)
        self.stream.flush()


def one_file() -> bool:
    """Whether stdout and stderr lead to the same file or program, as after ``2>&1``; not so on a terminal."""
    return not sys.stderr.isatty() and same_place(sys.stdout, sys.stderr)


class WholeAnswer:
    """A context manager: one answer on stdout, and the end of its last line.

    What is written to ``sys.stderr`` meanwhile never erases or splits it: see :class:`Screen`.
    """

    def __init__(self, painter: Painter | None = None) -> None:
        self._painter = painter or Painter()
        self._screen = Screen(self._painter.stream, sys.stderr)
        self._stack = ExitStack()
        self._thought = ""
        """the latest piece of a thought on the terminal, until text follows it"""

    def __enter__(self) -> WholeAnswer:
        self._stack.enter_context(redirect_stderr(cast(TextIO, self._screen)))
        return self

    def say(self, pieces: Sequence[tuple[str, int]]) -> None:
        """More of it, as :meth:`Painter.say`."""
        if pieces and self._thought:
            self._screen.answer("\n" if self._thought.endswith("\n") else "\n\n")
            self._thought = ""
        self._screen.answer(self._painter.pieces(pieces))

    def think(self, pieces: Sequence[tuple[str, int]]) -> None:
        """More of a thought. A terminal shows it dimly before the answer; a file or a program gets the answer alone."""
        if pieces and self._painter.stream.isatty():
            self._thought = plain("".join(text for text, _ in pieces))
            self._screen.answer(self._painter.dim(self._thought))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._stack:
            self._screen.end(line_end=self._screen.begun or error is None)


class Progress:
    """``bar(stage, done, total)`` on stderr: a bar on a terminal; elsewhere a line per stage, and one now and then."""

    def __init__(self, unit: str = "", stream: TextIO | None = None) -> None:
        self._stream = stream or sys.stderr
        self._unit = unit
        self._stage = ""
        self._drawn = 0.0
        self._open = False

    def __call__(self, stage: str, done: int, total: int) -> None:
        _heard[0] = time.monotonic()
        new, self._stage = stage != self._stage, stage
        now = time.monotonic()
        if not self._stream.isatty():
            if new or now - self._drawn >= LOG_SECONDS:
                self._drawn = now
                text = f"{stage} ..." if new else f"{stage}: {self._share(done, total)}"
                print(text, file=self._stream, flush=True)
            return
        if not new and done < total and now - self._drawn < REDRAW_SECONDS:
            return
        self._drawn = now
        if new and self._open:
            self._stream.write("\n")
        filled = round(BAR * min(done / total, 1.0)) if total > 0 else 0
        self._stream.write(f"\r{stage:<12} [{'#' * filled}{'.' * (BAR - filled)}] {self._share(done, total)}   ")
        self._stream.flush()
        self._open = True

    def _share(self, done: int, total: int) -> str:
        share = min(done / total, 1.0) if total > 0 else 0.0
        count = f"{done / 1e6:.0f} of {total / 1e6:.0f} MB" if total > 10_000_000 else f"{done} of {total}{self._unit}"
        return f"{100 * share:3.0f} % {count}"

    def finish(self) -> None:
        """End the line that the bar is on."""
        if self._open:
            self._stream.write("\n")
            self._stream.flush()
        self._open = False
        self._stage = ""


def say(text: str) -> None:
    """One line about what goes on, for people: on stderr, so that it never mixes with results."""
    _heard[0] = time.monotonic()
    print(_coloured(text), file=sys.stderr, flush=True)


def say_in_silence(text: str) -> None:
    """:func:`say`, unless a line came or a bar moved a moment ago."""
    if time.monotonic() - _heard[0] > SILENCE_SECONDS:
        say(text)


def figures(rows: Mapping[str, Any]) -> str:
    """Aligned ``name  value`` lines."""
    width = max(map(len, rows), default=0)
    return "\n".join(f"  {plain(name):<{width}}  {_coloured(value)}" for name, value in rows.items())


def _coloured(value: Any) -> str:
    """As :func:`~reference_nodes.plain.plain`, with colours."""
    return "".join(part if COLOUR.fullmatch(part) else plain(part) for part in COLOUR.split(str(value)))


def table(head: tuple[str, ...], rows: list[tuple[Any, ...]]) -> str:
    """Columns as wide as they need to be; the first is left-aligned, the others right-aligned."""
    cells = [tuple(plain(str(cell)) for cell in row) for row in (head, *rows)]
    widths = [max(len(row[i]) for row in cells) for i in range(len(head))]
    return "\n".join(
        "  ".join(
            cell.ljust(width) if i == 0 else cell.rjust(width) for i, (cell, width) in enumerate(zip(row, widths))
        )
        for row in cells
    )
