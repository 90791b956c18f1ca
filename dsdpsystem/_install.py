"""Build the install commands that messages suggest: to add packages here, or to install this version elsewhere.

No command uses the bare project name, because on PyPI that name belongs to an unrelated project.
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

from . import _provenance
from ._provenance import NAME, Source


@dataclass(frozen=True, slots=True)
class _Installer:
    pip: tuple[str, ...]
    """command that installs into this environment and accepts pip's arguments"""
    tool: tuple[str, ...] = ()
    """pipx's or uv's own install command, whose arguments persist across upgrades; empty if only ``pip`` applies"""
    extras: Sequence[str] = ()
    """extras that the tool was given earlier, and would drop unless they are repeated"""


def install_command(extra: str = "") -> str:
    """Return the command that adds ``extra`` to this installation, or the base requirements if ``extra`` is empty.

    If the installation's source is gone or unknown, the command lists the extra's packages instead.
    """
    installer, source = _installer(), _provenance.source()
    if source is None or not source.usable:
        return _shell_command(*installer.pip, *_packages_of(extra))
    extras = ",".join(sorted({*installer.extras, extra} - {""}))
    # Pinning pipx or uv to a commit would prevent later upgrades.
    revision = source.revision if installer.tool else source.commit
    return _shell_command(*(installer.tool or installer.pip), *_source_arguments(source, extras, revision))


def pip_command(*arguments: str) -> str:
    """Return the equivalent of ``pip install ARGUMENTS`` for this environment, for packages outside any extra."""
    return _shell_command(*_installer().pip, *arguments)


def install_elsewhere() -> str:
    """Return instructions for installing this version on another machine, such as "run pipx install git+URL@COMMIT".

    For a local wheel or directory, they include copying it. In a checkout, this function runs git.
    """
    tool = ("uv", "tool", "install") if _installer().pip[0] == "uv" else ("pipx", "install")
    source = _provenance.published() or _provenance.source()
    if source is None or not source.usable:
        return f"run {_shell_command(*tool)} with the wheel or URL that this machine was installed from"
    named = source.place + (f"@{source.commit}" if source.commit else "")
    if source.path is None:
        return f"run {_shell_command(*tool, named)}"
    if source.path.is_file():
        return f"copy {source.path} there, and run {_shell_command(*tool, f'./{source.path.name}')}"
    build = ("pip", "wheel") if tool[0] == "pipx" else ("uvx", "pip", "wheel")
    wheel = _shell_command(*build, "--no-deps", named)
    return f"make a wheel here with {wheel}, copy it there, and run {_shell_command(*tool)} WHEEL"


def _installer() -> _Installer:
    uv_pip = ("uv", "pip", "install", "--python", sys.executable)
    pipx, uv = Path(sys.prefix, "pipx_metadata.json"), Path(sys.prefix, "uv-receipt.toml")
    # If the tool was given more than a source and extras, its own command would drop those options, so use pip.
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
        pass  # Unknown metadata format. Plain pip or uv can still install into the environment.
    return _Installer((sys.executable, "-m", "pip", "install") if find_spec("pip") else uv_pip)


def _source_arguments(source: Source, extras: str, revision: str) -> tuple[str, ...]:
    """Return the arguments that specify a source with extras, in a form that pip, pipx and uv all accept."""
    extras = extras and f"[{extras}]"
    if "://" in source.place:
        return (f"{NAME}{extras} @ {source.place}" + (f"@{revision}" if revision else ""),)
    return ("-e", source.place + extras) if source.editable else (source.place + extras,)


def _packages_of(extra: str) -> list[str]:
    """Return an extra's requirements, including those of nested extras."""
    found = []
    for each in _provenance.requirements().get(extra, []):
        included = re.fullmatch(rf"{NAME}\[(.+)\]", each)
        found += [one for name in included[1].split(",") for one in _packages_of(name)] if included else [each]
    return found


def _shell_command(*words: str) -> str:
    """Join words into a quoted shell command. Windows shells treat ``<``, ``>``, ``,`` and ``;`` specially."""
    if sys.platform != "win32":
        return shlex.join(words)
    bare = re.compile(r"[\w:\\./+=-]+")
    return " ".join(word if bare.fullmatch(word) else '"' + word.replace('"', "'") + '"' for word in words)
