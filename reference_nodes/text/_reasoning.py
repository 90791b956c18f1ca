"""Reasoning models: detect whether a prompt ends inside a reasoning block, and parse ``<think>`` blocks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from reference_nodes.text._output_decoder import Stream
from reference_nodes.text.parsing import THINK, Kind, Reader, Span
from reference_nodes.text.vocabulary import Vocabulary

BEGIN, END = THINK.begin, THINK.end
TAIL_TOKENS = 48
"""Number of trailing prompt tokens to search for a tag that opens or closes reasoning."""


def is_thinking(vocabulary: Vocabulary, prompt: Sequence[int]) -> bool | None:
    """Return whether the prompt ends inside reasoning; None if the model does not reason or has finished reasoning."""
    if (reasoning_format := vocabulary.dialect.thought) is None:
        return None
    tail_text = vocabulary.whole(prompt[-TAIL_TOKENS:]).rstrip()  # decoded with special tokens
    # In formats where a response consists of several messages, the closing tag ends only one, so reasoning may follow.
    return (
        None
        if tail_text.endswith(reasoning_format.end.strip()) and not reasoning_format.opener
        else tail_text.endswith(reasoning_format.begin.strip())
    )


def detokenizer_for(vocabulary: Vocabulary, prompt: Sequence[int], bound: bool, goes_on: bool = False) -> Stream:
    """Return a detokenizer for a response.

    If a grammar constrains the response, any reasoning before it is dropped. The last argument says that the response
    continues the prompt's text, instead of starting a new message.
    """
    thinking = is_thinking(vocabulary, prompt) if bound else None
    stream: Stream = vocabulary.stream(begin=not (bound or goes_on))
    return stream if thinking is None else SkipReasoningStream(stream, thinking)


def split_reasoning(spans: Iterable[Span]) -> tuple[str, str]:
    """Return (reasoning, text), each joined from the spans of that kind."""
    found = list(spans)
    reasoning, text = ("".join(span.text for span in found if span.kind is kind) for kind in (Kind.THOUGHT, Kind.TEXT))
    return reasoning, text


class ReasoningParser:
    """Splits streamed text into a leading ``<think>`` block and the rest, returning each as soon as it is unambiguous.

    :param begun: the text starts inside the block; otherwise the block is optional.
    """

    def __init__(self, begun: bool) -> None:
        self._reader = Reader([THINK], begun)

    def push(self, text: str) -> tuple[str, str]:
        """Add text, and return (new reasoning, new text); either may be empty."""
        return split_reasoning(self._reader.push(text))

    def finish(self) -> tuple[str, str]:
        """End the input, and return the (reasoning, text) that was held back."""
        return split_reasoning(self._reader.finish())


class SkipReasoningStream:
    """A detokenizer that drops a leading ``<think>`` block. For ``begun``, see :class:`ReasoningParser`."""

    def __init__(self, stream: Stream, begun: bool) -> None:
        self._stream, self._reader = stream, ReasoningParser(begun)

    def push(self, ids: Sequence[int]) -> str:
        return self._reader.push(self._stream.push(ids))[1]

    def finish(self) -> str:
        return self._reader.push(self._stream.finish())[1] + self._reader.finish()[1]
