"""Validate a grammar without a tokenizer, and compile a grammar in this process."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from dsdproto.sampling.grammar import GrammarError

from ._compile_limits import trial_compile
from ._matcher import LIMITS as LIMITS
from ._matcher import STACK_BYTES, build, text_of
from ._matcher import fault_of as fault_of

if TYPE_CHECKING:
    from llguidance import LLMatcher, LLTokenizer

Result = TypeVar("Result")


def check_grammar(kind: int, grammar: bytes) -> None:
    """Raise GrammarError if a grammar is invalid or too expensive. Runs in a worker, and needs no tokenizer."""
    trial_compile(kind, text_of(grammar))


def compile_grammar(tokens: LLTokenizer, kind: int, grammar: bytes) -> LLMatcher:
    """Return llguidance's matcher in its initial state. Its masks have no time limit, so nodes use `LibraryEngine`.

    Raises GrammarError with llguidance's message, which names the offending keyword.
    """
    check_grammar(kind, grammar)
    return _with_large_stack(lambda: build(tokens, kind, grammar))


def _with_large_stack(work: Callable[[], Result]) -> Result:
    """Run ``work`` in a thread with a large stack."""
    found: list[Result] = []
    failed: list[BaseException] = []

    def run() -> None:
        try:
            found.append(work())
        except BaseException as error:  # re-raised in the caller; llguidance's panics do not derive from Exception
            failed.append(error)

    thread = threading.Thread(target=run, name="grammar")
    previous_size = threading.stack_size(STACK_BYTES)
    try:
        thread.start()
    except RuntimeError as error:
        raise GrammarError(f"too little memory is free to compile the grammar: {error}") from error
    finally:
        threading.stack_size(previous_size)
    thread.join()
    if failed:
        raise failed[0]
    return found[0]
