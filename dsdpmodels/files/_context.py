"""Read a model's context length from its config.json, and suggest a fix when a prompt is too long."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from dsdpmodels.base import ModelError, UnsupportedModel

from .hf_files import parse_config, read_json


def max_context_of(directory: Path | None) -> int | None:
    """Return the model's maximum context length in tokens, the upper limit of `--max-context`; None if unknown.

    This also works on a client, because config.json is downloaded with the tokenizer.
    """
    try:
        config = {} if directory is None else read_json(directory / "config.json")
    except (UnsupportedModel, ModelError):
        return None
    with suppress(UnsupportedModel):
        return parse_config(config, "").max_positions  # may be limited by a sliding window
    text = inner if isinstance(inner := config.get("text_config"), Mapping) else config
    limits = [text.get("max_position_embeddings"), text.get("n_positions")]
    return min((limit for limit in limits if type(limit) is int and limit > 0), default=None)


def context_advice(directory: Path | None, context: int, prompt: int | None) -> str:
    """Return advice for a user whose prompt exceeds the `context` length (in tokens) that the model is served with.

    :param prompt: the prompt's length in tokens, or None if counting stopped early.
    """
    model_limit = max_context_of(directory)
    if model_limit is not None and (prompt or context) >= model_limit:
        return f"The model supports at most {model_limit} tokens: shorten the prompt."
    fitting = 1 << ((prompt or context) * 5 // 4).bit_length()  # leaves space for a response
    wanted = fitting if model_limit is None else min(fitting, model_limit) if prompt else model_limit
    return f"Start the node that runs the model with `--max-context {wanted}`" + (
        ", if the model allows that." if model_limit is None else "." if prompt else ", the model's own limit."
    )
