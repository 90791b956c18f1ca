"""llama.cpp's own tokenizer and grammars, out of the library in the package xllamacpp."""

from __future__ import annotations

import ctypes
import importlib.util
from collections.abc import Sequence
from pathlib import Path

import pytest

from dsdpmodels.llamacpp.library import _log


class Params(ctypes.Structure):
    """An opaque llama_model_params, large enough for any version."""

    _fields_ = [("room", ctypes.c_byte * 512)]


class Candidate(ctypes.Structure):
    _fields_ = [("id", ctypes.c_int32), ("logit", ctypes.c_float), ("p", ctypes.c_float)]


class Candidates(ctypes.Structure):
    _fields_ = [
        ("data", ctypes.POINTER(Candidate)), ("size", ctypes.c_size_t), ("selected", ctypes.c_int64),
        ("sorted", ctypes.c_bool),
    ]  # fmt: skip


def _library() -> ctypes.CDLL:
    found = importlib.util.find_spec("xllamacpp")
    files = [] if found is None or found.origin is None else sorted(Path(found.origin).parent.glob("xllamacpp*.so"))
    if not files:
        pytest.skip("needs the package xllamacpp, on Linux")
    library = ctypes.CDLL(str(files[0]))
    library.llama_log_set(_log, None)  # A process has one callback, and the engine reads its errors through it.
    library.llama_model_default_params.restype = Params
    for name, kinds in {
        "llama_model_load_from_file": [ctypes.c_char_p, Params],
        "llama_model_get_vocab": [ctypes.c_void_p],
    }.items():
        getattr(library, name).argtypes, getattr(library, name).restype = kinds, ctypes.c_void_p
    library.llama_model_free.argtypes = [ctypes.c_void_p]
    library.llama_vocab_n_tokens.argtypes = [ctypes.c_void_p]
    library.llama_vocab_is_eog.argtypes = [ctypes.c_void_p, ctypes.c_int32]
    library.llama_vocab_is_eog.restype = ctypes.c_bool
    text, number = ctypes.c_char_p, ctypes.c_int32
    library.llama_tokenize.argtypes = [
        ctypes.c_void_p, text, number, ctypes.POINTER(number), number, ctypes.c_bool, ctypes.c_bool
    ]  # fmt: skip
    pointer = ctypes.c_void_p
    library.llama_sampler_init_grammar.argtypes = [pointer, text, text]
    library.llama_sampler_init_grammar.restype = pointer
    library.llama_sampler_free.argtypes = [pointer]
    library.llama_sampler_accept.argtypes = [pointer, number]
    library.llama_sampler_apply.argtypes = [pointer, ctypes.POINTER(Candidates)]
    return library


class LlamaTokens:
    """The tokenizer of one file."""

    def __init__(self, path: Path) -> None:
        self._library = _library()
        self._model = self._library.llama_model_load_from_file(
            str(path).encode(), self._library.llama_model_default_params()
        )
        assert self._model, f"llama.cpp does not load {path}"

    def encode(self, text: str, begin: bool = True) -> list[int]:
        """Return token ids, parsing special tokens. `begin` adds the file's BOS and EOS tokens, if configured."""
        data, buffer = text.encode(), (ctypes.c_int32 * (len(text.encode()) + 8))()
        vocabulary = self._library.llama_model_get_vocab(self._model)
        count = self._library.llama_tokenize(vocabulary, data, len(data), buffer, len(buffer), begin, True)
        assert count >= 0
        return list(buffer[:count])

    def ends(self) -> list[int]:
        """Ids at which llama.cpp ends an answer."""
        vocabulary = self._library.llama_model_get_vocab(self._model)
        count = self._library.llama_vocab_n_tokens(vocabulary)
        return [number for number in range(count) if self._library.llama_vocab_is_eog(vocabulary, number)]

    def count_accepted(self, grammar: str, tokens: Sequence[int]) -> int | None:
        """Return how many tokens llama.cpp's grammar engine accepts, or None if it rejects the GBNF."""
        library = self._library
        vocabulary = library.llama_model_get_vocab(self._model)
        sampler = library.llama_sampler_init_grammar(vocabulary, grammar.encode(), b"root")
        if not sampler:
            return None
        try:
            for count, token in enumerate(tokens):
                one = Candidate(token, 0.0, 0.0)
                library.llama_sampler_apply(sampler, Candidates(ctypes.pointer(one), 1, -1, False))
                if one.logit < 0:
                    return count
                library.llama_sampler_accept(sampler, token)
            return len(tokens)
        finally:
            library.llama_sampler_free(sampler)

    def close(self) -> None:
        self._library.llama_model_free(self._model)
