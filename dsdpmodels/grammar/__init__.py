"""Structured output for models with a tokenizer: llguidance behind the interface of `dsdproto.sampling.grammar`."""

from ._compile_limits import has_intersection as has_intersection
from ._compile_limits import why_expensive as why_expensive
from ._workers import OverBudget as OverBudget
from .compiling import check_grammar as check_grammar
from .engine import LibraryEngine as LibraryEngine
from .engine import grammar_engine as grammar_engine
