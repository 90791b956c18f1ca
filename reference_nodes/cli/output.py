"""What a person sees: colours by origin, a progress bar, aligned figures. Colours only where they are wanted."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, redirect_stderr
from types import TracebackType
from typing import Any, TextIO, cast

from reference_nodes.cli.screen import Screen
from reference_nodes.display.progress import coloured
from reference_nodes.display.tables import aligned
from reference_nodes.local.terminal_output import Styled, one_line, plain

RESET = "\x1b[0m"
DIM = "\x1b[2m"
BOLD = "\x1b[1m"
DRAFTER_COLOURS = ("\x1b[32m", "\x1b[36m", "\x1b[35m", "\x1b[33m", "\x1b[34m", "\x1b[31m")
"""Drafter number k has colour k - 1, round about; the target's own tokens have none."""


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
        return Styled(f"{code}{text}{RESET}") if self.on and text else text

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


class WholeAnswer:
    """A context manager: one answer on stdout, and the end of its last line.

    What is written to ``sys.stderr`` meanwhile never erases or splits it: see :class:`Screen`.

    :param width: wrap words at this many columns; 0 leaves the text unchanged.
    """

    def __init__(self, painter: Painter | None = None, width: int = 0) -> None:
        self._wrapper = None
        if width:
            from reference_nodes.cli.word_wrap import WordWrapper

            self._wrapper = WordWrapper(width)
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
            self._write("\n" if self._thought.endswith("\n") else "\n\n")
            self._thought = ""
        self._write(self._painter.pieces(pieces))

    def think(self, pieces: Sequence[tuple[str, int]]) -> None:
        """More of a thought. A terminal shows it dimly before the answer; a file or a program gets the answer alone."""
        if pieces and self._painter.stream.isatty():
            self._thought = plain("".join(text for text, _ in pieces))
            self._write(self._painter.dim(self._thought))

    def _write(self, text: str) -> None:
        self._screen.answer(self._wrapper.push(text) if self._wrapper else text)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._stack:
            if self._wrapper:
                self._screen.answer(self._wrapper.flush())
            self._screen.end(line_end=self._screen.begun or error is None)


def figures(rows: Mapping[str, Any]) -> str:
    """Aligned ``name  value`` lines."""
    width = max(map(len, rows), default=0)
    return "\n".join(f"  {one_line(name):<{width}}  {coloured(value)}" for name, value in rows.items())


def table(head: tuple[str, ...], rows: list[tuple[Any, ...]]) -> str:
    """Columns as wide as they need to be; the first is left-aligned, the others right-aligned."""
    return "\n".join(aligned([one_line(str(cell)) for cell in row] for row in (head, *rows)))
