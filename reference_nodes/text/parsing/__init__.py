"""Parse model output into reasoning, text and tool calls, in each model family's own format. No I/O.

Each format is an entry in ``_formats``, which drives both :class:`Reader` and the grammars.
:func:`dialect_of` detects a model's formats by rendering a sample tool call with its chat template.
"""

from ._answer_markup import AnswerMarkup
from ._cursor import overlap
from ._dialect import Dialect, dialect_of
from ._formats import BARE, CALLS, HERMES, THINK, THOUGHTS, CallFormat, ReasoningFormat, bare_json, hermes
from ._grammar import calls_grammar, thought_grammar
from ._reader import Call, Calls, Kind, Reader, Span
from ._rules import regex
from ._values import quoted

__all__ = [
    "BARE",
    "CALLS",
    "HERMES",
    "THINK",
    "THOUGHTS",
    "AnswerMarkup",
    "Call",
    "CallFormat",
    "Calls",
    "Dialect",
    "Kind",
    "Reader",
    "ReasoningFormat",
    "Span",
    "bare_json",
    "calls_grammar",
    "dialect_of",
    "hermes",
    "overlap",
    "quoted",
    "regex",
    "thought_grammar",
]  # fmt: skip
