"""Keep the settings of model names in a user-editable TOML file, in step with the table that the cluster shares."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from contextlib import suppress
from math import inf
from pathlib import Path

from dsdpmodels.files._text import read_text
from dsdproto.registry import MAX_SETTINGS_BYTES
from reference_nodes.cluster.model_settings import (
    MAX_STAMP,
    Entry,
    ModelSettings,
    Table,
    decode_table,
    encode_table,
    is_name,
    live_settings,
    merge,
    with_changes,
)
from reference_nodes.control.options import locked
from reference_nodes.errors import UsageError
from reference_nodes.paths import replace_file

FILE = "models.toml"
TABLE_FILE = "model-settings.json"
"""The table as it was when :data:`FILE` last agreed with it. What differs from it is a user's change."""
HEADER = """\
# One table per model name, with the options of `dsdp set`. A running node applies changes at once, and spreads them.
"""


def read_settings(directory: Path) -> dict[str, ModelSettings]:
    """Return the settings in an identity directory. Raises UsageError for an invalid file, and OSError."""
    path, settings = directory / FILE, {}
    try:
        document = tomllib.loads(read_text(path))
    except FileNotFoundError:  # That must not erase the cluster's settings.
        return live_settings(read_table(directory))
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path} cannot be read as TOML: {str(error).rstrip('.')}. Fix the file") from None
    for name, values in document.items():
        try:
            settings[name] = ModelSettings.parse(values)
        except ValueError as error:
            hint = 'A name with a dot needs quotes, as in ["llama3.2"]'
            raise UsageError(f"{path}: in [{name}], {error}. Fix the file. {hint}") from None
    _check(settings, f"{path}: ")
    return {name: each for name, each in settings.items() if each != ModelSettings()}


def _check(settings: Mapping[str, ModelSettings], where: str = "") -> None:
    if invalid := [name for name in settings if not is_name(name)]:
        raise UsageError(f"{where}{invalid[0]!r:.140} is not a valid name. Use 1 to 128 bytes of printable text")
    if len(encode_table({name: Entry(MAX_STAMP, each) for name, each in settings.items()}, inf)) > MAX_SETTINGS_BYTES:
        limit = f"{MAX_SETTINGS_BYTES >> 10} KiB"
        raise UsageError(f"{where}the settings of all names exceed {limit}. Shorten a system prompt or a template")


def read_table(directory: Path) -> Table:
    """Return the table that the node has last stored. Raises OSError."""
    with suppress(FileNotFoundError):
        return decode_table((directory / TABLE_FILE).read_bytes())
    return {}


def write_settings(directory: Path, settings: Mapping[str, ModelSettings]) -> None:
    """Make the file hold these settings, and keep its comments. The caller holds the lock.

    Raises like :func:`read_settings`.
    """
    import tomlkit

    path = directory / FILE
    before = read_settings(directory) if path.exists() else {}
    if before == settings:
        return
    _check(settings)
    document = tomlkit.parse(read_text(path) if path.exists() else HEADER)
    for name in before.keys() - settings.keys():
        del document[name]
    for name, values in ((name, each.to_dict()) for name, each in settings.items()):
        old, table = before.get(name, ModelSettings()).to_dict(), document.setdefault(name, tomlkit.table())
        for key in old.keys() - values.keys():
            del table[key]
        for key in (key for key in values if values[key] != old.get(key)):
            if isinstance(value := values[key], Mapping):
                value = tomlkit.inline_table()
                value.update(values[key])
            table[key] = value
    replace_file(path, tomlkit.dumps(document).encode(), 0o600)


def synchronize(directory: Path, shared: Table) -> Table:
    """Return the shared table with the user's changes to the file, and store it. Raises like :func:`read_settings`."""
    with locked(directory):
        stored, settings = read_table(directory), read_settings(directory)
        known, table = live_settings(stored), merge(stored, shared)
        changes = {x: settings.get(x, ModelSettings()) for x in {*settings, *known} if settings.get(x) != known.get(x)}
        if changes:  # One that was made while the node was off loses to a later one elsewhere.
            table = merge(with_changes(stored, changes, (directory / FILE).stat().st_mtime_ns // 10**6), shared)
        table = decode_table(encode_table(table))
        write_settings(directory, live_settings(table))
        if table != stored:
            replace_file(directory / TABLE_FILE, encode_table(table), 0o600)
        return table
