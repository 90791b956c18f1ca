"""Coordinate stdout and stderr while a response streams, so that status lines never erase or split its text."""

from __future__ import annotations

import io
import os
import re
import stat
import threading
from typing import TextIO

from reference_nodes.local.terminal_output import COLOR
from reference_nodes.text.response.wait_status import CLEAR

UNKNOWN_WIDTH = re.compile("[^ -~\xa1-\xac\xae-\u02ff\u0370-\u0482\u2010-\u2027]")
"""Characters that may not be one column wide: all except Latin, Greek, Cyrillic and punctuation."""
BELOW = "\x1bD\x1b[A\x1b7\x1b[B\r{}\x1b8"
"""Escape codes to write on the next row and return. The row is created first: scrolling breaks a saved position."""
ERASE_BELOW = "\x1b[J"
DEFAULT_WIDTH = 80


def share_output(out: TextIO, err: TextIO) -> bool:
    """Return whether both streams may appear in one place. A pipe may end on the terminal, as with `tee`."""
    if out.isatty() and err.isatty():
        return True
    try:
        ours, theirs = os.fstat(out.fileno()), os.fstat(err.fileno())
    except (OSError, ValueError):  # closed, or no file at all
        return False
    return os.path.samestat(ours, theirs) or (
        err.isatty() and stat.S_IFMT(ours.st_mode) in (stat.S_IFIFO, stat.S_IFSOCK)
    )


class Screen(io.TextIOBase):
    """A thread-safe replacement for stderr during one response.

    Text that starts with :data:`CLEAR` is the *status*: one terminal line, shown until output or a new status arrives.
    Any other text is a *note*. Notes that would interrupt the response are held until it ends, and the latest one is
    shown as the status meanwhile.
    """

    def __init__(self, out: TextIO, err: TextIO) -> None:
        self._out, self._err = out, err
        self._shared = share_output(out, err)
        self._lock = threading.RLock()
        self.begun = False
        """Whether part of the response has been written, and its last line is still open."""
        self._column: int | None = 0
        """Columns written since the last newline on stderr's terminal, across wrapped rows; None if unknown."""
        self._erase = ""
        """Escape codes that erase the current status."""
        self._notes = ""

    def isatty(self) -> bool:
        return self._err.isatty() and os.environ.get("TERM") != "dumb"

    def fileno(self) -> int:
        return self._err.fileno()

    def answer(self, text: str) -> None:
        """Write more of the response, which may contain color codes."""
        if not text:
            return
        with self._lock:
            self.begun = True
            if self._shared:
                self._status("")
                self._advance(COLOR.sub("", text))
            _put(self._out, text)

    def write(self, text: str) -> int:
        with self._lock:
            if text.startswith(CLEAR):
                self._status(text.removeprefix(CLEAR))
            else:
                self._notes += text
                self._show_notes()
        return len(text)

    def end(self, line_end: bool) -> None:
        """Finish the response, with a newline if ``line_end`` is set, and print the notes that were held."""
        with self._lock:
            self._status("")
            if line_end:
                _put(self._out, "\n")
            self.begun, self._column = False, 0
            if self._notes.strip():
                self._notes = self._notes.strip("\n") + "\n"
                self._show_notes()

    def _show_notes(self) -> None:
        lines, end, rest = self._notes.rpartition("\n")
        if self.begun and self._shared:
            self._status(lines.rpartition("\n")[2])
        elif end:
            self._status("")
            _put(self._err, lines + end)
            self._notes = rest

    def _advance(self, text: str) -> None:
        _, end, line = text.rpartition("\n")
        before = 0 if end else self._column
        known = self._out.isatty() and not UNKNOWN_WIDTH.search(line)
        self._column = before + len(line) if known and before is not None else None

    def _status(self, text: str) -> None:
        erase, self._erase, draw = self._erase, "", ""
        if text and self.isatty():
            width = self._width()
            # A status that wraps could not be erased.
            text = UNKNOWN_WIDTH.sub("?", COLOR.sub("", text))[: (width or DEFAULT_WIDTH) - 1]
            if self._column == 0:
                erase, draw, self._erase = CLEAR, text, CLEAR
            elif width and self._column and self._column % width:
                # In a row that is full, moving the cursor makes the next character overwrite the last one.
                draw, self._erase = BELOW.format(text), ERASE_BELOW
        if erase or draw:
            _put(self._err, erase + draw)

    def _width(self) -> int:
        """Return the terminal's width in columns, or 0 if unknown."""
        try:
            return os.get_terminal_size(self._err.fileno()).columns
        except (OSError, ValueError):
            return 0


def _put(stream: TextIO, text: str) -> None:
    stream.write(text)
    stream.flush()
