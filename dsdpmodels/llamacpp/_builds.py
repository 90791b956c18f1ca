"""A build of llama.cpp that the user names: where its library is, and what tells it from every other build."""

from __future__ import annotations

import ctypes
import hashlib
import os
import re
from functools import cache
from pathlib import Path
from typing import Any

from dsdpsystem._native import file_at

NAMES = ("libllama.so", "libllama.dylib", "llama.dll")
FOLDERS = (".", "lib", "bin", "Library/bin", "build/bin", "build/bin/Release")
"""Where the library lies in an unpacked release, an installation, a build's folder and a checkout."""
GGML = ("ggml.dll", "ggml-base.dll")
"""Beside llama.dll. Other systems find a function in what a library depends on; Windows does not."""
_NUMBER = re.compile(r"llama(?:\.so\.0\.0\.|\.0\.0\.|\.cpp-|-b)(\d{4,})")
"""In the names of the library's file, of conda's record, and of a release. Clones without history count from 1."""


class Libraries(ctypes.CDLL):
    """A library, and further ones in which a function is looked for."""

    def __init__(self, file: Path, *others: Path) -> None:
        self._others = [ctypes.CDLL(str(other)) for other in others]
        super().__init__(str(file))

    def __getitem__(self, name: str) -> Any:
        other = next((other for other in self._others if hasattr(other, name)), None)
        return super().__getitem__(name) if other is None else other[name]


def file_named(path: Path) -> Path | None:
    """The library that a file or a folder stands for; None: there is none."""
    places = [path, *(path / folder / name for folder in FOLDERS for name in NAMES)]
    return next((place.absolute() for place in places if os.path.isfile(place)), None)


def open_build(file: Path) -> ctypes.CDLL:
    """The library with the functions of ggml. Raises OSError."""
    if file.suffix == ".dll":  # ggml loads a device's code by itself, and that looks for CUDA's DLLs along the path
        os.environ["PATH"] = f"{file.parent}{os.pathsep}{os.environ.get('PATH', '')}"
    return Libraries(file, *(other for name in GGML if (other := file.with_name(name)).is_file()))


def number_of(file: Path) -> int | None:
    """llama.cpp's number of the build that a library is of, as names around it tell; the C interface does not."""
    file = file.resolve()
    records = [record for folder in file.parents[:3] for record in folder.glob("conda-meta/llama.cpp-*.json")]
    return next((int(found[1]) for path in (file, file.parent, *records) if (found := _NUMBER.search(path.name))), None)


@cache
def digest_of(library: ctypes.CDLL) -> str:
    """Of the files that compute (hex): libllama, ggml, and the code of each device, wherever the system found them."""
    addresses = [ctypes.cast(each, ctypes.c_void_p).value for each in (library.llama_decode, library.ggml_init)]
    addresses += [library.ggml_backend_reg_get(number) for number in range(library.ggml_backend_reg_count())]
    digests = []
    for name in {file_at(address) for address in addresses} - {""}:
        with open(name, "rb") as file:
            digests.append(hashlib.file_digest(file, "sha256").digest())
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()[:16]
