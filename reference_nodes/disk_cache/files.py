"""Name, encrypt, list and delete the files of the disk cache (clause DK-3).

A file has a nonce, the ciphertext, its tag and usually a usage record. Its modification time is its expiry. So
there is no index that could disagree with the files.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import sha256
from math import inf
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from dsdproto.state._disk import Item
from dsdpsystem._files import replace
from reference_nodes.disk_cache.usage import USAGE_BYTES, Usage

FOLDER = "prefix-cache"
MODEL_FILE = "model"
COST_FILE = "cost"
DEFAULT_COST = 1e-7
"""Compute seconds per byte of a model without that file: about those of a 2B model on a small CPU."""
TEMPORARY = "incomplete.tmp"
"""The file that is being written. Each node has its own folders, and one writer."""
NONCE_BYTES = 12
TAG_BYTES = 16
OVERHEAD_BYTES = NONCE_BYTES + TAG_BYTES + USAGE_BYTES
CHUNK_BYTES = 1 << 20
"""Ciphertext that is read at a time, so that it is decrypted from the CPU's cache."""
BACKUP_TAG = "Signature: 8a477f597d28d172789f06886806bc55\n"
"""The content of CACHEDIR.TAG, by which backup programs recognize a cache."""
_FILE_NAME = re.compile(r"[0-9a-f]{32}\.kv")


class Entry(NamedTuple):
    """A stored file."""

    expires: float
    size: int
    path: str


class BlockFile:
    """The file of one block or checkpoint, which need not exist."""

    def __init__(self, folder: Path, item: Item, size: int) -> None:
        """``size``: bytes of the plaintext."""
        label = b"dsdp-disk-1 checkpoint" if item.checkpoint else b"dsdp-disk-1 block"
        derived = HKDFExpand(SHA256(), 48, label).derive(item.name)
        self._key = derived[:32]
        self.path = folder / f"{derived[32:].hex()}.kv"
        self.size = size + OVERHEAD_BYTES

    def expiry(self) -> float | None:
        """Return the Unix time at which it expires, or None unless it is a regular file of the right size."""
        try:
            status = self.path.lstat()
        except OSError:
            return None
        has_size = status.st_size in (self.size, self.size - USAGE_BYTES)
        return status.st_mtime if stat.S_ISREG(status.st_mode) and has_size else None

    def read_into(self, buffer: memoryview) -> memoryview | None:
        """Decrypt into a buffer of :attr:`size` bytes. Return the plaintext, or None unless it is authentic."""
        size = self.size - OVERHEAD_BYTES
        chunk = memoryview(bytearray(min(size, CHUNK_BYTES)))
        try:
            with self.path.open("rb") as file:
                cipher = Cipher(algorithms.AES(self._key), modes.GCM(file.read(NONCE_BYTES))).decryptor()
                for at in range(0, size, CHUNK_BYTES):
                    cipher.update_into(chunk[: file.readinto(chunk[: size - at])], buffer[at:])
                cipher.finalize_with_tag(file.read(TAG_BYTES))
        except (OSError, InvalidTag, ValueError):
            return None
        return buffer[:size].toreadonly()

    def update(self, usage: Usage, expires: float) -> None:
        """Replace the usage record and the expiry. Raises OSError."""
        with self.path.open("r+b") as file:
            file.seek(self.size - USAGE_BYTES)
            file.write(usage.pack())
        os.utime(self.path, (expires, expires))

    def write(self, data: bytes, usage: Usage, expires: float) -> None:
        """Replace the file atomically. It is not synced, since the tag exposes a lost write. Raises OSError."""
        nonce = os.urandom(NONCE_BYTES)
        temporary = self.path.with_name(TEMPORARY)
        temporary.unlink(missing_ok=True)
        try:
            with open(temporary, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
                file.write(nonce)
                file.write(AESGCM(self._key).encrypt(nonce, data, None))
                file.write(usage.pack())
            os.utime(temporary, (expires, expires))
            replace(temporary, self.path)
        finally:
            temporary.unlink(missing_ok=True)


def read_usage(path: str | Path) -> Usage:
    """Return a file's usage record. An unreadable file has the lowest score."""
    with suppress(OSError):
        status = os.lstat(path)
        if stat.S_ISREG(status.st_mode):
            with open(path, "rb", buffering=0) as file:
                file.seek(-USAGE_BYTES, os.SEEK_END)
                return Usage.unpack(file.read(USAGE_BYTES), status.st_mtime)
    return Usage(-inf)


def read_cost(folder: Path) -> float:
    """Return the compute seconds that one byte of a model's state saves."""
    with suppress(OSError, ValueError):
        if 0 < (cost := float((folder / COST_FILE).read_text("ascii"))) < inf:
            return cost
    return DEFAULT_COST


def model_folder(root: Path, model: str) -> Path:
    return root / sha256(model.encode()).hexdigest()[:16]


def create_folder(root: Path, model: str) -> None:
    """Create a model's folder in a node's cache, if it is missing. Raises OSError."""
    folder = model_folder(root, model)
    if not (folder / MODEL_FILE).exists():
        for path in (root.parent, root, folder):
            path.mkdir(mode=0o700, exist_ok=True)
        (root.parent / "CACHEDIR.TAG").write_text(BACKUP_TAG, "ascii")
        (folder / MODEL_FILE).write_text(model, "utf-8")


def entries(folder: Path) -> Iterator[Entry]:
    """Yield the files of a model's folder, in constant memory. An incomplete one counts as expired."""
    with suppress(OSError), os.scandir(folder) as listing:
        for each in listing:
            if each.name == TEMPORARY or _FILE_NAME.fullmatch(each.name):
                with suppress(OSError):
                    status = each.stat(follow_symlinks=False)
                    if not stat.S_ISDIR(status.st_mode):
                        yield Entry(0.0 if each.name == TEMPORARY else status.st_mtime, status.st_size, each.path)


def clear(home: Path, selects: Callable[[str], bool] | None = None) -> int:
    """Delete the state of all nodes in a data directory, and return the bytes freed. Raises OSError.

    :param selects: takes a model's name, and returns whether to delete its state. None deletes all.
    """
    freed = 0
    for folder in [folder for node in subfolders(home / FOLDER) for folder in subfolders(node)]:
        name = folder / MODEL_FILE
        if selects is not None and not (name.is_file() and selects(name.read_text("utf-8", "replace"))):
            continue
        for entry in entries(folder):
            Path(entry.path).unlink(missing_ok=True)
            freed += entry.size
        name.unlink(missing_ok=True)
        (folder / COST_FILE).unlink(missing_ok=True)
        with suppress(OSError):  # A node may be writing to it.
            folder.rmdir()
        os.utime(folder.parent)  # This tells a running node to count its files again.
    return freed


def total_size(home: Path) -> int:
    """Return the bytes that all nodes in a data directory have stored. Raises OSError."""
    return sum(entry.size for node in subfolders(home / FOLDER) for entry in node_entries(node))


def node_entries(root: Path) -> Iterator[Entry]:
    """Yield the files of all models of one node. Raises OSError."""
    for folder in subfolders(root):
        yield from entries(folder)


def subfolders(folder: Path) -> list[Path]:
    return [path for path in folder.iterdir() if path.is_dir()] if folder.is_dir() else []
