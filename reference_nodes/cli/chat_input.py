"""Read one message of ``dsdp chat``. Only what the user typed can be a command or a delimiter."""

from __future__ import annotations

import sys
from collections.abc import Callable

PROMPT = "> "
FENCE = '"""'


class Line(str):
    """Input whose start or end may be *literal*: pasted or quoted, and so never a command or a `FENCE`."""

    literal_start = False
    literal_end = False


def starts_literally(text: str) -> bool:
    return isinstance(text, Line) and text.literal_start


def as_typed(text: str) -> str:
    """Return what a user would type to send the same message, which is quoted if it looks like a command."""
    ambiguous = starts_literally(text) and text.lstrip().startswith(("/", FENCE))
    return f"{FENCE}{text}{FENCE}" if ambiguous else str(text)


def question(read: Callable[[str], str]) -> str | None:
    """Read the next message, which may span lines if it starts with triple quotes. Return None at end of input."""
    lines: list[str] = []
    try:
        text = read(PROMPT)
        if starts_literally(text):
            return _literal(text)
        if not text.startswith(FENCE):
            return text.strip()
        lines = [text.removeprefix(FENCE)]
        while not lines[-1].endswith(FENCE) or (isinstance(text, Line) and text.literal_end):
            lines.append(text := read(""))
        return _literal("\n".join(lines).removesuffix(FENCE))
    except EOFError:  # On a terminal, Ctrl-D discards an unfinished message.
        return _literal("\n".join(lines)) if lines and not sys.stdin.isatty() else None
    except KeyboardInterrupt:
        if not sys.stdin.isatty():
            raise
        return ""  # Discard the message, as shells do.


def _literal(text: str) -> Line:
    line = Line(text.strip())
    line.literal_start = True
    return line
