"""This copy of the program: where it came from, and which packages it asks for."""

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
    """What an installer was given."""

    place: str
    """a path, or a URL without credentials; that of a repository begins with ``git+``"""
    editable: bool = False
    revision: str = ""
    """the branch, tag or commit that was asked for"""
    commit: str = ""
    whole: bool = True
    """False: the URL had a query, which may be a secret and is left out, or it named a subdirectory"""

    @property
    def path(self) -> Path | None:
        """The file, folder or repository, if it is one of this machine."""
        url = self.place.removeprefix("git+")
        return _path_of(url) if url.startswith("file:") else None if "://" in url else Path(url)

    @property
    def usable(self) -> bool:
        """Whether an installer can be given :attr:`place` again."""
        return self.whole and (self.path is None or self.path.exists())


def is_checkout() -> bool:
    """Whether the code runs from its sources, whatever is installed beside them."""
    return (ROOT / "pyproject.toml").is_file() and (ROOT / "SPEC.md").is_file()


def source() -> Source | None:
    """None where the installer left no record (PEP 610), as after an install from an index."""
    if is_checkout():
        return Source(str(ROOT), editable=True)
    try:
        record = json.loads(importlib.metadata.distribution(NAME).read_text("direct_url.json") or "")
        url, git = record["url"], record.get("vcs_info")
        whole = not urlsplit(url).query and "subdirectory" not in record
        if git:
            return Source(f"git+{_public(url)}", False, git.get("requested_revision", ""), git["commit_id"], whole)
        return Source(str(_path_of(url)) if url.startswith("file:") else _public(url), whole=whole)
    except (importlib.metadata.PackageNotFoundError, ValueError, LookupError, TypeError, AttributeError):
        return None


def published() -> Source | None:
    """The same code in this checkout's remote `origin`.

    None: this is no checkout, it has changes or commits that are not there, or other machines cannot use the URL.
    """
    if _git("status", "--porcelain", "--untracked-files=no"):
        return None
    if not _git("branch", "--remotes", "--list", "origin/*", "--contains", "HEAD"):
        return None
    url = re.sub(r"^git@([\w.-]+):/?", r"ssh://git@\1/", _git("config", "remote.origin.url"))
    if not re.fullmatch(r"(https?|ssh|git)://[^?]+", url):
        return None
    return Source(f"git+{_public(url)}", commit=_git("rev-parse", "HEAD"))


def origin() -> str:
    """For ``--version``, such as "from git+URL at 1a2b3c4d5e"; empty for a wheel, which its version names."""
    found = source()
    if found is None or found.place.endswith((".whl", ".tar.gz")):
        return ""
    if found.editable:
        commit = _git("describe", "--always", "--abbrev=10", "--exclude=*", "--dirty= with changes")
        return f"from the checkout {found.place}" + (f" at {commit}" if commit else "")
    return f"from {found.place}" + (f" at {found.commit[:10]}" if found.commit else "")


def requirements() -> dict[str, list[str]]:
    """By extra; those of a plain install are under ""."""
    if is_checkout():  # what its installer recorded may be many commits old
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


def _public(url: str) -> str:
    """Without user, password and query. The user `git` of ssh is the same for everybody, and is needed."""
    parts = urlsplit(url)
    user = "git@" if parts.scheme == "ssh" and parts.username == "git" else ""
    return f"{parts.scheme}://{user}{parts.netloc.rpartition('@')[2]}{parts.path}"


def _path_of(url: str) -> Path:
    from urllib.request import url2pathname  # here, since importing it takes as long as `dsdp --version`

    return Path(url2pathname(urlsplit(url).path))


def _git(*words: str) -> str:
    """What git says of the checkout; empty where it fails."""
    if not (ROOT / ".git").exists():  # git would answer for a repository around it
        return ""
    try:
        command = ["git", "--no-optional-locks", *words]
        return subprocess.check_output(command, cwd=ROOT, stderr=subprocess.DEVNULL, timeout=10).decode().strip()
    except (OSError, ValueError, subprocess.SubprocessError):
        return ""
