"""Standard output and standard error of a command."""

from __future__ import annotations

import os
import sys
from typing import TextIO

from . import _windows


def show_anything(stream: TextIO) -> None:
    """Let no character end a command: what a terminal cannot show is shown as ``?``. Colours are shown as colours.

    Files and pipes get UTF-8 where nobody asked for something else, so that nothing is lost in them.
    """
    if not hasattr(stream, "reconfigure"):
        return  # replaced by a test, or by a program that embeds this one
    if not stream.isatty() and "PYTHONIOENCODING" not in os.environ:
        stream.reconfigure(encoding="utf-8")
    stream.reconfigure(errors="replace")
    if sys.platform == "win32" and stream.isatty():
        _windows.obey_escapes(stream.fileno())
