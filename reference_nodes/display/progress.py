"""Progress bars and status lines on stderr."""

from __future__ import annotations

import sys
import time
from shutil import get_terminal_size
from typing import Any, Self, TextIO

from reference_nodes.local.terminal_output import Styled, echo, end_line, indented, one_line, redraw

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

    As a context manager, it calls :meth:`finish`.

    :param unit: what is counted, with a leading space. Downloads count bytes, and conversions tensors.
    :param subject: what is being downloaded, if a download starts before any call of :meth:`say`.
    :param quiet_start: show nothing for a stage that ends within the first interval.
    """

    def __init__(
        self, unit: str = "", stream: TextIO | None = None, *, subject: str = "", quiet_start: bool = False
    ) -> None:
        self._subject, self._unit, self._quiet_start = subject, unit, quiet_start
        self._stream = stream or sys.stderr
        self._stage = ""
        self._began = self._drawn = self._initial = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.finish()

    def say(self, text: str) -> None:
        """Print a status line that explains the stages that follow."""
        self._subject = ""
        say(text)

    def __call__(self, stage: str, done: float, total: float, note: str = "") -> None:
        """Report progress. ``total`` is 0 if it is unknown."""
        if self._subject and stage == DOWNLOADING:
            self.say(f"downloading {self._subject}")
        now = _last_output_at[0] = time.monotonic()
        is_terminal = self._stream.isatty()
        if is_new := stage != self._stage:
            self.finish()
            self._stage, self._began, self._drawn, self._initial = stage, now, now, done
        is_edge = not self._quiet_start and (is_new or (is_terminal and done >= total))
        if not is_edge and now - self._drawn < (REDRAW_SECONDS if is_terminal else LOG_SECONDS):
            return
        self._drawn = now
        if is_terminal:
            redraw(self._meter(done, total, note, get_terminal_size().columns - 1), self._stream)
        else:
            echo(f"{stage} ..." if is_new else self._meter(done, total, note, 0), stream=self._stream)

    def _meter(self, done: float, total: float, note: str, width: int) -> str:
        """Return a line of ``width`` columns, or one without a bar if that is 0."""
        from tqdm import tqdm  # Most commands show no progress, and need not wait for this import.

        is_bytes = self._stage == DOWNLOADING or total > 10_000_000
        unit = "B" if is_bytes else " tensors" if self._stage == CONVERTING else self._unit
        layout = "{l_bar}{bar}| " if width else "{desc}: {percentage:3.0f}% "
        layout += "{n_fmt}/{total_fmt}{unit} [{elapsed}<{remaining}{postfix}]"
        return tqdm.format_meter(
            min(done, total) if total else done, total, self._drawn - self._began, ncols=width or None,
            prefix=self._stage, ascii=" #", unit=unit, unit_scale=is_bytes, postfix=note, initial=self._initial,
            bar_format=layout if total else "{desc}: {n_fmt}{unit} [{elapsed}{postfix}]",
        ).ljust(width)  # fmt: skip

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
