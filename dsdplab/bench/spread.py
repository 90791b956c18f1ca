"""Median and quartiles: how every timing is reported."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence


def spread(values: Sequence[float], places: int = 3) -> dict[str, float]:
    """``{"median", "q1", "q3"}`` of at least one value."""
    if len(values) < 2:
        low = middle = high = values[0]
    else:
        low, middle, high = statistics.quantiles(values, n=4, method="inclusive")
    return {"median": round(middle, places), "q1": round(low, places), "q3": round(high, places)}


def spread_text(found: dict[str, float], unit: str = "") -> str:
    """For people: ``12.3 (11.9 to 13.0)``."""
    return f"{found['median']:g}{unit} ({found['q1']:g} to {found['q3']:g})"


def by_class(kinds: Sequence[str], values: Sequence[float], places: int = 3) -> dict[str, float]:
    """Medians of ``values``: ``"all"``, and for each class of prompts its own.

    :param kinds: classes of the prompts, "" for none.
    """
    found = {"all": round(statistics.median(values), places)}
    for kind in dict.fromkeys(kinds[: len(values)]):
        if kind:
            own = [value for value, its in zip(values, kinds) if its == kind]
            found[kind] = round(statistics.median(own), places)
    return found


def over_classes(medians: Mapping[str, float], places: int = 3) -> float:
    """The geometric mean of what :func:`by_class` gives, so that classes count alike; without any, the median."""
    classes = [value for kind, value in medians.items() if kind != "all"]
    return round(statistics.geometric_mean(classes or [medians["all"]]), places)


def over(kinds: Sequence[str], ours: Sequence[Sequence[float]], theirs: Sequence[Sequence[float]]) -> dict[str, float]:
    """The median of our fastest way over that of their fastest, "all" and by class; empty where either has none.

    :param ours: a sequence of rates for each way, prompt by prompt; ``theirs`` too.
    """
    if not ours or not theirs:
        return {}
    mine, other = ([by_class(kinds, rates) for rates in ways] for ways in (ours, theirs))
    return {kind: round(max(each[kind] for each in mine) / max(each[kind] for each in other), 3) for kind in mine[0]}
