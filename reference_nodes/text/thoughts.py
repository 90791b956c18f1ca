"""Models that think first: where an answer begins that has to look like something."""

from __future__ import annotations

from collections.abc import Sequence

from reference_nodes.text.pieces import Stream, overlap
from reference_nodes.text.vocabulary import Vocabulary

BEGIN, END = "<think>", "</think>"
LAST = 8
"""Tokens at the end of a prompt that may begin or end a thought."""


def is_thinking(vocabulary: Vocabulary, prompt: Sequence[int]) -> bool | None:
    """Whether the prompt ends in a thought. None: the model does not think, or has done so."""
    if END not in vocabulary.template:
        return None
    end = vocabulary.whole(prompt[-LAST:]).rstrip()
    return None if end.endswith(END) else end.endswith(BEGIN)


def stream_of(vocabulary: Vocabulary, prompt: Sequence[int], bound: bool, goes_on: bool = False) -> Stream:
    """Makes text of an answer.

    :param bound: it has to look like something, so the thought before it is left out.
    :param goes_on: it continues the prompt's own text, and is no message of its own.
    """
    thinking = is_thinking(vocabulary, prompt) if bound else None
    # A grammar counts the space that a tokenizer would take off the beginning of a text.
    stream: Stream = vocabulary.stream(begin=not (bound or goes_on))
    return stream if thinking is None else Afterwards(stream, thinking)


class Afterwards:
    """A stream of text without the thought that it begins with.

    :param begun: it begins in the middle of one; else there may be none.
    """

    def __init__(self, stream: Stream, begun: bool) -> None:
        self._stream, self._begun, self._held = stream, begun, ""
        self._over = False

    def push(self, ids: Sequence[int]) -> str:
        return self._behind(self._stream.push(ids))

    def finish(self) -> str:
        text = self._behind(self._stream.finish())
        return text if self._over or self._begun else self._held

    def _behind(self, text: str) -> str:
        if self._over:
            return text
        self._held += text
        if not self._begun:
            begin = self._held.lstrip()[: len(BEGIN)]
            if not BEGIN.startswith(begin):
                self._over = True
                return self._held
            self._begun = begin == BEGIN
        _, end, rest = self._held.partition(END)
        rest = rest.lstrip("\n")
        self._over = bool(end and rest)
        return rest if self._over else ""


class ThoughtReader:
    """Text in; out come the thought that it begins with, and what follows it, each as soon as it is certain.

    :param begun: it begins in the middle of a thought; else there may be none.
    """

    def __init__(self, begun: bool) -> None:
        self._within: bool | None = True if begun else None
        """None: nobody knows yet"""
        self._held = ""
        self._fresh = False
        """after a mark, until something comes that is no end of a line"""

    def push(self, text: str) -> tuple[str, str]:
        """(more of the thought, more of the rest); either may be empty."""
        self._held += text
        if self._within is None:
            head = self._held.lstrip()
            if len(head) < len(BEGIN) and BEGIN.startswith(head):
                return "", ""
            self._within = self._fresh = head.startswith(BEGIN)
            if self._within:
                self._held = head[len(BEGIN) :]
        thought = ""
        if self._within:
            thought, end, rest = self._held.partition(END)
            if not end:
                return self._let_go(len(self._held) - overlap(self._held, END)), ""
            thought = thought.lstrip("\n") if self._fresh else thought
            self._held, self._within, self._fresh = rest, False, True
        return thought, self._let_go(len(self._held))

    def finish(self) -> tuple[str, str]:
        """What was held back, at the end of the answer."""
        rest = self._let_go(len(self._held))
        return (rest, "") if self._within else ("", rest)

    def _let_go(self, length: int) -> str:
        out, self._held = self._held[:length], self._held[length:]
        if self._fresh:
            out = out.lstrip("\n")
            self._fresh = not out
        return out
