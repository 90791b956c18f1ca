"""Configure a command's standard output and standard error."""

from __future__ import annotations

import os
import sys
from typing import TextIO

from . import _windows


def configure_stream(stream: TextIO) -> None:
    """Make a stream print ``?`` for characters that it cannot encode instead of raising, and enable ANSI colors.

    Files and pipes use UTF-8 unless PYTHONIOENCODING is set, so that they lose no characters.
    """
    if not hasattr(stream, "reconfigure"):
        return  # replaced by a test, or by a program that embeds this one
    if not stream.isatty() and "PYTHONIOENCODING" not in os.environ:
        stream.reconfigure(encoding="utf-8")
    stream.reconfigure(errors="replace")
    if sys.platform == "win32" and stream.isatty():
        _windows.obey_escapes(stream.fileno())
