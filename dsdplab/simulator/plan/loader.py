"""Scenario files: TOML in, a checked :class:`Scenario` out. What is wrong is said with file, key and remedy."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

from dsdplab.simulator.plan._defaults import with_baseline_defaults
from dsdplab.simulator.plan.checks import check
from dsdplab.simulator.plan.scenario import Closed, Poisson, Scenario
from dsdplab.simulator.plan.schema import ScenarioError, nearest, read
from dsdpmodels.files._text import TextError, read_text

GALLERY = Path(__file__).parent / "gallery"
FILES = ("file", "profile")
"""Keys whose values name files."""


def gallery() -> dict[str, Path]:
    """The ready scenarios, by name."""
    return {path.stem: path for path in sorted(GALLERY.glob("*.toml"))}


def find(name: str) -> Path:
    """A file, or a name of the gallery. Raises ScenarioError."""
    path = Path(name)
    if path.is_file():
        return path
    known = gallery()
    if name in known:
        return known[name]
    text = f"no such file or built-in scenario; the built-in ones are {', '.join(known)}{nearest(name, list(known))}"
    raise ScenarioError("", text, name)


def load(source: str | Path, settings: Iterable[str] = ()) -> Scenario:
    """Read a scenario file, or one of the gallery by its name.

    :param settings: ``key=value`` each, laid over the file: ``workload.rate=4``, ``group.edge.count=10``,
        ``link.rtt=0.03`` (all links), ``window={kind="static", size=4}``.

    Raises ScenarioError.
    """
    path = find(str(source))
    try:
        table = tomllib.loads(read_text(path))
    except (tomllib.TOMLDecodeError, TextError, RecursionError) as error:
        raise ScenarioError("", f"is not valid TOML: {error}", str(path)) from None
    try:
        return parse(table, settings, folder=str(path.parent), name=path.stem)
    except ScenarioError as error:
        raise ScenarioError(error.path, error.text, str(path)) from None


def parse(table: dict[str, Any], settings: Iterable[str] = (), *, folder: str = "", name: str = "") -> Scenario:
    """A scenario from the plain tables of a file. Raises ScenarioError."""
    table = {"name": name, **table} if name else dict(table)
    if "folder" in table:
        raise ScenarioError("folder", "is not a scenario key; paths are relative to the scenario file")
    for setting in settings:
        apply(table, setting)
    scenario = read(Scenario, with_baseline_defaults(table) if table.get("policy") == "baseline" else table)
    scenario = _enlarged(replace(scenario, folder=folder))
    check(scenario)
    return scenario


def _enlarged(scenario: Scenario) -> Scenario:
    """What ``times`` asks for, written out."""
    times, work = scenario.times, scenario.workload
    if times == 1:
        return scenario
    groups = tuple([replace(group, count=group.count * times) for group in scenario.group])
    if isinstance(work, Closed):
        work = replace(work, clients=work.clients * times)
    elif isinstance(work, Poisson):
        work = replace(work, rate=work.rate * times)
    else:
        work = replace(work, speed=work.speed * times)
    return replace(scenario, group=groups, workload=work, times=1)


def apply(table: dict[str, Any], setting: str) -> None:
    """Lay one ``key=value`` over plain tables. Raises ScenarioError."""
    key, equals, text = setting.partition("=")
    key = key.strip()
    if not equals or not key:
        raise ScenarioError(setting, "is not a setting; use key=value, for example workload.rate=4")
    names = key.split(".")
    put(table, names, typed({names[-1]: value_of(text.strip())})[names[-1]], key)


def typed(value: Any) -> Any:
    """A value with the files in it found from where they are typed, not from beside the scenario."""
    if isinstance(value, list):
        return [typed(item) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        key: str(Path(item).absolute())
        if key in FILES and isinstance(item, str) and Path(item).is_file()
        else typed(item)
        for key, item in value.items()
    }


def value_of(text: str) -> Any:
    """A TOML value; what is none is text, so that quotes are not needed."""
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except (tomllib.TOMLDecodeError, RecursionError):
        return text


def put(holder: Any, names: list[str], value: Any, key: str) -> None:
    """Set ``names`` below ``holder``. In a list a name or number picks an item; without one, all items are meant."""
    first, *rest = names
    if isinstance(holder, list):
        tables = [(i, item) for i, item in enumerate(holder) if isinstance(item, dict)]
        chosen = [item for i, item in tables if first in (str(i), item.get("name"))]
        if chosen and rest:
            for item in chosen:
                put(item, rest, value, key)
        elif holder and not chosen and len(tables) == len(holder):
            for item in holder:
                put(item, names, value, key)
        else:
            raise ScenarioError(
                key,
                f"cannot be set: {first!r} must be the name or index of a table in this list, "
                "followed by a key of that table",
            )
        return
    if not isinstance(holder, dict):
        raise ScenarioError(key, f"cannot set {first!r} inside {holder!r}, which is not a table")
    if not rest:
        holder[first] = value
        return
    below = holder.setdefault(first, {})
    if isinstance(below, int | float | str) and rest:
        below = holder[first] = {}
    put(below, rest, value, key)
