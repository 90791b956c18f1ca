"""Models that think first: where a prompt leaves them, and the readers of ``<think>`` alone that programs may use."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from reference_nodes.text.parsing import THINK, Kind, Reader, Span
from reference_nodes.text.pieces import Stream
from reference_nodes.text.vocabulary import Vocabulary

BEGIN, END = THINK.begin, THINK.end
LAST = 8
"""Tokens at the end of a prompt that may begin or end a thought."""


def is_thinking(vocabulary: Vocabulary, prompt: Sequence[int]) -> bool | None:
    """Whether the prompt ends in a thought. None: the model does not think, or has done so."""
    if (form := vocabulary.dialect.thought) is None:
        return None
    end = vocabulary.whole(prompt[-LAST:]).rstrip()
    return None if end.endswith(form.end.strip()) and not form.opener else end.endswith(form.begin.strip())


def stream_of(vocabulary: Vocabulary, prompt: Sequence[int], bound: bool, goes_on: bool = False) -> Stream:
    """Makes text of an answer.

    :param bound: it has to look like something, so the thought before it is left out.
    :param goes_on: it continues the prompt's own text, and is no message of its own.
    """
    thinking = is_thinking(vocabulary, prompt) if bound else None
    stream: Stream = vocabulary.stream(begin=not (bound or goes_on))
    return stream if thinking is None else Afterwards(stream, thinking)


def thought_and_text(spans: Iterable[Span]) -> tuple[str, str]:
    """What of either is among the spans."""
    found = list(spans)
    thought, text = ("".join(span.text for span in found if span.kind is kind) for kind in (Kind.THOUGHT, Kind.TEXT))
    return thought, text


class ThoughtReader:
    """Text in; out come the thought that it begins with, and what follows it, each as soon as it is certain.

    :param begun: it begins in the middle of a thought; else there may be none.
    """

    def __init__(self, begun: bool) -> None:
        self._reader = Reader([THINK], begun)

    def push(self, text: str) -> tuple[str, str]:
        """(more of the thought, more of the rest); either may be empty."""
        return thought_and_text(self._reader.push(text))

    def finish(self) -> tuple[str, str]:
        """What was held back, at the end of the answer."""
        return thought_and_text(self._reader.finish())


class Afterwards:
    """A stream of text without the thought that it begins with. ``begun``: as of :class:`ThoughtReader`."""

    def __init__(self, stream: Stream, begun: bool) -> None:
        self._stream, self._reader = stream, ThoughtReader(begun)

    def push(self, ids: Sequence[int]) -> str:
        return self._reader.push(self._stream.push(ids))[1]

    def finish(self) -> str:
        return self._reader.push(self._stream.finish())[1] + self._reader.finish()[1]
