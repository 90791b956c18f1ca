"""Write to terminals and logs. Untrusted text cannot move the cursor or forge a line, and writing never raises."""

from __future__ import annotations

import logging
import re
import sys
from contextlib import suppress
from typing import TextIO

CONTROL_CHARS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Control characters other than tab and newline. They could move a terminal's cursor or set its colors or title."""
LAYOUT = re.compile("[\n\u2028\u2029\u202a-\u202e\u2066-\u2069]")
"""Line separators and bidirectional overrides."""
COLOR = re.compile(r"(\x1b\[\d*m)")
_redrawn: list[TextIO] = []
"""The stream whose cursor is still on a line from :func:`redraw`, if any."""


class Styled(str):
    """Text whose color codes are this program's own."""


def plain(text: str) -> str:
    """Replace control characters in ``text`` with printable symbols."""
    return CONTROL_CHARS.sub(_printable_symbol, text.replace("\r\n", "\n"))


def one_line(text: str) -> str:
    """Like :func:`plain`, but also escape line breaks. Only :class:`Styled` text keeps its colors."""
    parts = COLOR.split(text) if isinstance(text, Styled) else [text]
    parts[::2] = [LAYOUT.sub(_printable_symbol, plain(part)) for part in parts[::2]]
    return "".join(parts)


def indented(text: str, keep: bool = False) -> list[str]:
    """Split a message into escaped lines. All but the first are indented, so that none looks like a new message.

    :param keep: leave lines that are indented already as they are.
    """
    first, *rest = map(one_line, re.split(r"\r?\n", text))
    return [first, *(line if keep and line.startswith("  ") else f"    {line}" for line in rest)]


def echo(*lines: str, stream: TextIO | None = None) -> None:
    """Print each argument as exactly one line, to stdout by default. A running node prints only through this."""
    end_line()
    write("".join(f"{one_line(line)}\n" for line in lines), stream or sys.stdout)


def redraw(text: str, stream: TextIO) -> None:
    """Overwrite the terminal's current line. The next message or log record starts below it."""
    write(f"\r{one_line(text)}", stream)
    _redrawn[:] = [stream]


def end_line() -> None:
    """End the line from :func:`redraw`, if it is still open."""
    with suppress(IndexError, ValueError):  # No line is open, or its stream is closed.
        write("\n", _redrawn.pop())


def write(text: str, stream: TextIO) -> None:
    """Write text that is already escaped. A full disk or a closed terminal loses the text, but stops no node."""
    with suppress(OSError):
        print(text, end="", file=stream, flush=True)


def clipped(text: str, size: int) -> str:
    """Return the longest prefix of the text that has at most ``size`` bytes of UTF-8."""
    return text.encode(errors="replace")[:size].decode(errors="ignore")


def _printable_symbol(found: re.Match[str]) -> str:
    code = ord(found[0])
    return chr(0x2400 + code) if code < 0x20 else "␡" if code == 0x7F else ascii(found[0])[1:-1]


class Lines(logging.Formatter):
    """A log formatter that indents continuation lines, so that untrusted text cannot forge a log entry."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        record.message = "\n".join(indented(record.message))
        return super().formatMessage(record)


class _LogHandler(logging.StreamHandler[TextIO]):
    def emit(self, record: logging.LogRecord) -> None:
        end_line()
        super().emit(record)


def begin_log(level: int | str, form: str) -> None:
    """Log to stderr, unless logging is already configured. ``form`` is a :class:`logging.Formatter` format string."""
    handler = _LogHandler(sys.stderr)
    handler.setFormatter(Lines(form))
    logging.basicConfig(level=level, handlers=[handler])
