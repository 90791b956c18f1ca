"""Where things live on disk, and how they get there in one piece.

::

    $DSDP_HOME/            or the platform's user data directory for "dsdp"
        cluster/           only on the machine that ran `dsdp init`: the authority's key and certificate
        nodes/<name>/      one identity each: several nodes on one machine need one name each; votes.db is a voter's
        trust/<cluster>/   the revocation lists that all identities of that cluster obey
        former/            what `dsdp leave` has archived
        models/            weights that `dsdp pull` fetched
        prefix-cache/      encrypted KV cache blocks, by node and model
"""

from __future__ import annotations

import errno
import re
import secrets
import shutil
import socket
from collections.abc import Mapping
from pathlib import Path

from dsdpmodels import disk
from dsdpmodels.disk import write_new
from dsdproto.errors import NodeError
from dsdpsystem._files import inherit_owner, replace, sync_directory

DEFAULT_NAME = "default"
CLIENT_NAME = "client"
"""The identity for commands that only ask: a node cannot be dialed with its own key."""
CHAT_HISTORY_FILE = "chat-history"
HOST_NODE_FILE = "default-on-host"
"""Marks a node that is named after its host, and is the default there, because machines share the data directory."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,47}")


class BadName(NodeError):
    """A node name that cannot be a directory and a label at the same time."""

    code = "bad-name"


class AlreadyThere(NodeError):
    """Something exists already that would have been overwritten."""

    code = "already-there"


def cluster_dir(base: Path) -> Path:
    return base / "cluster"


def models_dir(base: Path) -> Path:
    return base / "models"


def node_dir(base: Path, name: str = DEFAULT_NAME) -> Path:
    """Directory of the identity ``name``. Raises :class:`BadName`."""
    return base / "nodes" / check_name(name)


def node_names(base: Path) -> list[str]:
    """Return the names of this machine's identities, except its client."""
    names = sorted(path.name for path in base.glob("nodes/*") if path.is_dir())
    return [name for name in names if name != CLIENT_NAME and _NAME.fullmatch(name)]


def default_node(base: Path) -> str:
    """Return the name of this machine's only node, or else :data:`DEFAULT_NAME`."""
    names = [name for name in node_names(base) if not (node_dir(base, name) / HOST_NODE_FILE).exists()]
    return host_node(base) or (names[0] if len(names) == 1 else DEFAULT_NAME)


def host_node(base: Path) -> str | None:
    """Return the name of this host's own node in a shared data directory, if it has one."""
    name = name_of_host(socket.gethostname())
    return name if (node_dir(base, name) / HOST_NODE_FILE).exists() else None


def no_node(name: str) -> str:
    """Return the subject of a message about a missing node. Users who never chose a name do not know the default."""
    return "no node" if name == DEFAULT_NAME else f"no node named {name!r}"


def asking_name(base: Path, name: str | None) -> str:
    """Return ``name``, or else the name of this machine's client identity if it has one."""
    if name is not None:
        return name
    return CLIENT_NAME if node_dir(base, CLIENT_NAME).exists() else default_node(base)


def check_name(name: str) -> str:
    """Return ``name`` if it may name a node: 1 to 48 of ``A-Z a-z 0-9 . _ -``, letter or digit first.

    Raises :class:`BadName`.
    """
    if not _NAME.fullmatch(name):
        raise BadName(
            f"{name!r} is not a valid node name.",
            "Use 1 to 48 letters, digits, dots, dashes and underscores, beginning with a letter or digit.",
        )
    return name


def name_of_host(host: str) -> str:
    """A host name, as far as it can name a node."""
    return re.sub(r"[^A-Za-z0-9_-]+", "-", host.partition(".")[0]).strip("_-")[:48] or DEFAULT_NAME


def replace_file(target: Path, content: bytes, mode: int) -> None:
    """Replace ``target`` atomically. Raises OSError, which names ``target``."""
    try:
        disk.replace_file(target, content, mode)
    except OSError as fault:
        if fault.errno is not None:
            fault.filename = str(target)
        raise
    inherit_owner(target)


def make_directory(path: Path) -> None:
    """Create a directory and its missing parents. Raises OSError."""
    for directory in reversed((path, *path.parents)):
        if not directory.is_dir():
            directory.mkdir(exist_ok=True)
            inherit_owner(directory)


def publish_directory(target: Path, files: Mapping[str, tuple[bytes, int]]) -> None:
    """Make the directory ``target`` (mode 0700) appear with all of ``files`` (content, mode), or not at all.

    Raises :class:`AlreadyThere` if ``target`` exists and is not an empty directory, whoever made it, however
    late.
    """
    make_directory(target.parent)
    draft = target.with_name(f".{target.name}.{secrets.token_hex(6)}")
    draft.mkdir(mode=0o700)
    try:
        inherit_owner(draft)
        for name, (content, mode) in files.items():
            make_directory((draft / name).parent)
            write_new(draft / name, content, mode)
            inherit_owner(draft / name)
        sync_directory(draft)
        try:
            replace(draft, target)
        except OSError as fault:
            if fault.errno not in (errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR, errno.EACCES):
                raise
            if not target.exists():
                raise
            raise AlreadyThere(f"{target} exists already; nothing was changed.") from None
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    sync_directory(target.parent)
