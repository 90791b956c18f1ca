"""Parse logprobs requests and format logprobs for OpenAI's chat and text completion endpoints.

The protocol carries -log2 of each probability as an integer cost, in 1/4096 of a bit. The API returns natural
logarithms, for each generated token and for the likeliest alternatives at its position.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from dsdproto.registry import MAX_LIKELIEST
from dsdproto.wire.logprobs import COST_UNITS_PER_BIT
from reference_nodes.http.base.errors import invalid
from reference_nodes.http.parsers.fields import Fields
from reference_nodes.text.response.session_stream import ScoredToken
from reference_nodes.text.vocabulary import Vocabulary

DIGITS = 4
"""Decimal places of a logprob, limited by the precision of the protocol's fixed-point values."""


def read_logprobs(fields: Fields, chat: bool) -> int | None:
    """Return the number of top logprobs per token, or None if logprobs are not requested. Raises :class:`ApiError`."""
    if not chat:
        if fields.has("logprobs") and fields.left["logprobs"] is False:  # the chat-style spelling
            fields.raw("logprobs")
        count, name = fields.take("logprobs", int), "logprobs"
    else:
        wanted, count, name = fields.take("logprobs", bool), fields.take("top_logprobs", int), "top_logprobs"
        if count and not wanted:
            raise invalid(name, "requires `logprobs`: true.")
        count = (count or 0) if wanted else None
    if probs := fields.take("n_probs", int):  # llama.cpp's
        if count not in (None, 0, probs):
            raise invalid("n_probs", f"is {probs} and `{name}` is {count}; omit one of them.")
        count, name = probs, "n_probs"
    if count is not None and not 0 <= count <= MAX_LIKELIEST:
        raise invalid(name, f"must be 0 to {MAX_LIKELIEST}.")
    return count


def chat_logprobs(found: Sequence[ScoredToken], vocabulary: Vocabulary) -> dict[str, Any]:
    """Return the ``logprobs`` field of a ``/v1/chat/completions`` choice."""

    def entry(token: int, cost: int) -> dict[str, Any]:
        data = vocabulary.bytes_of(token)
        return {"token": data.decode(errors="replace"), "logprob": _to_logprob(cost), "bytes": list(data)}

    content = [
        {**entry(token, scores.cost), "top_logprobs": [entry(*pair) for pair in scores.likeliest]}
        for _, token, scores in found
    ]
    return {"content": content, "refusal": None}


def completion_logprobs(found: Sequence[ScoredToken], vocabulary: Vocabulary) -> dict[str, Any]:
    """Return the ``logprobs`` field of a ``/v1/completions`` choice. The top logprobs include the sampled token."""

    def token_text(token: int) -> str:
        data = vocabulary.bytes_of(token)
        try:
            return data.decode()
        except UnicodeDecodeError:  # different partial characters must not share one key
            return "bytes:" + "".join(f"\\x{byte:02x}" for byte in data)

    top = [
        {token_text(one): _to_logprob(cost) for one, cost in reversed((*scores.likeliest, (token, scores.cost)))}
        for _, token, scores in found
    ]
    return {
        "tokens": [token_text(token) for _, token, _ in found],
        "token_logprobs": [_to_logprob(scores.cost) for _, _, scores in found],
        "top_logprobs": top if any(scores.likeliest for _, _, scores in found) else None,
        "text_offset": [offset for offset, _, _ in found],
    }


def _to_logprob(cost: int) -> float:
    """Convert a cost to a natural-log probability. Adding 0.0 avoids a negative zero."""
    return round(-cost * math.log(2) / COST_UNITS_PER_BIT, DIGITS) + 0.0
