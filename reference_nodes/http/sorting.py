"""Text of an unknown model, sorted into thoughts, words and calls. Answers are read by ``text.parsing``. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from reference_nodes.http.tools import Call, CallReader
from reference_nodes.text.thoughts import ThoughtReader


@dataclass(frozen=True, slots=True)
class Sorter:
    """Text in, in pieces; each reader may be missing."""

    thoughts: ThoughtReader | None
    words: CallReader | None

    @property
    def calls(self) -> Sequence[Call]:
        """As far as they have come."""
        return self.words.calls if self.words else ()

    def push(self, text: str) -> tuple[str, str]:
        """(what is certain to be a thought, what is certain to be text)."""
        return self._sort(*(self.thoughts.push(text) if self.thoughts else ("", text)), last=False)

    def finish(self) -> tuple[str, str]:
        """What was held back, at the end of the answer."""
        return self._sort(*(self.thoughts.finish() if self.thoughts else ("", "")), last=True)

    def _sort(self, thought: str, text: str, last: bool) -> tuple[str, str]:
        more, text = self.words.sort(text, last) if self.words else ("", text)
        return thought + more, text
