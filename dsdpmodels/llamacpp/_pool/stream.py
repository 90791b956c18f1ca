"""Give llama.cpp a view's bytes without storing a second copy of the weights."""

from __future__ import annotations

import ctypes
import io
import shutil
import sys
import tempfile
from bisect import bisect_right
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

from dsdpmodels.disk import home
from dsdpmodels.files.scratch import check_space
from dsdpmodels.llamacpp.structs import POINTER

from .view import Extent, View

BUFFER_BYTES = 1 << 22
"""The C library passes every read through its buffer, and each refill is a call into Python."""
_READ = ctypes.CFUNCTYPE(ctypes.c_ssize_t, POINTER, POINTER, ctypes.c_size_t)
_SEEK = ctypes.CFUNCTYPE(ctypes.c_int, POINTER, ctypes.POINTER(ctypes.c_int64), ctypes.c_int)


class _CookieFunctions(ctypes.Structure):
    """cookie_io_functions_t."""

    _fields_ = (("read", _READ), ("write", POINTER), ("seek", _SEEK), ("close", POINTER))


class ViewReader(io.RawIOBase):
    """A view as a read-only file. A read ends at the end of a tensor."""

    def __init__(self, view: View) -> None:
        self._view, self._position = view, 0
        self._starts = [start for start, _ in view.pieces] + [view.size]
        self._stack = ExitStack()
        self._files: dict[Path, io.BufferedReader] = {}

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._view.size)[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._view.size:
            return 0
        index = bisect_right(self._starts, self._position) - 1
        start, piece = self._view.pieces[index]
        offset, target = self._position - start, memoryview(buffer).cast("B")
        size = piece.size if isinstance(piece, Extent) else len(piece)
        count = min(len(target), (size if offset < size else self._starts[index + 1] - start) - offset)
        if offset >= size:
            target[:count] = bytes(count)
        elif isinstance(piece, bytes):
            target[:count] = piece[offset : offset + count]
        elif piece.factor == 1:
            self._read_extent(piece, offset, target[:count])
        else:
            values = np.empty(piece.size // 4, "<f4")
            self._read_extent(piece, 0, values.data.cast("B"))
            target[:count] = (values * np.float32(piece.factor)).tobytes()[offset : offset + count]
        self._position += count
        return count

    def _read_extent(self, extent: Extent, offset: int, target: memoryview) -> None:
        if extent.path not in self._files:
            self._files[extent.path] = self._stack.enter_context(extent.path.open("rb"))
        self._files[extent.path].seek(extent.offset + offset)
        if self._files[extent.path].readinto(target) != len(target):
            raise OSError(f"{extent.path} is shorter than its header says")

    def close(self) -> None:
        self._stack.close()
        super().close()


def load_view(library: ctypes.CDLL, view: View, params: Any) -> int | None:
    """Load a view's weights into memory, and return the model's handle, or None. Raises OSError and ModelError."""
    params.load_mode, params.use_mmap = 0, False  # A build has one of these fields.
    params.lazy_mode = 0  # llama.cpp would map a table of over 4 GiB, and a view is not a file that it can map.
    with ViewReader(view) as reader:
        if _can_stream(library):
            return _load_from_stream(library, reader, params)
        check_disk(library, view)
        return _load_from_copy(library, reader, params)


def check_disk(library: ctypes.CDLL, view: View) -> None:
    """Raise ModelError if `load_view` needs a temporary copy of the view, and the disk has no space for it."""
    if not _can_stream(library):
        check_space("a temporary copy of this machine's layers", view.size, home() / "downloads")


def _can_stream(library: ctypes.CDLL) -> bool:
    return sys.platform == "linux" and hasattr(library, "llama_model_load_from_file_ptr")


def _load_from_copy(library: ctypes.CDLL, reader: ViewReader, params: Any) -> int | None:
    folder = home() / "downloads"
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder) as work:
        path = Path(work, "view.gguf")
        with path.open("wb") as file:
            shutil.copyfileobj(reader, file, BUFFER_BYTES)
        return library.llama_model_load_from_file(bytes(path), params)


def _load_from_stream(library: ctypes.CDLL, reader: ViewReader, params: Any) -> int | None:
    errors: list[OSError] = []

    def read(_: int, address: int, count: int) -> int:
        try:
            return reader.readinto((ctypes.c_char * count).from_address(address))
        except OSError as error:
            errors.append(error)
            return -1

    def seek(_: int, offset: Any, whence: int) -> int:
        offset[0] = reader.seek(offset[0], whence)
        return 0

    libc, functions = ctypes.CDLL(None), _CookieFunctions(_READ(read), None, _SEEK(seek), None)
    libc.fopencookie.restype, libc.fopencookie.argtypes = POINTER, [POINTER, ctypes.c_char_p, _CookieFunctions]
    file, buffer = POINTER(libc.fopencookie(None, b"rb", functions)), ctypes.create_string_buffer(BUFFER_BYTES)
    libc.setvbuf(file, buffer, 0, ctypes.c_size_t(BUFFER_BYTES))
    load = ctypes.CFUNCTYPE(POINTER, POINTER, type(params))(("llama_model_load_from_file_ptr", library))
    try:
        handle = load(file, params)
    finally:
        libc.fclose(file)
    if errors and not handle:
        raise errors[0]
    return handle
