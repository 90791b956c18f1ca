"""Turn a request's output constraints into the decoding parameters that its session sends to the cluster.

The parameters include a grammar (JSON schema, regex or Lark text), which may allow reasoning before the output, and
the engine that enforces it. Errors name the request field that the grammar came from.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import islice, takewhile
from typing import Any

from dsdpmodels.grammar import OverBudget, check_grammar, why_expensive
from dsdproto.registry import GrammarKind
from dsdproto.sampling.grammar import GrammarError
from dsdproto.wire.parameters import Parameters
from reference_nodes.request_error import RequestError
from reference_nodes.text.grammar.structured_output import STRICT, OutputGrammar, with_reasoning_prefix
from reference_nodes.text.grammar.tools import argument_grammars, tool_call_grammar
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.reasoning import is_thinking
from reference_nodes.text.prompt.reasoning_setting import may_start_reasoning
from reference_nodes.text.request import Request
from reference_nodes.text.schema.keywords import schemas_in
from reference_nodes.text.vocabulary import Vocabulary

TOKEN = re.compile(r"<\[([0-9]{1,9})\]>")
"""Matches a reference to a token ID in a Lark grammar."""


def parameters_of(
    request: Request, target: Target, prompt: Sequence[int] | None, unenforced: set[str] | None = None
) -> Parameters:
    """Return the session's extra parameters, such as grammar and logit bias. Raises :class:`RequestError`.

    :param prompt: None if the reasoning is over, so that the grammar must not allow any.
    :param unenforced: receives the schema keywords that the grammar does not enforce.
    """
    parameters = request.parameters or Parameters()
    if parameters.bias_tokens and parameters.bias_tokens[-1] >= target.vocabulary.size:
        text = f"{parameters.bias_tokens[-1]} is not a token of {target.name}."
        raise RequestError(text, param="logit_bias", code="invalid_value")
    if unknown := [token for token in request.stop_tokens if token >= target.vocabulary.size]:
        raise RequestError(
            f"{unknown[0]} is not a token of {target.name}.", param="stop_token_ids", code="invalid_value"
        )
    vocabulary, grammar = target.vocabulary, request.shape
    if calls := constrains_tool_calls(request):
        grammar = tool_call_grammar(request.tools, request.calls, vocabulary.dialect, not request.one_call, grammar)
    if grammar is None:
        return parameters
    if unenforced is not None:
        unenforced |= grammar.unenforced
    engine = _engine(target, grammar.param)
    may_reason = may_start_reasoning(request, vocabulary)
    try:
        return replace(parameters, **grammar_fields(grammar, vocabulary, prompt, engine, not calls, may_reason))
    except GrammarError as error:
        raise _refusal(request, grammar, error) from error


def constrains_tool_calls(request: Request) -> bool:
    """Return whether a grammar constrains the response's tool calls.

    It does if the request has tools, and requires a call, has a strict tool or asks for structured output.
    """
    tool_settings, output_grammar = request.calls, request.shape
    if output_grammar is not None and output_grammar.kind != GrammarKind.JSON_SCHEMA and not tool_settings.demanded:
        return False  # A regex, choice or custom grammar asks for specific text, not for a tool call.
    return bool(request.tools) and (tool_settings.binds or output_grammar is not None)


def grammar_fields(
    shape: OutputGrammar,
    vocabulary: Vocabulary,
    prompt: Sequence[int] | None,
    engine: str,
    words: bool = True,
    may_reason: bool = True,
) -> dict[str, Any]:
    """Return the parameter fields that enforce the grammar ``shape`` after ``prompt``. Raises GrammarError.

    :param words: whether the response is text for the user; False for a tool-call grammar.
    :param may_reason: whether the model may open a reasoning block.
    """
    thinking = None if prompt is None else is_thinking(vocabulary, prompt)
    full = shape if thinking is None else with_reasoning_prefix(shape, thinking, vocabulary.dialect, words, may_reason)
    # The grammar is validated without the tokenizer, so a byte stands in for each special token.
    without_specials = TOKEN.sub(lambda found: "<[1]>" if int(found[1]) in vocabulary.specials else found[0], full.text)
    _check(full.kind, (full.text if full is shape and words else without_specials).encode())
    return {"engine": engine, "kind": int(full.kind), "grammar": full.text.encode()}


def _engine(target: Target, param: str) -> str:
    """Return the name of the target's grammar engine. Raises RequestError for the field ``param`` if it has none."""
    if target.engine is None:
        if target.offered:
            text = f"{target.name} is served without grammars: its node lacks llguidance or the model's tokenizer."
            raise RequestError(text, param=param, code="unsupported_value")
        text = "Constrained output needs a verifier with a grammar engine, and none is connected to this node."
        raise RequestError(text, param=param, code="model_unavailable")
    return target.engine


SHARED = ("$defs", "definitions", "x-guidance")
"""Top-level schema keywords that its subschemas also need."""
MAX_TRIED, SEARCH_SECONDS = 60, 0.5
"""Limits on the search for an invalid subschema. Most checks take a millisecond, but any may use its whole budget."""
_check = lru_cache(maxsize=64)(check_grammar)
"""Caches successful checks."""


def _refusal(request: Request, grammar: OutputGrammar, error: GrammarError) -> RequestError:
    """Return an error that names the invalid field: among several tools, the one whose schema fails on its own."""
    for part in _until_deadline(argument_grammars(request.tools, request.calls)) if grammar.param == "tools" else ():
        try:
            _check(part.kind, part.text.encode())
        except GrammarError as found:
            grammar, error = part, found
            break
    location = "" if isinstance(error, OverBudget) else _locate_error(grammar, str(error))
    ignorable = not isinstance(error, OverBudget) and _compiles_if_lenient(grammar)
    advice = f' Set `"{STRICT}": false` at the top of the schema to ignore it.' if ignorable else ""
    text = f"`{grammar.param}` was rejected: {error}{location}.{advice}"
    return RequestError(text, param=grammar.param, code="invalid_value")


def _compiles_if_lenient(grammar: OutputGrammar) -> bool:
    """Return whether a schema fails only because of keywords that the engine could ignore."""
    schema = json.loads(grammar.text) if grammar.kind == GrammarKind.JSON_SCHEMA else None
    if not isinstance(schema, dict):
        return False
    schema["x-guidance"] = {**schema.get("x-guidance", {}), "lenient": True}
    try:
        check_grammar(grammar.kind, json.dumps(schema).encode())
    except GrammarError:
        return False
    return True


def _until_deadline[Part](parts: Iterable[Part]) -> Iterator[Part]:
    end = time.monotonic() + SEARCH_SECONDS
    return takewhile(lambda _: time.monotonic() < end, parts)


def _locate_error(grammar: OutputGrammar, message: str) -> str:
    """Locate an error in a schema: the innermost subschema that fails on its own with the same message."""
    root = json.loads(grammar.text) if grammar.kind == GrammarKind.JSON_SCHEMA else None
    if not isinstance(root, dict) or why_expensive(root):
        return ""
    shared = {keyword: root[keyword] for keyword in SHARED if keyword in root}
    for path, schema in _until_deadline(islice(schemas_in(root), MAX_TRIED)):
        try:
            check_grammar(grammar.kind, json.dumps({**shared, **schema}).encode())
        except GrammarError as error:
            if str(error) == message:
                keywords = ", ".join(f"`{keyword}`" for keyword in schema if keyword not in SHARED)
                return f" (at {path}, which has {keywords})"
    return ""
