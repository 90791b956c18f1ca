"""Parse penalties, min-p and logit bias under their OpenAI, vLLM, llama.cpp and Ollama field names. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.sampling.parameters import ParameterError
from dsdproto.wire.parameters import Parameters
from reference_nodes.http.base.errors import invalid
from reference_nodes.http.parsers.fields import Fields, agreed, checked
from reference_nodes.http.parsers.tracking import unwrap

REPETITION = {"repetition_penalty": None, "repeat_penalty": 64, "rep_pen": None}
"""Names for the repetition penalty, each with its default window in tokens; None for the whole sequence."""
WINDOW = ("repeat_last_n", "repetition_penalty_range", "penalty_range", "rep_pen_range")
"""Names for that window. -1 means all tokens; 0 disables the penalty for the first name and means all for the rest."""
PENALTIES = ("frequency_penalty", "presence_penalty", "min_p", "logit_bias", *REPETITION, *WINDOW)
BAN_BIAS = -100.0
"""The logit bias that bans a token. llama.cpp writes it as ``false``."""


def read_parameters(fields: Fields) -> Parameters:
    """Consume all penalty, min-p and logit bias fields. Raises :class:`ApiError`."""
    frequency, presence, min_p = (
        fields.take(name, float) or 0.0 for name in ("frequency_penalty", "presence_penalty", "min_p")
    )
    repetition, window, client_names = 1.0, None, {"repetition_penalty": "repetition_penalty"}
    # Ollama and its clients also use 0 for "no penalty".
    penalties = {name: 1.0 if (value := fields.take(name, float)) == 0 else value for name in REPETITION}
    windows = {name: fields.take(name, int) for name in WINDOW}
    # Clients send the names that they do not use with a neutral value. Other values that conflict raise an error.
    agreed({name: value for name, value in penalties.items() if value != 1})
    agreed({name: value for name, value in windows.items() if value != 0})
    for name, default_window in REPETITION.items():
        value = penalties[name]
        if value is not None and (value != 1 or repetition == 1):
            repetition, window, client_names["repetition_penalty"] = value, default_window, name
    for name, size in windows.items():
        if size is None or (size == 0 and any(windows.values())):
            continue
        client_names["repetition_window"] = name
        if size == 0 and name == WINDOW[0]:
            repetition = 1.0
        window = size if size > 0 else None
    bias = _bias(unwrap(fields.raw("logit_bias")))
    try:
        return parameters_from_floats(
            frequency=frequency, presence=presence, repetition=repetition, window=window, min_p=min_p, bias=bias
        )
    except ParameterError as error:
        raise invalid(client_names.get(error.name, error.name), f"is invalid: {error}.") from error


def _bias(value: Any) -> dict[int, float]:
    """Parse a map, or llama.cpp's list of pairs. Strings are rejected, since they may be several tokens."""
    if not value:
        return {}
    if isinstance(value, Mapping):
        pairs = list(value.items())
    else:
        pairs = [(pair[0], pair[1]) for pair in checked(value, list, "logit_bias") if _is_pair(pair)]
    found = {}
    for token, bias in pairs:
        if not (type(token) is int or (isinstance(token, str) and token.isascii() and token.isdigit())):
            raise invalid("logit_bias", f"contains {token!r}; only token ids are accepted, not words.")
        if len(str(token)) > 10 or not 0 <= int(token) < 1 << 32:
            raise invalid("logit_bias", f"contains {token}, which is not a token id.")
        found[int(token)] = BAN_BIAS if bias is False else checked(bias, float, "logit_bias")
    return found


def _is_pair(pair: object) -> bool:
    if isinstance(pair, list) and len(pair) == 2:
        return True
    raise invalid("logit_bias", "has an entry that is not a pair of a token id and a number.")
