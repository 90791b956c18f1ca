"""How long a text a model was made for, as far as its config.json tells it, and what to type for a longer context."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from dsdpmodels.base import ModelError, UnsupportedModel

from .hf_files import parse_config, read_json


def own_context(directory: Path | None) -> int | None:
    """The most that `--max-context` can give a model, in tokens; None: its files do not say, or it has none.

    A client can ask this too: config.json comes with the tokenizer.
    """
    try:
        config = {} if directory is None else read_json(directory / "config.json")
    except (UnsupportedModel, ModelError):
        return None
    with suppress(UnsupportedModel):
        return parse_config(config, "").max_positions  # which a sliding window may bound
    text = inner if isinstance(inner := config.get("text_config"), Mapping) else config
    limits = [text.get("max_position_embeddings"), text.get("n_positions")]
    rope = text.get("rope_scaling") or text.get("rope_parameters")
    if isinstance(rope, Mapping) and "longrope" in (rope.get("rope_type"), rope.get("type")):
        limits += [each.get("original_max_position_embeddings") for each in (rope, text)]  # PyTorch ends there
    return min((limit for limit in limits if type(limit) is int and limit > 0), default=None)


def remedy(directory: Path | None, context: int, prompt: int | None) -> str:
    """A sentence for somebody whose prompt does not fit into the `context` that the model is served with.

    :param prompt: its tokens; None: they were not counted to the end.
    """
    own = own_context(directory)
    if own is not None and (prompt or context) >= own:
        return f"The model's own limit of {own} tokens is reached: shorten the prompt."
    fitting = 1 << ((prompt or context) * 5 // 4).bit_length()  # with room for an answer
    wanted = fitting if own is None else min(fitting, own) if prompt else own
    return f"Start the node that computes it with `--max-context {wanted}`" + (
        ", if the model allows that." if own is None else "." if prompt else ", the model's own limit."
    )
