"""A build of llama.cpp that the user names. With DSDP_LIBLLAMA set, the other tests of llama.cpp run on that build."""

from __future__ import annotations

import ctypes
import hashlib
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from dsdpmodels.compute import Compute
from dsdpmodels.llamacpp import library, open_target, refusal
from dsdpmodels.llamacpp.structs import MODEL_LAYOUTS, fits
from tests.tiny_gguf import write_gguf

pytest.importorskip("xllamacpp")


@pytest.fixture(autouse=True)
def anew(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.delenv(library.OWN_BUILD, raising=False)
    library.load_library.cache_clear()
    yield
    library.load_library.cache_clear()


def named(monkeypatch: pytest.MonkeyPatch, path: Path | str) -> None:
    monkeypatch.setenv(library.OWN_BUILD, str(path))
    library.load_library.cache_clear()


@pytest.mark.slow
def test_the_profile_names_the_build_by_its_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model, file = write_gguf(tmp_path / "m.gguf"), library._packaged()
    pinned = open_target(model, "m", Compute(threads=1), 512, 512).profile
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib" / "libllama.so").symlink_to(file)
    monkeypatch.setattr(library, "PACKAGE", "no_such_package")
    digest = hashlib.sha256(hashlib.sha256(file.read_bytes()).digest()).hexdigest()[:16]
    for path in (tmp_path, tmp_path / "lib" / "libllama.so"):
        named(monkeypatch, path)
        assert library.installed() and library.about() == f"libllama {digest}"
    own = open_target(model, "m", Compute(threads=1), 512, 512).profile
    assert own.identical and digest in own.kernels and own.digest != pinned.digest


def test_what_is_no_such_library_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "text.so").write_text("no library")
    for path, why in (
        (tmp_path / "missing", "is no file, nor a folder with libllama.so"),
        (tmp_path, "is no file, nor a folder with libllama.so"),
        (tmp_path / "text.so", "can't be used: "),
        (np._core._multiarray_umath.__file__, "can't be used: .*llama_model_default_params"),
    ):
        named(monkeypatch, path)
        with pytest.raises(library.LibraryError, match=f"^DSDP_LIBLLAMA=.* {why}.* or unset DSDP_LIBLLAMA$") as refused:
            library.load_library()
        assert refusal({"general.architecture": "llama"}) == str(refused.value)


def test_structures_of_another_layout_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    params = library.load_library().llama_model_default_params()
    others = [layout for layout in MODEL_LAYOUTS if not isinstance(params, layout)]
    assert not any(fits(layout.from_buffer_copy(bytes(params) + bytes(ctypes.sizeof(layout)))) for layout in others)
    monkeypatch.setattr(library, "MODEL_LAYOUTS", others)
    named(monkeypatch, library._packaged())
    with pytest.raises(library.LibraryError, match=r"structures that are not known here; .* or unset DSDP_LIBLLAMA"):
        library.load_library()
