"""Reads and writes versions of the specification."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from typing import Any

from conformance.clauses import Clause, known, read
from conformance.pages import message_table
from conformance.spec_files import whole
from dsdproto.errors import DsdpError

NOW = "now"
"""The name of the current version, which this package implements."""
DIRECTORY = Path(__file__).parent


class VersionError(DsdpError):
    """A version is unknown, unreadable or already frozen."""


@dataclass(frozen=True)
class Version:
    """One version of the specification. ``registry`` is as in spec/registry.json, or empty for a bare SPEC.md."""

    name: str
    clauses: Mapping[str, Clause]
    registry: Mapping[str, Any]


def names() -> list[str]:
    """Return the names of the frozen versions, oldest first."""
    found = (Path(entry.name) for entry in resources.files("conformance.versions").iterdir())
    return sorted((path.stem for path in found if path.suffix == ".json"), key=lambda name: (len(name), name))


def load(name: str) -> Version:
    """Load a frozen version, :data:`NOW`, or the clauses of the SPEC.md at a path. Raises VersionError."""
    if name == NOW:
        return Version(NOW, known(), message_table())
    if name in names():
        content = json.loads(resources.files("conformance.versions").joinpath(f"{name}.json").read_text("utf-8"))
        clauses = {entry["id"]: Clause.from_json(entry) for entry in content["clauses"]}
        return Version(name, clauses, content["registry"])
    path = Path(name)
    if not path.is_file():
        raise VersionError(
            f"there is no version {name!r}; use {', '.join(names())}, {NOW}, or the path of a SPEC.md file"
        )
    try:
        return Version(name, read(whole(path)), {})
    except (UnicodeDecodeError, ValueError) as error:
        raise VersionError(f"{name} is not a valid SPEC.md: {error}") from error


def document(version: Version) -> str:
    """Serialize a version as JSON, with one clause per line."""
    clauses = ",\n".join(json.dumps(clause.to_json(), ensure_ascii=False) for clause in version.clauses.values())
    registry = json.dumps(version.registry, ensure_ascii=False)
    return f'{{"version": {json.dumps(version.name)}, "registry": {registry},\n"clauses": [\n{clauses}\n]}}\n'


def freeze(name: str, directory: Path = DIRECTORY) -> Path:
    """Store the current version under ``name``. Raise VersionError if that name is already frozen."""
    path = directory / f"{name}.json"
    if path.exists():
        raise VersionError(f"{name} is frozen already: a released version does not change")
    now = load(NOW)
    path.write_text(document(Version(name, now.clauses, now.registry)), "utf-8")
    return path
