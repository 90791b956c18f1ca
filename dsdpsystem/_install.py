"""What to type so that this copy of the program gets more packages, or another machine gets this copy.

No command names the project alone: on PyPI that name is a stranger's.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from . import _copy
from ._copy import NAME, Source


@dataclass(frozen=True, slots=True)
class _Installer:
    pip: tuple[str, ...]
    """installs into this environment, with pip's arguments"""
    tool: tuple[str, ...] = ()
    """pipx's or uv's own command, which they repeat at an upgrade; empty: ``pip`` is all there is"""
    extras: Sequence[str] = ()
    """those that the tool was given, and would drop if they were not named again"""


def install_command(extra: str = "") -> str:
    """The command that gives this copy an extra; without one, all that a plain install has.

    Where the copy's source is gone or unknown, the command names the extra's packages.
    """
    installer, source = _installer(), _copy.source()
    if source is None or not source.usable:
        return _typed(*installer.pip, *_packages_of(extra))
    extras = ",".join(sorted({*installer.extras, extra} - {""}))
    # A tool would never upgrade from a commit that it was given.
    revision = source.revision if installer.tool else source.commit
    return _typed(*(installer.tool or installer.pip), *_naming(source, extras, revision))


def pip_command(*arguments: str) -> str:
    """The command that does ``pip install ARGUMENTS`` in this copy's environment, for a package of no extra."""
    return _typed(*_installer().pip, *arguments)


def install_elsewhere() -> str:
    """What to do on another machine to get this same copy, such as "run pipx install git+URL@COMMIT".

    A wheel or a folder of this machine has to be copied there, which the text then says. In a checkout this runs git.
    """
    tool = ("uv", "tool", "install") if _installer().pip[0] == "uv" else ("pipx", "install")
    source = _copy.published() or _copy.source()
    if source is None or not source.usable:
        return f"run {_typed(*tool)} with the wheel or the URL from which this machine got it"
    named = source.place + (f"@{source.commit}" if source.commit else "")
    if source.path is None:
        return f"run {_typed(*tool, named)}"
    if source.path.is_file():
        return f"copy {source.path} there, and run {_typed(*tool, f'./{source.path.name}')}"
    build = ("pip", "wheel") if tool[0] == "pipx" else ("uvx", "pip", "wheel")
    return f"make a wheel here with {_typed(*build, '--no-deps', named)}, copy it there, and run {_typed(*tool)} WHEEL"


def _installer() -> _Installer:
    uv_pip = ("uv", "pip", "install", "--python", sys.executable)
    pipx, uv = Path(sys.prefix, "pipx_metadata.json"), Path(sys.prefix, "uv-receipt.toml")
    # Where a tool was given more than a source and extras, its own command would drop the rest.
    try:
        if pipx.is_file():
            given = json.loads(pipx.read_text("utf-8"))["main_package"]
            pip = ("pipx", "runpip", Path(sys.prefix).name, "install")
            if given["suffix"] or set(given["pip_args"]) - {"--editable", "--force-reinstall"}:
                return _Installer(pip)
            named = re.search(r"\[([\w, -]+)\](?:\s*@|$)", given["package_or_url"])
            return _Installer(pip, ("pipx", "install", "--force"), re.findall(r"[\w-]+", named[1]) if named else ())
        if uv.is_file():
            given = tomllib.loads(uv.read_text("utf-8"))["tool"]
            if len(given["requirements"]) > 1 or given.keys() - {"requirements", "entrypoints", "python"}:
                return _Installer(uv_pip)
            python = ("--python", given["python"]) if "python" in given else ()
            return _Installer(uv_pip, ("uv", "tool", "install", *python), given["requirements"][0].get("extras", ()))
    except (OSError, ValueError, LookupError, TypeError):
        pass  # a record of another form: the environment can still be installed into
    return _Installer((sys.executable, "-m", "pip", "install") if find_spec("pip") else uv_pip)


def _naming(source: Source, extras: str, revision: str) -> tuple[str, ...]:
    """The arguments that name a source with extras, which pip, pipx and uv all take."""
    extras = extras and f"[{extras}]"
    if "://" in source.place:
        return (f"{NAME}{extras} @ {source.place}" + (f"@{revision}" if revision else ""),)
    return ("-e", source.place + extras) if source.editable else (source.place + extras,)


def _packages_of(extra: str) -> list[str]:
    """Its requirements, with those of the extras that it includes."""
    found = []
    for each in _copy.requirements().get(extra, []):
        included = re.fullmatch(rf"{NAME}\[(.+)\]", each)
        found += [one for name in included[1].split(",") for one in _packages_of(name)] if included else [each]
    return found


def _typed(*words: str) -> str:
    """Quoted for the shell. Those of Windows take ``<``, ``>``, ``,`` and ``;`` for their own."""
    if sys.platform != "win32":
        return shlex.join(words)
    bare = re.compile(r"[\w:\\./+=-]+")
    return " ".join(word if bare.fullmatch(word) else '"' + word.replace('"', "'") + '"' for word in words)
