"""The one writer of stdout and stderr while an answer is shown, so that no status erases or splits its text."""

from __future__ import annotations

import io
import os
import re
import stat
import threading
from typing import TextIO

from reference_nodes._display.progress import COLOUR
from reference_nodes.text.waiting import CLEAR

UNCERTAIN = re.compile("[^ -~\xa1-\xac\xae-\u02ff\u0370-\u0482\u2010-\u2027]")
"""Characters that terminals give other widths than one column, or may: all but Latin, Greek, Cyrillic, punctuation."""
BELOW = "\x1bD\x1b[A\x1b7\x1b[B\r{}\x1b8"
"""Writes into the next row and comes back. The row is made first, as scrolling would spoil the saved position."""
ERASE_BELOW = "\x1b[J"
USUAL_WIDTH = 80


def same_place(out: TextIO, err: TextIO) -> bool:
    """Whether what is written to the two may be read in one place. A pipe may end on the terminal, as with `tee`."""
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
    """Stands in for stderr during one answer. Any thread may write.

    What is written after :data:`CLEAR` is the *status*: one line on a terminal, until text or another status comes.
    Anything else is *notes*. Where those would land inside the answer, they wait for its end, and the latest one is
    the status meanwhile.
    """

    def __init__(self, out: TextIO, err: TextIO) -> None:
        self._out, self._err = out, err
        self._shared = same_place(out, err)
        self._lock = threading.RLock()
        self.begun = False
        """some of the answer is out, and its last line is not ended"""
        self._column: int | None = 0
        """columns since the last line end on stderr's terminal, wrapped rows included; None: not known"""
        self._erase = ""
        """takes away the status that is drawn"""
        self._notes = ""

    def isatty(self) -> bool:
        return self._err.isatty() and os.environ.get("TERM") != "dumb"

    def fileno(self) -> int:
        return self._err.fileno()

    def answer(self, text: str) -> None:
        """More of the answer, which may be coloured."""
        if not text:
            return
        with self._lock:
            self.begun = True
            if self._shared:
                self._status("")
                self._advance(COLOUR.sub("", text))
            _put(self._out, text)

    def write(self, text: str) -> int:
        with self._lock:
            if text.startswith(CLEAR):
                self._status(text.removeprefix(CLEAR))
            else:
                self._notes += text
                self._tell()
        return len(text)

    def end(self, line_end: bool) -> None:
        """End the answer's last line if that is wanted, and tell what had to wait."""
        with self._lock:
            self._status("")
            if line_end:
                _put(self._out, "\n")
            self.begun, self._column = False, 0
            if self._notes.strip():
                self._notes = self._notes.strip("\n") + "\n"
                self._tell()

    def _tell(self) -> None:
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
        known = self._out.isatty() and not UNCERTAIN.search(line)
        self._column = before + len(line) if known and before is not None else None

    def _status(self, text: str) -> None:
        erase, self._erase, draw = self._erase, "", ""
        if text and self.isatty():
            width = self._width()
            # A status that wraps could not be taken away.
            text = UNCERTAIN.sub("?", COLOUR.sub("", text))[: (width or USUAL_WIDTH) - 1]
            if self._column == 0:
                erase, draw, self._erase = CLEAR, text, CLEAR
            elif width and self._column and self._column % width:
                # In a row that is full, moving the cursor makes the next character overwrite the last one.
                draw, self._erase = BELOW.format(text), ERASE_BELOW
        if erase or draw:
            _put(self._err, erase + draw)

    def _width(self) -> int:
        """In columns; 0: the terminal does not say."""
        try:
            return os.get_terminal_size(self._err.fileno()).columns
        except (OSError, ValueError):
            return 0


def _put(stream: TextIO, text: str) -> None:
    stream.write(text)
    stream.flush()
