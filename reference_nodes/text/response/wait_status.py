"""Show a request's queue position or prefill progress on the terminal, until its first token arrives."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TextIO

if TYPE_CHECKING:
    from dsdproto.roles.client import Waiting

CLEAR = "\r\x1b[K"


def waiting_text(news: Waiting) -> str:
    """Describe the queue position or prefill progress in a few words."""
    if news.place > 1:
        return f"waiting, {news.place - 1} before you"
    if news.place == 1:
        return "waiting, next in turn"
    return f"prefill: {news.computed:,} of {news.of:,} tokens"


class WaitingLine:
    """Shows one updating line on a terminal, erased when tokens arrive. Otherwise prints a line per queue position.

    Next to streamed text, use it inside :class:`~reference_nodes.cli.output.WholeAnswer`, which keeps the two apart.
    """

    def __init__(self, stream: TextIO | None = None) -> None:
        self._given = stream
        self._place: int | None = None
        self._drawn = False

    @property
    def _stream(self) -> TextIO:
        return self._given or sys.stderr

    def __call__(self, news: Waiting | None) -> None:
        if self._stream.isatty():
            if news is not None or self._drawn:
                self._stream.write(CLEAR + ("" if news is None else waiting_text(news)))
                self._stream.flush()
            self._drawn = news is not None
        elif news is not None and news.place != self._place:
            print(waiting_text(news), file=self._stream, flush=True)
        self._place = None if news is None else news.place
