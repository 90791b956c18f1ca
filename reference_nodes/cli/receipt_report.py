"""Format a receipt for ``dsdp check``: every signed field that affects the response.

A receipt is the verifiers' signed record of a response and its *contract*: the prompt and the sampling parameters.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from dsdproto.registry import Finish, GrammarKind
from dsdproto.session import finish_at, parameters_of
from dsdproto.wire.parameters import BIAS_ZERO, PENALTY_ZERO, Q16, Parameters
from reference_nodes.local.terminal_output import plain
from reference_nodes.receipts import Receipt
from reference_nodes.receipts.signatures import NO_LIMIT
from reference_nodes.text.response.session_stats import finish_name
from reference_nodes.text.vocabulary import Vocabulary

FINISH_LABELS = {
    "stop_token": "by a stop token",
    "length": "cut off at the request's token limit",
    "unfinished": "cut off early by a stop string, a full context, or the client",
}
CONSTRAINT_LABELS = {
    "grammar": "a grammar",
    "logit_bias": "a logit bias",
    "penalties": "penalties",
    "stop_tokens": "custom stop tokens",
}


def content_of(receipt: Receipt, vocabulary: Vocabulary, forced: int) -> dict[str, Any]:
    """Return the receipt's fields for ``--json``. Text is decoded from the signed tokens with the local tokenizer.

    ``forced`` is the number of tokens that a grammar forced. ``bound_by`` in the result lists the active constraints.
    """
    contract, tokens, sampling = receipt.contract, receipt.tokens, receipt.contract.sampling
    params = parameters_of(contract) or Parameters()
    finish = finish_at(contract, len(contract.prompt) + len(tokens), tokens[-1], NO_LIMIT)
    stopped = finish is Finish.STOP_TOKEN
    output = tokens[:-1] if stopped else tokens

    def named(token: int) -> dict[str, Any]:
        return {"token": token, "text": token_text(vocabulary, token)}

    model_stops = set(vocabulary.stop_tokens)
    constraints = {
        "grammar": _grammar(params),
        "logit_bias": [
            named(token) | {"bias": (value - BIAS_ZERO) / Q16}
            for token, value in zip(params.bias_tokens, params.bias_values)
        ],
        "penalties": _penalties(params),
    }
    # Stop tokens are a constraint if the response ends on a custom one, or continues past one of the model's own.
    other_stops = (stopped and tokens[-1] not in model_stops) or not model_stops.isdisjoint(output)
    return {
        "prompt": _text(vocabulary, contract.prompt),
        "answer": _text(vocabulary, output),
        "finish": "unfinished" if finish is None else finish_name(finish),
        "stop_token": named(tokens[-1]) if stopped else None,
        "sampling": {
            "temperature": sampling.temperature / Q16,
            "top_k": sampling.top_k,
            "top_p": sampling.top_p / Q16,
            "min_p": (params.min_p or 0) / Q16,
            "seed": str(sampling.seed),
            "max_tokens": contract.max_tokens,
        },
        "stop_tokens": [named(token) for token in contract.stop_tokens],
        **constraints,
        "forced_tokens": forced,
        "bound_by": [name for name, bound in (*constraints.items(), ("stop_tokens", other_stops)) if bound],
    }


def token_text(vocabulary: Vocabulary, token: int) -> str:
    """Return the text of one token, including any leading space."""
    return vocabulary.bytes_of(token).decode(errors="backslashreplace")


def _text(vocabulary: Vocabulary, tokens: Sequence[int]) -> str:
    """Decode tokens, keeping special tokens because they steer a model too. The test model's are shown as IDs."""
    return vocabulary.whole(tokens) or vocabulary.decode(tokens)


def _grammar(params: Parameters) -> dict[str, str] | None:
    if params.grammar is None:
        return None
    kind = next((each.name.lower() for each in GrammarKind if each == params.kind), str(params.kind))
    text = params.grammar.hex() if params.kind == GrammarKind.TABLE else params.grammar.decode(errors="replace")
    return {"kind": kind, "text": text}


def _penalties(params: Parameters) -> dict[str, float]:
    found = {
        "frequency_penalty": None if params.frequency is None else (params.frequency - PENALTY_ZERO) / Q16,
        "presence_penalty": None if params.presence is None else (params.presence - PENALTY_ZERO) / Q16,
        "repetition_penalty": None if params.repetition is None else params.repetition / Q16,
        "repetition_window": params.window,
    }
    return {name: value for name, value in found.items() if value is not None}


def content_lines(report: dict[str, Any]) -> Iterator[str]:
    """Yield the result of :func:`content_of` as human-readable lines."""
    yield from _quoted("prompt", report["prompt"])
    yield from _quoted("response", report["answer"])
    yield f"ended: {FINISH_LABELS[report['finish']]}" + (
        f", {last['text']!r}" if (last := report["stop_token"]) else ""
    )
    yield f"sampling: {_listed(report['sampling'])}"
    yield f"stop tokens: {', '.join(repr(each['text']) for each in report['stop_tokens']) or 'none'}"
    if grammar := report["grammar"]:
        yield from _quoted(f"grammar ({grammar['kind']})", grammar["text"])
    if report["logit_bias"]:
        yield "logit bias: " + ", ".join(f"{each['text']!r} {each['bias']:+g}" for each in report["logit_bias"])
    if report["penalties"]:
        yield f"penalties: {_listed(report['penalties'])}"
    if report["model_in_file"] != report["model"]:
        yield f"not checked: the file calls the model {report['model_in_file']!r}, but that name is not signed"


def same_text(report: dict[str, Any]) -> str:
    """Return the verdict for a response that the local model reproduced."""
    model, tokens = report["model"], report["tokens"]
    if not report["bound_by"]:
        return f"the same: {model} reproduces all {tokens} tokens on this machine"
    bound = " and ".join(CONSTRAINT_LABELS[name] for name in report["bound_by"])
    forced = f" ({report['forced_tokens']} of {tokens} tokens were forced)" if report["grammar"] else ""
    return f"the same, but constrained by {bound}{forced}: this does not show what {model} generates on its own"


def _quoted(title: str, text: str) -> Iterator[str]:
    """Yield text with a margin, so that none of its lines can be mistaken for the command's own output."""
    yield f"{title}:"
    yield from (f"  | {line}" for line in plain(text).split("\n"))


def _listed(values: dict[str, Any]) -> str:
    shown = {name: f"{value:.4g}" if isinstance(value, float) else value for name, value in values.items()}
    return ", ".join(f"{name} {value}" for name, value in shown.items())
