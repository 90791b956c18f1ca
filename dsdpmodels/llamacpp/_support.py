"""Decide from a GGUF header whether llama.cpp supports the model, without reading or downloading any weights."""

from __future__ import annotations

import ctypes
import mmap
import os
import string
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from dsdpmodels.compute import OWN_BUILD
from dsdpmodels.files._gguf.config import MODEL_HINT, why_not_generative
from dsdpmodels.files._gguf.reader import ARRAY, MAGIC, STRING
from dsdpmodels.files._gguf.tokenizer import pre_tokenizer_of, tokenizer_refusal
from dsdpmodels.files._unsupported import unsupported_key

from ._scratch_file import scratch_file
from .library import LibraryError, library_version, load_library, pop_errors

NEWER_BUILD_ADVICE = f"Get a newer build of llama.cpp, and set {OWN_BUILD}=/path/to/libllama.so"
_GRANITE = ("granite", "granitemoe")
ARCHITECTURE_KEYS: dict[str, tuple[str, ...]] = {
    "attention.clamp_kqv": (),
    "attention.max_alibi_bias": (),
    "attention.scale": _GRANITE,
    "attention.sliding_window": ("gemma3", "gemma4", "gpt-oss", "lfm2", "phi3"),
    "attention.temperature_scale": ("mistral3",),
    "attn_logit_softcapping": (),
    "embedding_scale": _GRANITE,
    "expert_weights_scale": (),
    "final_logit_softcapping": ("gemma3", "gemma4"),
    "logit_scale": _GRANITE,
    "residual_scale": _GRANITE,
}
"""Keys that change the output, and those of the built-in engine's architectures for which llama.cpp reads them."""
_BROKEN = {
    "chameleon": "aborts in a pass without logits",
    "cogvlm": "returns the logits of the wrong tokens",
    "plm": "aborts with flash attention",
}
"""What the pinned llama.cpp does with these architectures."""
_WITHOUT_LOGITS = ("clef", "llama-embed")
"""These compute no logits, although neither the library nor their keys need say so."""


def refusal(metadata: Mapping[str, Any]) -> str:
    """Return why the current llama.cpp cannot serve the model with these keys and what to do, or "" if it can.

    Missing keys are not checked, so the architecture alone is enough for a preliminary result.
    """
    family = str(metadata.get("general.architecture", ""))
    if why := why_not_generative(metadata) or unsupported_key(metadata):
        return why
    try:
        library = load_library()
    except LibraryError as error:
        return str(error)
    keys: dict[str, str | list[str]] = {"general.architecture": family, "tokenizer.ggml.model": "no_vocab"}
    generates = _is_autoregressive(library, keys)
    if generates is None:
        return f"llama.cpp in {library_version()} does not know the architecture {family!r}. {NEWER_BUILD_ADVICE}"
    if family in _BROKEN and not os.environ.get(OWN_BUILD):
        return f"llama.cpp in {library_version()} {_BROKEN[family]} for {family!r}. {NEWER_BUILD_ADVICE}"
    if not generates or family in _WITHOUT_LOGITS:
        return f"the architecture {family!r} does not generate text token by token. {MODEL_HINT}"
    if "tokenizer.ggml.model" not in metadata:
        return ""
    if why := tokenizer_refusal(metadata):
        return why
    if metadata["tokenizer.ggml.model"] == "gpt2":
        name = pre_tokenizer_of(metadata)
        tokens = [*string.ascii_letters, "ab"]  # the library assumes that id 11 exists
        tokenizer: dict[str, str | list[str]] = {"model": "gpt2", "pre": name, "tokens": tokens, "merges": ["a b"]}
        if (
            _is_autoregressive(library, keys | {f"tokenizer.ggml.{key}": value for key, value in tokenizer.items()})
            is None
        ):
            return f"llama.cpp in {library_version()} does not know the pre-tokenizer {name!r}. {NEWER_BUILD_ADVICE}"
    return ""


def exports_blocks(metadata: Mapping[str, Any]) -> bool:
    """Return whether a part of a sequence can be copied. With a sparse-attention indexer, llama.cpp would abort."""
    return not any(".indexer." in key for key in metadata)


def unknown_keys(keys: Sequence[str]) -> list[str]:
    """Return those keys, given without the architecture's prefix, that this build would ignore. Raises LibraryError.

    The library has no function for this, but it has each key that it can read as a format string.
    """
    path = Path(load_library()._name)
    if not path.is_file():  # The system's loader found it by name.
        return []
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        known = [key for key in ("block_count", *keys) if data.find(f"%s.{key}\0".encode()) >= 0]
    return [key for key in keys if key not in known] if known else []  # Without any, the table is in another file.


def is_ignored(key: str, metadata: Mapping[str, Any]) -> bool:
    """Return whether a key has an effect, but the pinned llama.cpp reads it only for other architectures."""
    architecture = metadata["general.architecture"]
    if key not in ARCHITECTURE_KEYS or architecture in ARCHITECTURE_KEYS[key] or os.environ.get(OWN_BUILD):
        return False
    value = metadata.get(f"{architecture}.{key}")
    context = metadata.get(f"{architecture}.context_length")
    if key == "attention.sliding_window" and isinstance(value, int) and isinstance(context, int):
        return value < context
    return not (key in ("embedding_scale", "expert_weights_scale", "residual_scale") and value == 1)


def _is_autoregressive(library: ctypes.CDLL, keys: Mapping[str, str | list[str]]) -> bool | None:
    """Return whether the library treats a file with these keys as autoregressive, or None if it cannot load the file.

    `keys` must be synthetic, never the user's: the library aborts the process on unexpected values.
    """
    params = library.llama_model_default_params()
    none = (ctypes.c_void_p * 1)(None)
    params.vocab_only, params.devices = True, ctypes.cast(none, ctypes.c_void_p)
    with scratch_file(_header(keys)) as path:
        handle = library.llama_model_load_from_file(bytes(path), params)
    # Discard the errors that the library logged, so that a later exception does not report them.
    pop_errors()
    if not handle:
        return None
    other = library.llama_model_has_encoder(handle) or library.llama_model_is_diffusion(handle)
    library.llama_model_free(handle)
    return not other


def _header(keys: Mapping[str, str | list[str]]) -> bytes:
    """Return the bytes of a GGUF file with these keys and no tensors."""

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
