"""The sampling and reasoning defaults that a node's owner sets for its HTTP clients."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from reference_nodes.config import ConfigError

SAMPLING_NAMES = (
    "temperature", "top_k", "top_p", "min_p", "repeat_penalty", "repeat_last_n", "frequency_penalty",
    "presence_penalty",
)  # fmt: skip
INTEGER_NAMES = ("top_k", "repeat_last_n")
EFFORT_LEVELS = ("minimal", "low", "medium", "high", "xhigh", "max")


@dataclass(frozen=True, slots=True)
class NodeDefaults:
    """Values for the fields that a request omits. ``_model_defaults`` applies them."""

    sampling: Mapping[str, float] = field(default_factory=dict, hash=False)
    """By the names in :data:`SAMPLING_NAMES`."""
    reasoning: bool | str | int | None = None
    """The switch, an effort, or a budget in tokens."""
    recommended: bool = True
    """Whether requests without a seed take the model's recommended sampling."""


def parse_sampling(items: Iterable[str]) -> dict[str, float]:
    """Parse ``NAME=VALUE`` items, which may be joined by commas. Raises :class:`ConfigError`."""
    from dsdpmodels.files._modelfile import RANGES

    values: dict[str, float] = {}
    for item in (each.strip() for joined in items for each in joined.split(",")):
        name, _, text = item.partition("=")
        name = name.replace("-", "_")
        problem = f"{item!r} is not a valid sampling default."
        if name not in SAMPLING_NAMES:
            raise ConfigError(problem, f"Write NAME=VALUE, where NAME is one of {', '.join(SAMPLING_NAMES)}.")
        low, high = RANGES[name]
        advice = f"Set {name} to a {'whole ' if name in INTEGER_NAMES else ''}number from {low} to {high}."
        try:
            values[name] = int(text) if name in INTEGER_NAMES else float(text)
        except ValueError:
            raise ConfigError(problem, advice) from None
        if not low <= values[name] <= high:
            raise ConfigError(problem, advice)
    return values


def parse_reasoning(text: str | None) -> bool | str | int | None:
    """Parse a value for :attr:`NodeDefaults.reasoning`. Raises :class:`ConfigError`."""
    if text is None or text in EFFORT_LEVELS:
        return text
    if text in ("on", "off"):
        return text == "on"
    if text.isdecimal() and len(text) < 10:
        return int(text) or False
    advice = f"Use on, off, a budget in tokens, or one of {', '.join(EFFORT_LEVELS)}."
    raise ConfigError(f"{text!r} is not a valid reasoning default.", advice)
