"""Progress bars and status lines on stderr."""

from __future__ import annotations

import sys
import time
from typing import Any, TextIO

from reference_nodes.local.terminal_output import COLOR, Styled, echo, end_line, indented, one_line, redraw

COLOUR = COLOR
BAR = 24
"""Width of the bar, in characters."""
REDRAW_SECONDS = 0.1
LOG_SECONDS = 15.0
"""Seconds between progress lines for one stage, when the output is not a terminal."""
SILENCE_SECONDS = 10.0
DOWNLOADING, CONVERTING = "downloading", "converting"
"""Stages that the model store reports."""
_last_output_at = [0.0]
"""Monotonic time of the last message or progress update."""


class Progress:
    """A ``(stage, done, total)`` progress callback. Draws a bar on a terminal; otherwise prints periodic lines.

    :param unit: what is counted, with a leading space. Downloads count bytes, and conversions tensors.
    :param subject: what is being downloaded, if a download starts before any call of :meth:`say`.
    """

    def __init__(self, unit: str = "", stream: TextIO | None = None, *, subject: str = "") -> None:
        self._subject = subject
        self._stream = stream or sys.stderr
        self._unit = unit
        self._stage = ""
        self._drawn = 0.0

    def say(self, text: str) -> None:
        """Print a status line that explains the stages that follow."""
        self._subject = ""
        say(text)

    def __call__(self, stage: str, done: int, total: int) -> None:
        if self._subject and stage == DOWNLOADING:
            self.say(f"downloading {self._subject}")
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
        if new:
            end_line()
        filled = round(BAR * min(done / total, 1.0)) if total > 0 else 0
        bar = "#" * filled + "." * (BAR - filled)
        redraw(f"{stage:<12} [{bar}] {self._format_progress(done, total)}   ", self._stream)

    def _format_progress(self, done: int, total: int) -> str:
        share = min(done / total, 1.0) if total > 0 else 0.0
        if self._stage == DOWNLOADING or total > 10_000_000:
            size, unit = (1e6, "MB") if total > 10_000_000 else (1e3, "kB") if total > 10_000 else (1, "bytes")
            count = f"{done / size:.0f} of {total / size:.0f} {unit}"
        else:
            count = f"{done} of {total}{' tensors' if self._stage == CONVERTING else self._unit}"
        return f"{100 * share:3.0f} % {count}"

    def finish(self) -> None:
        """End the line that the bar is on."""
        if self._stage:
            end_line()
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
