"""Inspect this installation of dsdp: where it was installed from, and which packages it requires."""

from __future__ import annotations

import importlib.metadata
import json
import re
import subprocess
import tomllib
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

NAME = "dsdp"
ROOT = Path(__file__).resolve().parents[1]
"""The folder with the packages: a checkout, or site-packages."""
_EXTRA = re.compile(r"""\s*(?:;|\band)\s*extra\s*==\s*["']([\w-]+)["']$""")


@dataclass(frozen=True, slots=True)
class Source:
    """The source that was passed to the installer."""

    place: str
    """a path, or a URL without credentials; a repository URL begins with ``git+``"""
    editable: bool = False
    revision: str = ""
    """the branch, tag or commit that was asked for"""
    commit: str = ""
    whole: bool = True
    """False if ``place`` omits a part of the URL: a query, which may be secret, or a subdirectory"""

    @property
    def path(self) -> Path | None:
        """The local path of the file, directory or repository; None if it is remote."""
        url = self.place.removeprefix("git+")
        return _path_of(url) if url.startswith("file:") else None if "://" in url else Path(url)

    @property
    def usable(self) -> bool:
        """Whether an installer can be given :attr:`place` again."""
        return self.whole and (self.path is None or self.path.exists())


def is_checkout() -> bool:
    """Return whether the code runs from a source checkout, regardless of what else is installed."""
    return (ROOT / "pyproject.toml").is_file() and (ROOT / "SPEC.md").is_file()


def source() -> Source | None:
    """Return the installation's source, or None if it was not recorded (PEP 610), as after an install from an index."""
    if is_checkout():
        return Source(str(ROOT), editable=True)
    try:
        record = json.loads(importlib.metadata.distribution(NAME).read_text("direct_url.json") or "")
        url, git = record["url"], record.get("vcs_info")
        whole = not urlsplit(url).query and "subdirectory" not in record
        if git:
            return Source(
                f"git+{_without_credentials(url)}", False, git.get("requested_revision", ""), git["commit_id"], whole
            )
        return Source(str(_path_of(url)) if url.startswith("file:") else _without_credentials(url), whole=whole)
    except (importlib.metadata.PackageNotFoundError, ValueError, LookupError, TypeError, AttributeError):
        return None


def published() -> Source | None:
    """Return the source from which other machines can install this checkout's commit: its remote `origin`.

    Return None if this is not a checkout, it has local changes or unpushed commits, or the URL only works locally.
    """
    if _git("status", "--porcelain", "--untracked-files=no"):
        return None
    if not _git("branch", "--remotes", "--list", "origin/*", "--contains", "HEAD"):
        return None
    url = re.sub(r"^git@([\w.-]+):/?", r"ssh://git@\1/", _git("config", "remote.origin.url"))
    if not re.fullmatch(r"(https?|ssh|git)://[^?]+", url):
        return None
    return Source(f"git+{_without_credentials(url)}", commit=_git("rev-parse", "HEAD"))


def origin() -> str:
    """Describe the source for ``--version``, as in "from git+URL at 1a2b3c4d5e". Empty for a versioned archive."""
    found = source()
    if found is None or found.place.endswith((".whl", ".tar.gz")):
        return ""
    if found.editable:
        commit = _git("describe", "--always", "--abbrev=10", "--exclude=*", "--dirty= with changes")
        return f"from the checkout {found.place}" + (f" at {commit}" if commit else "")
    return f"from {found.place}" + (f" at {found.commit[:10]}" if found.commit else "")


def requirements() -> dict[str, list[str]]:
    """Return the requirements by extra. The base requirements are under the key ""."""
    if is_checkout():  # The installed metadata may be many commits old.
        project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
        return {"": project["dependencies"], **project["optional-dependencies"]}
    try:
        required = importlib.metadata.requires(NAME) or []
    except importlib.metadata.PackageNotFoundError:
        return {}
    found: dict[str, list[str]] = {}
    for each in required:
        extra = _EXTRA.search(each)
        found.setdefault(extra[1] if extra else "", []).append(_EXTRA.sub("", each))
    return found


def _without_credentials(url: str) -> str:
    """Strip user, password and query from a URL. Keep the ssh user `git`, which is required and not secret."""
    parts = urlsplit(url)
    user = "git@" if parts.scheme == "ssh" and parts.username == "git" else ""
    return f"{parts.scheme}://{user}{parts.netloc.rpartition('@')[2]}{parts.path}"


def _path_of(url: str) -> Path:
    from urllib.request import url2pathname  # Deferred: this import takes as long as all of `dsdp --version`.

    return Path(url2pathname(urlsplit(url).path))


def _git(*words: str) -> str:
    """Run git in the checkout and return its output, or an empty string on failure."""
    if not (ROOT / ".git").exists():  # Otherwise git would use an enclosing repository.
        return ""
    try:
        command = ["git", "--no-optional-locks", *words]
        return subprocess.check_output(command, cwd=ROOT, stderr=subprocess.DEVNULL, timeout=10).decode().strip()
    except (OSError, ValueError, subprocess.SubprocessError):
        return ""
