"""Functions of `compute`: grammars, bias, penalties, min-p (SPEC.md, 11.7 and 17.8), and logprobs (S-SAMP-15).

Each answers a test vector, JSON in and out. A `row` is a list of (token, logit as float32 bits) pairs.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from conformance.examples.python.answers import from_json, to_json
from conformance.examples.python.numbers import float_of, row_json
from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode
from dsdproto.roles.work import GrammarDone, GrammarWork
from dsdproto.sampling import CoupledSampler, SamplingParameters
from dsdproto.sampling.adjust import Adjuster, penalised
from dsdproto.sampling.grammar import GrammarError, GrammarMatcher, TableEngine
from dsdproto.sampling.logprobs import logprob_of
from dsdproto.session import parameters_of
from dsdproto.testmodel import TestModel, context_of
from dsdproto.wire.messages import Contract
from dsdproto.wire.parameters import Parameters, decode_parameters

Input = dict[str, Any]


def parameters(given: Input) -> dict[str, Any]:
    contract = from_json(Contract, given["contract"])
    parameters_of(contract)
    fields = to_json(decode_parameters(contract.parameters or b"\xa0"))
    return {"parameters": {name: value for name, value in fields.items() if value != []}}


def adjust(given: Input) -> dict[str, Any]:
    """Return the logits after bias and penalties."""
    ids, text = [token for token, _ in given["row"]], [*given["prompt"], *given["stream"]]
    row = np.full(max([*ids, *text, *given["parameters"].get("bias_tokens", [])]) + 1, -np.inf, np.float32)
    row[ids] = [float_of(bits) for _, bits in given["row"]]
    adjusted = penalised(row, text, len(given["prompt"]), from_json(Parameters, given["parameters"]))
    return {"row": row_json(adjusted[ids], ids)}


def choose_min_p(given: Input) -> dict[str, Any]:
    ids, logits = [token for token, _ in given["row"]], [float_of(bits) for _, bits in given["row"]]
    sampling = SamplingParameters(given["temperature"], given["top_k"], given["top_p"], given["min_p"])
    choice = CoupledSampler(sampling, int(given["seed"])).choose(logits, int(given["position"]), ids)
    return {"token": choice.token, "margin": choice.margin}


def _open_matcher(table: bytes, size: int, stops: list[int] | tuple[int, ...]) -> GrammarMatcher:
    try:
        return TableEngine(size).open(0, table, stops)
    except GrammarError as error:
        raise PeerError(ErrorCode.GRAMMAR_INVALID, "S-PAR-8", str(error)) from error


def legal(given: Input) -> dict[str, Any]:
    """Return the tokens that the grammar allows after the given stream."""
    matcher = _open_matcher(bytes.fromhex(given["table"]), given["vocabulary_size"], given["stop_tokens"])
    return {"tokens": np.flatnonzero(matcher.allowed(given["stream"])).tolist()}


def stream(given: Input) -> dict[str, Any]:
    """Return the tokens that the deterministic test model generates under the contract's parameters."""
    contract = from_json(Contract, given["contract"])
    requested, model, settings = (
        parameters_of(contract) or Parameters(),
        TestModel.parse(contract.model),
        contract.sampling,
    )
    matcher = (
        None if requested.grammar is None else _open_matcher(requested.grammar, model.vocabulary, contract.stop_tokens)
    )
    adjuster = Adjuster(requested, len(contract.prompt), model.vocabulary, matcher)
    sampling = SamplingParameters(settings.temperature, settings.top_k, settings.top_p, requested.min_p or 0)
    sampler, text = CoupledSampler(sampling, settings.seed), list(contract.prompt)
    for _ in range(contract.max_tokens):
        adjuster.begin(text)
        text.append(sampler.choose(adjuster.row(model.row(context_of(text))), len(text)).token)
        if text[-1] in contract.stop_tokens:
            break
    return {"tokens": text[len(contract.prompt) :]}


def logprob(given: Input) -> dict[str, Any]:
    row = np.full(given["vocabulary_size"], -np.inf, np.float32)
    for token, bits in given["row"]:
        row[token] = float_of(bits)
    cost, likeliest = logprob_of(row, given["token"], given["count"])
    return {"cost": cost, "likeliest": [list(pair) for pair in likeliest]}


def compile_grammar(model: TestModel, work: GrammarWork) -> GrammarDone:
    """Compile the grammar that the verifier's state machine requested, and return the matcher or the error."""
    try:
        return GrammarDone(TableEngine(model.vocabulary).open(work.kind, work.grammar, work.stop_tokens))
    except GrammarError as error:
        return GrammarDone(None, str(error))


FUNCTIONS = {
    "parameters": parameters,
    "adjust": adjust,
    "choose_min_p": choose_min_p,
    "legal": legal,
    "stream": stream,
    "logprob": logprob,
}
