"""A GGUF file in llama.cpp: its weights, shared, and the contexts in which it computes."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from dsdpmodels.base import BackendError, UnsupportedModel

from .devices import Device
from .library import complaint
from .structs import FLASH_ATTENTION_ON, INT, SPLIT_NONE, Batch

MAX_SEQUENCES = 34
"""Of a context. The library allows 256, but keeps room for the logits of as many rows."""


class Row(NamedTuple):
    """A token to compute."""

    token: int
    position: int
    sequences: Sequence[int]
    """those that see it; at least one"""
    wanted: bool
    """whether its logits are"""


class Model:
    """The weights of one file. Closed when nothing refers to it any more, contexts included."""

    def __init__(self, library: ctypes.CDLL, path: Path, device: Device, fast: bool = False) -> None:
        """`fast` rearranges weights on the processor; what a row gives then depends on how many are computed with it.

        Raises UnsupportedModel for what llama.cpp can't load, or what can't go back by a position.
        """
        self.library, self.device, self._handle = library, device, None
        params = library.llama_model_default_params()
        chosen = (ctypes.c_void_p * 2)(device.handle, None)  # ends with a null; nothing before it: the processor alone
        params.devices = ctypes.cast(chosen, ctypes.c_void_p)
        params.n_gpu_layers = 0 if device.handle is None else -1
        params.split_mode = SPLIT_NONE if device.handle is not None else params.split_mode
        params.use_extra_bufts = fast
        complaint()
        self._handle = library.llama_model_load_from_file(str(path).encode(), params)
        if not self._handle:
            raise UnsupportedModel(f"{path}: llama.cpp can't load it: {complaint() or 'it does not say why'}")
        text = ctypes.create_string_buffer(256)
        library.llama_model_desc(self._handle, text, len(text))
        self.description = text.value.decode("utf-8", "replace")
        """architecture, size and kind of weights, in the library's words"""
        self._refuse(path)
        self.vocab_size: int = library.llama_vocab_n_tokens(library.llama_model_get_vocab(self._handle))
        self.trained_context: int = library.llama_model_n_ctx_train(self._handle)
        self.size: int = library.llama_model_size(self._handle)
        """bytes of the weights"""

    @property
    def position_bytes(self) -> int:
        """Of the cache for one position: keys and values of two bytes each, about."""
        library, handle = self.library, self._handle
        usual = library.llama_model_n_embd(handle) // max(1, library.llama_model_n_head(handle))
        family = self._said("general.architecture")
        widths = [int(self._said(f"{family}.attention.{name}_length") or usual) for name in ("key", "value")]
        return max(1, 2 * library.llama_model_n_layer(handle) * library.llama_model_n_head_kv(handle) * sum(widths))

    def _said(self, key: str) -> str:
        """A key of the file as text; empty where it has none."""
        text = ctypes.create_string_buffer(64)
        found = self.library.llama_model_meta_val_str(self._handle, key.encode(), text, len(text))
        return text.value.decode("utf-8", "replace") if found > 0 else ""

    def _refuse(self, path: Path) -> None:
        library = self.library
        if library.llama_model_is_recurrent(self._handle) or library.llama_model_is_hybrid(self._handle):
            raise UnsupportedModel(
                f"{path}: {self.description} is recurrent, wholly or in part: its state can't go back by a position, "
                "which refused drafts need"
            )
        if library.llama_model_is_diffusion(self._handle) or library.llama_model_has_encoder(self._handle):
            raise UnsupportedModel(f"{path}: {self.description} does not write one token after another")

    def __del__(self) -> None:
        if self._handle:
            self.library.llama_model_free(self._handle)
            self._handle = None

    def open(self, positions: int, threads: int, rows: int, bulk: int = 0) -> Context:
        """A context with an empty cache; its arguments are those of `Context`."""
        return Context(self, self._handle, positions, threads, rows, bulk)


class Context:
    """A key/value cache of a model, and the buffers of a forward. Closed when nothing refers to it any more."""

    def __init__(self, model: Model, handle: int | None, positions: int, threads: int, rows: int, bulk: int) -> None:
        """`positions`: cells of the cache, a multiple of 256; `rows`: the most of one forward; `bulk`: the most of one
        that gives no logits, if more.

        Raises BackendError where memory does not suffice.
        """
        self.model, self.positions, self._handle = model, positions, None
        library = self._library = model.library
        params = library.llama_context_default_params()
        params.n_ctx, params.n_seq_max, params.kv_unified = positions, MAX_SEQUENCES, True
        params.n_batch = params.n_ubatch = max(rows, bulk)
        params.n_outputs_max_per_seq = rows
        params.n_outputs_max = max(rows, MAX_SEQUENCES)
        params.n_threads = params.n_threads_batch = threads
        params.flash_attn_type = FLASH_ATTENTION_ON  # "auto" may switch it off; without it one row has other bits
        params.swa_full = True  # else going back on a model with a sliding window succeeds, and gives nonsense after
        params.offload_kqv = params.op_offload = model.device.handle is not None
        complaint()
        self._handle = library.llama_init_from_model(handle, params)
        if not self._handle:
            raise BackendError(
                f"llama.cpp can't make a cache of {positions} positions: {complaint() or 'it does not say why'}"
            )
        if hasattr(library, "llama_get_causal_attn") and not library.llama_get_causal_attn(self._handle):
            raise UnsupportedModel(f"{model.description} does not write one token after another")
        self._memory = library.llama_get_memory(self._handle)

    def __del__(self) -> None:
        if self._handle:
            self._library.llama_free(self._handle)
            self._handle = None

    def decode(self, rows: Sequence[Row]) -> None:
        """Compute rows. Raises BackendError; the cache is then in no known state."""
        count = len(rows)
        sequences = [(INT * len(row.sequences))(*row.sequences) for row in rows]
        batch = Batch(
            n_tokens=count,
            token=(INT * count)(*(row.token for row in rows)),
            pos=(INT * count)(*(row.position for row in rows)),
            n_seq_id=(INT * count)(*map(len, sequences)),
            seq_id=(ctypes.POINTER(INT) * count)(*(ctypes.cast(ids, ctypes.POINTER(INT)) for ids in sequences)),
            logits=(ctypes.c_int8 * count)(*(row.wanted for row in rows)),
        )
        complaint()
        code = self._library.llama_decode(self._handle, batch)
        if code:
            raise BackendError(f"llama.cpp failed to compute {count} rows (code {code}): {complaint()}")

    def logits(self, row: int) -> np.ndarray:
        """Of a wanted row of the last forward, by its number there: float32 [model.vocab_size], read-only."""
        pointer = self._library.llama_get_logits_ith(self._handle, row)
        logits = np.ctypeslib.as_array(pointer, (self.model.vocab_size,)).copy()  # overwritten by the next forward
        logits.flags.writeable = False
        return logits

    def cut(self, sequence: int, start: int = 0) -> None:
        """Forget the positions of a sequence from `start` on."""
        if not self._library.llama_memory_seq_rm(self._memory, sequence, start, -1):
            raise BackendError(f"{self.model.description}: its cache can't go back to position {start}")

    def share(self, source: int, target: int, end: int) -> None:
        """Let the sequence `target` see the positions 0..end - 1 of `source` too; no data moves."""
        self._library.llama_memory_seq_cp(self._memory, source, target, 0, end)

    def clear(self) -> None:
        """Empty the cache."""
        self._library.llama_memory_clear(self._memory, False)

    def copy_from(self, other: Context, sequence: int) -> None:
        """Put the cells of a sequence of `other` here, where nothing is, in their order."""
        size = self._library.llama_state_seq_get_size(other._handle, sequence)
        data = ctypes.create_string_buffer(size)
        written = self._library.llama_state_seq_get_data(other._handle, data, size, sequence)
        if written != size or not self._library.llama_state_seq_set_data(self._handle, data, size, sequence):
            raise BackendError(f"llama.cpp can't copy a cache: {complaint()}")

    def set_threads(self, threads: int) -> None:
        """How many compute from now on."""
        self._library.llama_set_n_threads(self._handle, threads, threads)
