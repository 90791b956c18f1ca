"""On-disk cache of compiled kernels, in ``$DSDP_CACHE`` or the user's cache directory.

Each file holds a SHA-256 checksum, followed by object code. Any failure is a cache miss, so deleting files is always
safe. The cache is not in the data directory, because root shares that with a service and must not run its code.
"""

from __future__ import annotations

import hashlib
import logging
import os
from contextlib import suppress
from pathlib import Path

import llvmlite
import llvmlite.binding as llvm

from dsdpmodels.disk import replace_file
from dsdpsystem._files import is_private

VERSION = 1
"""Part of every key. Increase it when the optimization settings in `jit` change."""
MAX_BYTES = 64 * 2**20
"""Size above which the least recently used kernels are evicted."""
CHECKSUM_BYTES = 32
SUFFIX = ".kernel"
# The last two arise when a user has no home directory, or an environment has no platformdirs.
_UNAVAILABLE = (OSError, RuntimeError, ImportError)

log = logging.getLogger("dsdp.models")


def cache_key(source: str, *options: object) -> str:
    """Return the key of a module's LLVM IR. `options` are the compiler's other inputs, such as the CPU and features.

    Building the IR takes a sixth of the time of compiling it. In return, no change to an emitter can leave stale code.
    """
    compiler = (VERSION, llvmlite.__version__, llvm.llvm_version_info, options)
    return hashlib.sha256(f"{compiler}\n{source}".encode()).hexdigest()


def load(key: str) -> bytes | None:
    """Return cached object code, or None if it is missing or damaged, or if another user could have written it."""
    try:
        path = _path(key)
        with path.open("rb") as file:
            if not is_private(file.fileno()):
                return None
            checksum = file.read(CHECKSUM_BYTES)
            code = file.read()
    except _UNAVAILABLE:
        return None
    if checksum != _checksum(key, code):
        return None
    with suppress(OSError):
        os.utime(path)  # Eviction goes by modification time, since many file systems record no access time.
    return code


def store(key: str, code: bytes) -> None:
    """Cache object code atomically. Does nothing if the cache is not writable."""
    try:
        path = _path(key)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(path, _checksum(key, code) + code, 0o600)
        _evict(path.parent)
    except _UNAVAILABLE as error:
        log.debug("cannot cache a compiled kernel: %s", error)


def _path(key: str) -> Path:
    root = os.environ.get("DSDP_CACHE")
    if not root:
        from platformdirs import user_cache_dir

        root = user_cache_dir("dsdp", appauthor=False)
    return Path(root).expanduser() / "kernels" / f"{key}{SUFFIX}"


def _checksum(key: str, code: bytes) -> bytes:
    return hashlib.sha256(key.encode() + code).digest()


def _evict(directory: Path) -> None:
    entries = []
    for path in directory.glob(f"*{SUFFIX}*"):  # Includes the temporary files of killed processes.
        with suppress(FileNotFoundError):
            status = path.stat()
            entries.append((status.st_mtime_ns, status.st_size, path))
    total = 0
    for _, size, path in sorted(entries, reverse=True):
        total += size
        if total > MAX_BYTES:
            path.unlink(missing_ok=True)
