"""Split an unknown model's output into reasoning, text and tool calls. No I/O.

The server's own responses are parsed by ``text.parsing`` instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from reference_nodes.http.tools import Call, CallReader
from reference_nodes.text._reasoning import ReasoningParser


@dataclass(frozen=True, slots=True)
class OutputSplitter:
    """Incremental splitter that chains an optional reasoning parser and an optional tool call parser."""

    thoughts: ReasoningParser | None
    """Separates a leading reasoning block from the text."""
    words: CallReader | None
    """Extracts tool calls from the remaining text."""

    @property
    def calls(self) -> Sequence[Call]:
        """The tool calls parsed so far."""
        return self.words.calls if self.words else ()

    def push(self, text: str) -> tuple[str, str]:
        """Consume a chunk and return the (reasoning, text) that can be classified so far."""
        return self._extract_calls(*(self.thoughts.push(text) if self.thoughts else ("", text)), last=False)

    def finish(self) -> tuple[str, str]:
        """Return the (reasoning, text) that was held back, at the end of the response."""
        return self._extract_calls(*(self.thoughts.finish() if self.thoughts else ("", "")), last=True)

    def _extract_calls(self, reasoning: str, text: str, last: bool) -> tuple[str, str]:
        more, text = self.words.sort(text, last) if self.words else ("", text)
        return reasoning + more, text
