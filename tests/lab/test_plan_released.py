"""Version 0.1.0 scenarios still load. The samples are its reports' ``settings``, with every key of its schema."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from dsdplab.simulator.plan import parse
from dsdplab.simulator.plan.schema import plain

RELEASED: dict[str, dict[str, Any]] = json.loads(
    (Path(__file__).parents[1] / "released" / "scenarios.json").read_text(encoding="utf-8")
)


def differences(now: Any, then: Any, path: str) -> list[str]:
    """Keys and values of a released scenario that are not the same any more."""
    if isinstance(then, dict):
        return [each for key, value in then.items() for each in differences(now.get(key), value, f"{path}.{key}")]
    if isinstance(then, list) and isinstance(now, list) and len(now) == len(then):
        return [each for number, (a, b) in enumerate(zip(now, then)) for each in differences(a, b, f"{path}.{number}")]
    return [] if now == then else [f"{path}: {then!r} is now {now!r}"]


@pytest.mark.parametrize("name", RELEASED)
def test_released_scenarios_keep_their_meaning(name: str) -> None:
    assert differences(plain(parse(RELEASED[name])), RELEASED[name], name) == []
