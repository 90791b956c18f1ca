"""Whether this engine will serve a GGUF file, from the keys of its header: no weights are read, or even fetched."""

from __future__ import annotations

import ctypes
import string
import struct
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dsdpmodels.compute import OWN_BUILD
from dsdpmodels.files._unsupported import unsupported_key
from dsdpmodels.files.gguf_config import CHAT, other_purpose
from dsdpmodels.files.gguf_reader import ARRAY, MAGIC, STRING
from dsdpmodels.files.gguf_tokenizer import tokenizer_refusal

from .library import LibraryError, about, complaint, load_library

NEWER = f"Get a newer build of llama.cpp, and name its library: {OWN_BUILD}=/path/to/libllama.so"


def refusal(metadata: Mapping[str, Any]) -> str:
    """Why the llama.cpp in use will not serve the model with these keys, and what to do; empty: it will.

    Keys that are missing are not judged, so the architecture alone gives a first verdict.
    """
    family = str(metadata.get("general.architecture", ""))
    if why := other_purpose(metadata) or unsupported_key(metadata):
        return why
    try:
        library = load_library()
    except LibraryError as error:
        return str(error)
    keys: dict[str, str | list[str]] = {"general.architecture": family, "tokenizer.ggml.model": "no_vocab"}
    writes = _writes(library, keys)
    if writes is None:
        return f"llama.cpp in {about()} does not know the architecture {family!r}. {NEWER}"
    if not writes:
        return f"the architecture {family!r} does not write one token after another. {CHAT}"
    if "tokenizer.ggml.model" not in metadata:
        return ""
    if why := tokenizer_refusal(metadata):
        return why
    if metadata["tokenizer.ggml.model"] == "gpt2":
        name = str(metadata["tokenizer.ggml.pre"])
        tokens = [*string.ascii_letters, "ab"]  # the library takes id 11 for granted
        words: dict[str, str | list[str]] = {"model": "gpt2", "pre": name, "tokens": tokens, "merges": ["a b"]}
        if _writes(library, keys | {f"tokenizer.ggml.{key}": value for key, value in words.items()}) is None:
            return f"llama.cpp in {about()} does not know the pre-tokenizer {name!r}. {NEWER}"
    return ""


def _writes(library: ctypes.CDLL, keys: Mapping[str, str | list[str]]) -> bool | None:
    """Whether the library takes a file of these keys for one that writes token by token; None: it does not load it.

    It gets a made-up file, never the user's keys: on numbers that it does not expect, it ends the process.
    """
    params = library.llama_model_default_params()
    none = (ctypes.c_void_p * 1)(None)
    params.vocab_only, params.devices = True, ctypes.cast(none, ctypes.c_void_p)
    with tempfile.TemporaryDirectory(prefix="dsdp-") as folder:
        path = Path(folder) / "keys.gguf"
        path.write_bytes(_header(keys))
        handle = library.llama_model_load_from_file(bytes(path), params)
    complaint()
    if not handle:
        return None
    other = library.llama_model_has_encoder(handle) or library.llama_model_is_diffusion(handle)
    library.llama_model_free(handle)
    return not other


def _header(keys: Mapping[str, str | list[str]]) -> bytes:
    """A GGUF file without tensors."""

    def text(value: str) -> bytes:
        data = value.encode(errors="replace")
        return struct.pack("<Q", len(data)) + data

    parts = [MAGIC, struct.pack("<IQQ", 3, 0, len(keys))]
    for key, value in keys.items():
        if isinstance(value, str):
            parts += [text(key), struct.pack("<I", STRING), text(value)]
        else:
            parts += [text(key), struct.pack("<IIQ", ARRAY, STRING, len(value)), *map(text, value)]
    return b"".join(parts)
