"""Decide where a response's reasoning is cut off, and which tokens close it. No I/O.

Both depend only on the committed tokens, never on their blocks, so the text is the same whoever drafts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from reference_nodes.text.parsing import Reader
from reference_nodes.text.parsing.output_decoder import OutputDecoder
from reference_nodes.text.prompt.constraint import constrains_tool_calls
from reference_nodes.text.prompt.reasoning import TAIL_TOKENS
from reference_nodes.text.prompt.reasoning_setting import reasoning_of
from reference_nodes.text.request import Request
from reference_nodes.text.vocabulary import Vocabulary


class ReasoningBudget:
    """Counts the reasoning tokens of one response. ``new_reader`` returns a parser for its use alone."""

    def __init__(self, request: Request, vocabulary: Vocabulary, new_reader: Callable[[], Reader]) -> None:
        limit = reasoning_of(request).budget
        assert limit is not None
        self._limit = limit
        self._request = request
        self._vocabulary = vocabulary
        self._new_reader = new_reader
        self._num_used = 0
        self.tokens: list[int] = []
        """The response so far."""
        self.rewind((0, 0))

    def checkpoint(self) -> tuple[int, int]:
        """Return the current state, for :meth:`rewind`."""
        return len(self.tokens), self._num_used

    def rewind(self, checkpoint: tuple[int, int]) -> None:
        """Forget the tokens that were added since a :meth:`checkpoint`."""
        length, self._num_used = checkpoint
        kept, self.tokens = self.tokens[:length], []
        self._reader = self._new_reader()
        self._decoder = OutputDecoder(self._vocabulary.stream(begin=False), (), self._reader, self._vocabulary.specials)
        self._add(kept)

    @property
    def exhausted(self) -> bool:
        """Whether the reasoning must be closed now. A character that spans several tokens is completed first."""
        return self._reader.in_reasoning and self._num_used >= self._limit and not self._decoder.in_character

    def take(self, tokens: Sequence[int]) -> int:
        """Add generated tokens until the budget is exhausted, and return how many were added."""
        for count, token in enumerate(tokens):
            if self.exhausted:
                return count
            self._num_used += self._reader.in_reasoning
            self._add([token])
            # The token that completes the opening tag may already contain reasoning.
            self._num_used = max(self._num_used, self._decoder.thought_tokens)
        return len(tokens)

    def close(self, max_tokens: int, again: bool) -> tuple[int, ...]:
        """Add and return the tokens that close the reasoning, as far as the response stays within ``max_tokens``.

        :param again: the model reopened its reasoning after it was closed.
        """
        request, vocabulary = self._request, self._vocabulary
        reasoning_format = vocabulary.dialect.thought
        assert reasoning_format is not None
        text = reasoning_format.closing
        # The header of a text message rules out more reasoning, but also a tool call.
        if not constrains_tool_calls(request) and (again or request.shape is not None or not request.tools):
            text += reasoning_format.text_header
            if (tags := vocabulary.dialect.answer_tags) and request.shape is None:
                text = reasoning_format.end + tags[0]
        # The model may have started the end tag, unless that is a single token.
        tag = reasoning_format.end.strip()
        longest = len(reasoning_format.end) - 1 if vocabulary.id_of(tag) is None else reasoning_format.end.index(tag)
        tail = vocabulary.whole(self.tokens[-TAIL_TOKENS:])
        written = max(size for size in range(longest + 1) if tail.endswith(text[:size]))
        tokens = vocabulary.encode_more(text[written:])[: max_tokens - len(self.tokens)]
        self._add(tokens)
        return tuple(tokens)

    def _add(self, tokens: Sequence[int]) -> None:
        self.tokens += tokens
        self._decoder.sort(tokens)  # Advance the parser. Its output is not needed.
