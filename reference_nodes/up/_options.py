"""The file in which ``dsdp up`` keeps its options: TOML beside the identity, for people to read and edit.

Keys are the options' names without the dashes in front. What the values mean is the command's business
(:mod:`reference_nodes.cli._up_options`).
"""

from __future__ import annotations

import logging
import time
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from reference_nodes import locks, textfiles
from reference_nodes.errors import UsageError
from reference_nodes.paths import replace_file

log = logging.getLogger("dsdp.up")

FILE = "options.toml"
LOCK = ".options.lock"
LOCK_SECONDS = 2.0
HEADER = """\
# The options of `dsdp up`, named as in `dsdp up --help`. They hold from its next start on.
# An option that is typed replaces its line here, and `dsdp up --forget NAME` drops it.
"""


def read_options(directory: Path) -> dict[str, Any]:
    """What is kept in an identity's directory. Raises UsageError for a file that is no TOML, and OSError."""
    try:
        return tomllib.loads(textfiles.read(directory / FILE))
    except FileNotFoundError:
        return {}
    except (ValueError, RecursionError) as error:
        raise UsageError(
            f"{directory / FILE} cannot be read as TOML: {str(error).rstrip('.')}. Mend it (text stands in quotes, as "
            'in model = "smollm2"), or begin anew with `dsdp up --forget all`'
        ) from None


def change_options(directory: Path, changes: Mapping[str, Any], *, anew: bool = False) -> None:
    """Set these keys, and drop those whose value is None. Other lines stay as they are, comments too.

    :param anew: drop all other keys.

    Raises as :func:`read_options`.
    """
    import tomlkit

    path = directory / FILE
    with _alone(directory):
        try:
            before = read_options(directory)
            text = textfiles.read(path) if path.exists() else HEADER
        except UsageError:
            if not anew:
                raise
            before, text = {}, HEADER
        document = tomlkit.parse(text)
        for key, value in ({**dict.fromkeys(before), **changes} if anew else changes).items():
            if value is None:
                document.pop(key, None)
            elif value != before.get(key):
                document[key] = value
        replace_file(path, tomlkit.dumps(document).encode(), 0o600)


def keep_option(directory: Path, name: str, value: str | None) -> None:
    """From the next start on ``--name`` has this value; None drops it. ``directory`` is the identity's.

    A file that cannot be read or written stays as it is, and the log says so: the node goes on.
    """
    try:
        change_options(directory, {name.replace("_", "-"): value})
    except (UsageError, OSError, ValueError) as error:
        log.warning("the next start will not know that --%s has changed: %s", name, error)


@contextmanager
def _alone(directory: Path) -> Iterator[None]:
    """A node that runs and the command that hands it a model write at the same moment, and neither may undo the other.

    Whoever does not get the lock in time writes without it.
    """
    with open(directory / LOCK, "ab") as file:
        deadline = time.monotonic() + LOCK_SECONDS
        with suppress(locks.NoLocks):
            while not locks.take(file) and time.monotonic() < deadline:
                time.sleep(0.01)
        yield
