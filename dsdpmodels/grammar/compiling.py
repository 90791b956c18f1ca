"""Validate a grammar without a tokenizer, and compile a grammar in this process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._compile_limits import trial_compile
from ._matcher import text_of

if TYPE_CHECKING:
    pass


def check_grammar(kind: int, grammar: bytes) -> None:
    """Raise GrammarError if a grammar is invalid or too expensive. Runs in a worker, and needs no tokenizer."""
    trial_compile(kind, text_of(grammar))
