"""A build of llama.cpp that the user names: where its library is, and what tells it from every other build."""

from __future__ import annotations

import ctypes
import hashlib
import os
from functools import cache
from pathlib import Path

NAMES = ("libllama.so", "libllama.dylib")
FOLDERS = (".", "lib", "bin", "build/bin")
"""Where the library lies in an unpacked release, an installation, a build's folder and a checkout."""


class _Found(ctypes.Structure):
    """Dl_info."""

    _fields_ = [("file", ctypes.c_char_p), ("others", ctypes.c_void_p * 3)]


def file_named(path: Path) -> Path | None:
    """The library that a file or a folder stands for; None: there is none."""
    places = [path, *(path / folder / name for folder in FOLDERS for name in NAMES)]
    return next((place.absolute() for place in places if os.path.isfile(place)), None)


@cache
def digest_of(library: ctypes.CDLL) -> str:
    """Of the files that compute (hex): libllama, ggml, and the code of each device, wherever the system found them."""
    addresses = [ctypes.cast(each, ctypes.c_void_p).value for each in (library.llama_decode, library.ggml_init)]
    addresses += [library.ggml_backend_reg_get(number) for number in range(library.ggml_backend_reg_count())]
    digests = []
    for name in {_file_at(address) for address in addresses} - {b""}:
        with open(name, "rb") as file:
            digests.append(hashlib.file_digest(file, "sha256").digest())
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()[:16]


def _file_at(address: int | None) -> bytes:
    """The library that lies at an address; empty: none does."""
    found = _Found()
    return found.file if ctypes.CDLL(None).dladdr(ctypes.c_void_p(address), ctypes.byref(found)) else b""
