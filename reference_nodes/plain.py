"""Sanitize untrusted text for terminals and logs by making control characters visible."""

from __future__ import annotations

import logging
import re
import sys

OBEYED = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Control characters other than tab and newline. They could move a terminal's cursor or set its colors or title."""


def plain(text: str) -> str:
    """Replace control characters in ``text`` with printable symbols."""
    return OBEYED.sub(_picture, text.replace("\r\n", "\n"))


def clipped(text: str, size: int) -> str:
    """Return the longest prefix of the text that has at most ``size`` bytes of UTF-8."""
    return text.encode(errors="replace")[:size].decode(errors="ignore")


def _picture(found: re.Match[str]) -> str:
    code = ord(found[0])
    return chr(0x2400 + code) if code < 0x20 else "␡" if code == 0x7F else f"\\x{code:02x}"


class Lines(logging.Formatter):
    """A log formatter that indents continuation lines, so that untrusted text cannot forge a log entry."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        record.message = plain(record.message).replace("\n", "\n    ")
        return super().formatMessage(record)


def begin_log(level: int | str, form: str) -> None:
    """Log to stderr, unless logging is already configured. ``form`` is a :class:`logging.Formatter` format string."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(Lines(form))
    logging.basicConfig(level=level, handlers=[handler])
