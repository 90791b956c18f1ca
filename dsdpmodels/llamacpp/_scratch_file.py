"""Give llama.cpp a generated header by path, because some of its functions take nothing else."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dsdpsystem._files import extend
from dsdpsystem._native import memory_file

_DESCRIPTORS = Path("/proc/self/fd")


@contextmanager
def scratch_file(content: bytes, size: int = 0) -> Iterator[Path]:
    """Yield the path of a temporary file with `content`, extended to `size` bytes by a hole. Raises OSError.

    On Linux the file is in memory, so a full disk does not matter. Its path is valid only in this process.
    """
    with _empty_file() as path:
        with path.open("wb") as file:
            file.write(content)
            extend(file, max(size, len(content)))
        yield path


@contextmanager
def _empty_file() -> Iterator[Path]:
    if sys.platform == "linux" and _DESCRIPTORS.is_dir():
        with open(memory_file("gguf"), "rb") as file:
            yield _DESCRIPTORS / str(file.fileno())
    else:
        with tempfile.TemporaryDirectory(prefix="dsdp-") as folder:
            yield Path(folder, "header.gguf")
