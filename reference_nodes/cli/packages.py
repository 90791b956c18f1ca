"""Which extra of this distribution brings a package that is missing."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path

BROUGHT_BY = {"ifaddr": "zeroconf", "markupsafe": "jinja2", "zmq": "pyzmq"}
"""Packages whose name, or whose name in imports, the distribution's list does not have."""
USUAL = "nodes,models"
"""Stands for what a plain install brings."""


def missing_extra(package: str) -> str | None:
    """The extra, or extras, to install where ``import package`` fails; None: none brings it, so it is a fault."""
    from dsdpsystem._copy import requirements  # here, since it may be the package that is missing

    top = package.partition(".")[0]
    wanted = _plain(BROUGHT_BY.get(top, top))
    bringing = [extra for extra, listed in requirements().items() if wanted in map(_plain, listed)]
    # An extra goes first: a plain install leaves out what has no wheel for this platform.
    return next((extra for extra in bringing if extra), USUAL) if bringing else None


def missing_text(package: str) -> str | None:
    """One line with what to install, or None as :func:`missing_extra`."""
    top = package.partition(".")[0]
    if top in ("dsdplab", "dsdpmodels", "dsdpsystem"):  # they ship with this package: a clone was installed long ago
        command = shlex.join([sys.executable, "-m", "pip", "install", "-e", str(Path(__file__).parents[2])])
        return f"{top} came after this clone was installed: {command}"
    from dsdpsystem._install import install_command

    extra = missing_extra(package)
    return extra and f"{top} is not installed: {install_command('' if extra == USUAL else extra)}"


def _plain(requirement: str) -> str:
    """The name of its package, in one spelling."""
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()
