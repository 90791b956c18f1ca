"""Wrap streamed text between words. No I/O."""

from __future__ import annotations

import re

from wcwidth import wcwidth

TOKEN = re.compile(r"\x1b\[\d*m|.", re.DOTALL)
"""A color code or one character."""


class WordWrapper:
    """Holds back each word until it is complete, and starts a new line if it does not fit in ``width`` columns.

    A word that is longer than a line is left for the terminal to wrap, so URLs stay whole.
    """

    def __init__(self, width: int) -> None:
        self._width = width
        self._column = 0
        self._gap = ""
        self._word = ""
        self._word_width = 0

    def push(self, text: str) -> str:
        """Take more text, which may contain color codes, and return what can be printed now."""
        return "".join(map(self._take, TOKEN.findall(text)))

    def flush(self) -> str:
        """Return the text that is held back."""
        gap = self._gap
        end = len((" " * self._column + gap).expandtabs()) + self._word_width
        if gap and self._column and end > self._width:
            gap = "\n" if self._word_width else ""
            end = self._word_width or self._column
        text = gap + self._word
        self._column = end and (end - 1) % self._width + 1
        self._gap = ""
        self._word = ""
        self._word_width = 0
        return text

    def _take(self, token: str) -> str:
        if token == "\n":
            text = self.flush() + token
            self._column = 0
            return text
        if token in (" ", "\t"):
            text = self.flush() if self._word_width else ""
            self._gap += token
            return text
        width = max(wcwidth(token), 0) if len(token) == 1 else 0
        self._word += token
        self._word_width += width
        # Chinese and Japanese have no spaces, so each wide character ends a word.
        return self.flush() if width > 1 or self._word_width >= self._width else ""
