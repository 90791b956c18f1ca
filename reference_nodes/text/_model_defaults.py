"""Fill in the settings that a request leaves unset from its model's Modelfile."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from dsdpmodels.files._modelfile import RANGES
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.sampling.parameters import SamplingParameters
from dsdproto.wire.parameters import Parameters
from reference_nodes.text._chat_sampling import REPEAT_WINDOW, chat_sampling
from reference_nodes.text.request import Request
from reference_nodes.text.vocabulary import Vocabulary

ALIASES = {
    "num_predict": ("max_tokens", "max_completion_tokens", "max_output_tokens", "n_predict"),
    "repeat_penalty": ("repetition_penalty", "rep_pen"),
    "repeat_last_n": ("repetition_penalty_range", "penalty_range", "rep_pen_range"),
    "stop": ("stop_sequences",),
}
"""Other APIs' names for Modelfile parameters."""
PENALTIES = {
    "repeat_penalty": "repetition",
    "frequency_penalty": "frequency",
    "presence_penalty": "presence",
    "min_p": "min_p",
}
"""The field of `Parameters` for each Modelfile parameter."""


def given_in(body: Any) -> dict[str, Any]:
    """Return the Modelfile parameters that a valid HTTP body, or a mapping of command line options, sets."""
    return {
        name: section[alias]
        for section in (body, body.get("options"))
        if isinstance(section, Mapping)
        for name in (*RANGES, "stop", "n")
        for alias in (name, *ALIASES.get(name, ()))
        if section.get(alias) is not None
    }


def with_model_defaults(request: Request, vocabulary: Vocabulary) -> Request:
    """Return the request with the Modelfile's value for each parameter that is not in ``request.given``."""
    if (given := request.given) is None:
        return request
    values = {name: value for name, value in vocabulary.modelfile.parameters.items() if name not in given}
    if not values:
        return request
    if request.chat_defaults:
        request = replace(chat_sampling(vocabulary.files.path).apply(request), chat_defaults=False)
    if values.get("num_predict"):
        request = replace(request, max_tokens=int(values["num_predict"]) if values["num_predict"] > 0 else None)
    if "seed" in values and given.get("n", 1) == 1:  # One seed would make all choices equal.
        request = replace(request, seed=int(values["seed"]) if values["seed"] >= 0 else None)
    if "stop" in values and not (request.stop or request.ignore_eos):
        # Special tokens are not part of the text, so no stop string would match them.
        ids = {text: token for text in values["stop"] if (token := vocabulary.id_of(text)) is not None}
        special = {text: token for text, token in ids.items() if token in vocabulary.specials}
        stop = tuple(text for text in values["stop"] if text not in special)
        request = replace(request, stop=stop, stop_tokens=(*request.stop_tokens, *special.values()))
    sampling = SamplingParameters.from_floats(
        values.get("temperature", request.sampling.temperature),
        int(values.get("top_k", request.sampling.top_k)),
        values.get("top_p", request.sampling.top_p),
    )
    if "repeat_penalty" in values:  # Without a penalty of its own, the parsed request has no window.
        window = given.get("repeat_last_n")
        values.setdefault("repeat_last_n", min(window, 1 << 31) if isinstance(window, int | float) else REPEAT_WINDOW)
    return replace(request, sampling=sampling, parameters=_penalties(request, values))


def _penalties(request: Request, values: Mapping[str, Any]) -> Parameters:
    floats = {field: values[name] for name, field in PENALTIES.items() if name in values}
    converted = parameters_from_floats(**floats)
    merged = replace(request.parameters or Parameters(), **{field: getattr(converted, field) for field in floats})
    window = int(values.get("repeat_last_n", merged.window or -1))
    if merged.repetition is None or window == 0:
        return replace(merged, repetition=None, window=None)
    return replace(merged, window=window if window > 0 else None)
