"""Structured output for models with a tokenizer: llguidance behind the interface of `dsdproto.sampling.grammar`."""

from ._compile_limits import lays_over as lays_over
from ._compile_limits import reason_of as reason_of
from ._workers import OverBudget as OverBudget
from .compiling import check_grammar as check_grammar
from .engine import LibraryEngine as LibraryEngine
from .engine import grammar_engine as grammar_engine
