"""Parse model output into reasoning, text and tool calls, in each model family's own format. No I/O.

Each format is an entry in ``formats``, which drives both :class:`Reader` and the grammars.
:func:`dialect_of` detects a model's formats by rendering a sample tool call with its chat template.

May import ``request_error``, ``text.schema`` and what those import.
"""

from reference_nodes.text.parsing.answer_markup import AnswerMarkup
from reference_nodes.text.parsing.cursor import overlap
from reference_nodes.text.parsing.dialect import Dialect, dialect_of
from reference_nodes.text.parsing.formats import (
    BARE,
    CALLS,
    HERMES,
    THINK,
    THOUGHTS,
    CallFormat,
    ReasoningFormat,
    bare_json,
    hermes,
)
from reference_nodes.text.parsing.grammar import calls_grammar, thought_grammar
from reference_nodes.text.parsing.reader import Call, Calls, Kind, Reader, Span
from reference_nodes.text.parsing.rules import regex
from reference_nodes.text.parsing.values import quoted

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
