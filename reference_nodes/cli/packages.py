"""Find which optional extra installs a missing package, for error messages."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path

REQUIREMENT_BY_IMPORT = {"ifaddr": "zeroconf", "markupsafe": "jinja2", "zmq": "pyzmq"}
"""Maps the import names of transitive or differently named packages to the requirement that installs them."""
DEFAULT_EXTRAS = "nodes,models"
"""The extras that are equivalent to a default install."""


def missing_extra(package: str) -> str | None:
    """Return the extras to install when ``import package`` fails, or None if no extra has it, which is a bug."""
    from dsdpsystem._provenance import requirements  # Deferred, because this may be the missing package.

    top = package.partition(".")[0]
    wanted = _package_name(REQUIREMENT_BY_IMPORT.get(top, top))
    extras = [extra for extra, listed in requirements().items() if wanted in map(_package_name, listed)]
    # Prefer an extra: a default install omits packages that have no wheel for this platform.
    return next((extra for extra in extras if extra), DEFAULT_EXTRAS) if extras else None


def missing_text(package: str) -> str | None:
    """Return a one-line install hint, or None if no extra has the package."""
    top = package.partition(".")[0]
    if top in ("dsdplab", "dsdpmodels", "dsdpsystem"):  # These ship with dsdp, so the editable install is outdated.
        command = shlex.join([sys.executable, "-m", "pip", "install", "-e", str(Path(__file__).parents[2])])
        return f"{top} was added after this checkout was installed: {command}"
    from dsdpsystem._install import install_command

    extra = missing_extra(package)
    return extra and f"{top} is not installed: {install_command('' if extra == DEFAULT_EXTRAS else extra)}"


def _package_name(requirement: str) -> str:
    """Return the normalized package name of a requirement."""
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()
