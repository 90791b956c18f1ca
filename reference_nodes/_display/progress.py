"""Progress bars and status lines on stderr."""

from __future__ import annotations

import sys
import time
from typing import Any, TextIO

from reference_nodes._local.terminal_output import COLOR, Styled, echo, indented, one_line, write

COLOUR = COLOR
BAR = 24
"""Width of the bar, in characters."""
REDRAW_SECONDS = 0.1
LOG_SECONDS = 15.0
"""Seconds between progress lines for one stage, when the output is not a terminal."""
SILENCE_SECONDS = 10.0
_last_output_at = [0.0]
"""Monotonic time of the last message or progress update."""


class Progress:
    """A ``(stage, done, total)`` progress callback. Draws a bar on a terminal; otherwise prints periodic lines."""

    def __init__(self, unit: str = "", stream: TextIO | None = None) -> None:
        self._stream = stream or sys.stderr
        self._unit = unit
        self._stage = ""
        self._drawn = 0.0
        self._open = False

    def __call__(self, stage: str, done: int, total: int) -> None:
        _last_output_at[0] = time.monotonic()
        new, self._stage = stage != self._stage, stage
        now = time.monotonic()
        if not self._stream.isatty():
            if new or now - self._drawn >= LOG_SECONDS:
                self._drawn = now
                text = f"{stage} ..." if new else f"{stage}: {self._format_progress(done, total)}"
                echo(text, stream=self._stream)
            return
        if not new and done < total and now - self._drawn < REDRAW_SECONDS:
            return
        self._drawn = now
        if new and self._open:
            write("\n", self._stream)
        filled = round(BAR * min(done / total, 1.0)) if total > 0 else 0
        bar = "#" * filled + "." * (BAR - filled)
        write(f"\r{one_line(stage):<12} [{bar}] {self._format_progress(done, total)}   ", self._stream)
        self._open = True

    def _format_progress(self, done: int, total: int) -> str:
        share = min(done / total, 1.0) if total > 0 else 0.0
        count = f"{done / 1e6:.0f} of {total / 1e6:.0f} MB" if total > 10_000_000 else f"{done} of {total}{self._unit}"
        return f"{100 * share:3.0f} % {count}"

    def finish(self) -> None:
        """End the line that the bar is on."""
        if self._open:
            write("\n", self._stream)
        self._open = False
        self._stage = ""


def say(text: str) -> None:
    """Print a status line to stderr, so that it never mixes with results."""
    _last_output_at[0] = time.monotonic()
    lines = [text] if isinstance(text, Styled) else indented(text)
    echo(*lines, stream=sys.stderr)


def print_if_quiet(text: str) -> None:
    """Call :func:`say`, unless there was other output in the last :data:`SILENCE_SECONDS`."""
    if time.monotonic() - _last_output_at[0] > SILENCE_SECONDS:
        say(text)


def coloured(value: Any) -> str:
    """Escape a value as one line, but keep its color codes."""
    return one_line(Styled(value))
