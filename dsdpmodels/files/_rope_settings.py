"""Read the settings of rotary position embeddings (RoPE) as transformers does, in the form that `rope.tables` takes."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any

from dsdpmodels.base import UnsupportedModel

from ._settings import Settings
from .rope import exact_log

ROPES = {
    "default": (),
    "linear": ("factor",),
    "llama3": ("factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"),
    "yarn": ("factor", "original_max_position_embeddings"),
}
"""The RoPE types that all families support, with the fields that each needs besides rope_theta."""
ORIGINAL = "original_max_position_embeddings"


def rope_section(s: Settings) -> dict[str, Any]:
    """Return the RoPE section of a config.json, in which rope_scaling hides rope_parameters."""
    scaling = s.get("rope_scaling")
    parameters = s.get("rope_parameters", {})
    section = dict(scaling or parameters)
    theta = section.get("rope_theta", s.get("rope_theta"))
    if theta != parameters.get("rope_theta", theta):
        raise UnsupportedModel(
            "in config.json, rope_scaling overrides rope_parameters, whose rope_theta "
            f"{parameters['rope_theta']} would be lost; merge the two sections"
        )
    return section


def read_rope(section: Settings, s: Settings, kinds: Collection[str] = ROPES) -> tuple[dict[str, Any], float]:
    """Return a RoPE's parameters, and the fraction of a head's dimensions that it pairs.

    :param s: the whole configuration, which supplies what `section` lacks.
    :param kinds: the supported types.
    """
    kind = section.get("rope_type", section.get("type", "default"))
    if kind not in kinds:
        raise UnsupportedModel(f"rope_type is {kind!r}")
    theta = section.number("rope_theta", s.number("rope_theta", 10000.0))
    fraction = float(section.get("partial_rotary_factor", s.get("partial_rotary_factor")) or 1)
    rope = {"rope_type": kind, "rope_theta": theta}
    if kind == "proportional":  # It pairs all dimensions, and rotates only the first pairs.
        return rope | {"factor": section.number("factor", 1.0), "rotated": fraction}, 1.0
    if kind in ("default", "linear"):
        return rope | {name: section[name] for name in ROPES[kind]}, fraction
    positions = s.get("max_position_embeddings", 2048)
    original = s.get(ORIGINAL, section.get(ORIGINAL, positions))
    if kind == "llama3":
        return rope | {name: section[name] for name in ROPES[kind][:-1]} | {ORIGINAL: original}, fraction
    factor = section.number("factor", positions / original)
    if kind == "yarn":
        return rope | _yarn(section, factor, int(original)), fraction
    return rope | _longrope(section, factor, int(original), longrope_factors(positions, original)), fraction


def _yarn(section: Settings, factor: float, original: int) -> dict[str, Any]:
    def magnitude(weight: float) -> float:
        return 0.1 * weight * exact_log(factor) + 1 if factor > 1 else 1.0

    weights = section.number("mscale", 0.0), section.number("mscale_all_dim", 0.0)
    default_factor = magnitude(weights[0]) / magnitude(weights[1]) if all(weights) else magnitude(1.0)
    found = {
        "factor": factor,
        ORIGINAL: original,
        "beta_fast": section.number("beta_fast", 0.0) or 32.0,
        "beta_slow": section.number("beta_slow", 0.0) or 1.0,
    }
    if min(found.values()) <= 0:
        raise UnsupportedModel(f"YaRN's parameters must be positive, but are {found}")
    truncate = bool(section.get("truncate", True))
    return found | {"truncate": truncate, "attention_factor": section.number("attention_factor", default_factor)}


def longrope_factors(max_context: int, original: int) -> str:
    """Return the name of the LongRoPE factors that every engine uses for a context limit, at all positions.

    transformers switches sets when a text outgrows `original`, which would invalidate every cached key.
    """
    return "long_factor" if max_context > original else "short_factor"


def pin_longrope(config: Mapping[str, Any], max_context: int) -> str:
    """Set both LongRoPE sets of a valid configuration to the chosen one, in place. Return its name, or "" if none."""
    section = config.get("rope_scaling") or config.get("rope_parameters") or {}
    if section.get("rope_type", section.get("type")) != "longrope":
        return ""
    limit = config.get("max_position_embeddings") or max_context
    chosen = longrope_factors(min(max_context, limit), config.get(ORIGINAL) or section.get(ORIGINAL) or limit)
    section["short_factor"] = section["long_factor"] = section.get(chosen)
    if (scale := section.get(chosen.replace("factor", "mscale"))) is not None:  # Phi-3.5-MoE
        section["short_mscale"] = section["long_mscale"] = scale
    return chosen


def _longrope(section: Settings, factor: float, original: int, chosen: str) -> dict[str, Any]:
    factors = {name: section.get(name) for name in ("short_factor", "long_factor")}
    divisors = tuple(map(float, factors[chosen]))
    if not all(0 < divisor < math.inf for divisor in divisors):
        raise UnsupportedModel("LongRoPE's factors must be positive")
    default_factor = math.sqrt(1 + exact_log(factor) / exact_log(original)) if factor > 1 else 1.0
    return {"divisors": divisors, "attention_factor": section.number("attention_factor", default_factor)}
