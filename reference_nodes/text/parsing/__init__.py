"""What a model says, in its family's own form: thoughts, words and calls of tools. No I/O.

A form is a row of ``_forms``. :class:`Reader` and the grammars both come from that row, and :func:`dialect_of` finds it
by letting the model's chat template write a call.
"""

from ._cursor import overlap
from ._dialect import Dialect, dialect_of
from ._forms import BARE, CALLS, HERMES, THINK, THOUGHTS, CallForm, ThoughtForm, bare_json, hermes
from ._grammar import calls_grammar, thought_grammar
from ._reader import TOOL_NAME, Call, Calls, Kind, Reader, Span
from ._rules import regex
from ._values import quoted

__all__ = [
    "BARE", "CALLS", "HERMES", "THINK", "THOUGHTS", "TOOL_NAME", "Call", "CallForm", "Calls", "Dialect", "Kind",
    "Reader", "Span", "ThoughtForm", "bare_json", "calls_grammar", "dialect_of", "hermes", "overlap", "quoted", "regex",
    "thought_grammar",
]  # fmt: skip
