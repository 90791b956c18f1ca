"""Text of others for terminals and logs: what would be obeyed there is shown."""

from __future__ import annotations

import logging
import re
import sys

OBEYED = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Control characters but for tabs and ends of lines: a terminal moves, colours and renames itself by them."""


def plain(text: str) -> str:
    """The text with pictures of control characters in their places."""
    return OBEYED.sub(_picture, text.replace("\r\n", "\n"))


def clipped(text: str, size: int) -> str:
    """Return the longest prefix of the text that has at most ``size`` bytes of UTF-8."""
    return text.encode(errors="replace")[:size].decode(errors="ignore")


def _picture(found: re.Match[str]) -> str:
    code = ord(found[0])
    return chr(0x2400 + code) if code < 0x20 else "␡" if code == 0x7F else f"\\x{code:02x}"


class Lines(logging.Formatter):
    """Nobody whose words are logged begins a line of their own."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        record.message = plain(record.message).replace("\n", "\n    ")
        return super().formatMessage(record)


def begin_log(level: int | str, form: str) -> None:
    """Log to stderr from now on, unless something else was set up. ``form`` as :class:`logging.Formatter` has it."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(Lines(form))
    logging.basicConfig(level=level, handlers=[handler])
