"""Which extra of this distribution brings a package that is missing."""

from __future__ import annotations

import importlib.metadata
import re
import shlex
from pathlib import Path

BROUGHT_BY = {"ifaddr": "zeroconf", "markupsafe": "jinja2", "zmq": "pyzmq"}
"""Packages whose name, or whose name in imports, the distribution's list does not have."""
USUAL = "nodes,models"
"""What nodes and models need; each of the two alone is of little use."""
_REQUIREMENT = re.compile(r"""([\w.-]+).*;.*\bextra\s*==\s*["']([\w-]+)["']""")


def missing_extra(package: str) -> str | None:
    """The extra, or extras, to install where ``import package`` fails; None: none brings it, so it is a fault."""
    top = package.partition(".")[0]
    wanted = _plain(BROUGHT_BY.get(top, top))
    try:
        required = importlib.metadata.requires("dsdp") or []
    except importlib.metadata.PackageNotFoundError:
        return USUAL  # run from a folder that was never installed
    for requirement in required:
        match = _REQUIREMENT.match(requirement)
        if match and _plain(match[1]) == wanted:
            return USUAL if match[2] in USUAL.split(",") else match[2]
    return None


def missing_text(package: str) -> str | None:
    """One line with what to install, or None as :func:`missing_extra`."""
    top = package.partition(".")[0]
    if top in ("dsdplab", "dsdpmodels", "dsdpsystem"):  # they ship with this package: a clone was installed long ago
        clone = shlex.quote(str(Path(__file__).parents[2]))
        return f"{top} came after this clone was installed: pip install -e {clone}"
    extra = missing_extra(package)
    return extra and f"{top} is not installed: pip install 'dsdp[{extra}]'"


def _plain(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()
