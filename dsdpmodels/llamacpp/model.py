"""Wrappers for a llama.cpp model (the shared weights) and its contexts (KV cache and compute buffers)."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from dsdpmodels.base import BackendError, UnsupportedModel
from dsdpmodels.files._gguf.config import why_not_generative

from ._footprint import WINDOW_SLACK_CELLS, Footprint
from ._reference_kernels import reference_switch
from .devices import Device
from .library import pop_errors
from .structs import FLASH_ATTENTION_AUTO, FLASH_ATTENTION_OFF, FLASH_ATTENTION_ON, INT, SPLIT_NONE, Batch

MAX_SEQUENCES = 34
"""Maximum sequences per context. The library allows 256, but reserves a row of logits for each."""
_PARTIAL = 1  # LLAMA_STATE_SEQ_FLAGS_PARTIAL_ONLY: recurrent state and sliding windows
_ALL_SEQUENCES = -1  # the sequence id that selects all sequences
_ALL_LAYERS = 1 << 16  # n_gpu_layers for all layers; older builds do not accept -1


class Row(NamedTuple):
    """A token to compute."""

    token: int
    position: int
    sequences: Sequence[int]
    """Ids of the sequences that the token belongs to; at least one."""
    wanted: bool
    """Whether to compute the token's logits."""


class Model:
    """The weights of one GGUF file. Freed when the last reference, including those from contexts, is gone."""

    def __init__(
        self,
        library: ctypes.CDLL,
        path: Path,
        device: Device,
        fast: bool = False,
        layers: int | None = None,
        head: bool = False,
        overrides: bytes = b"",
    ) -> None:
        """`fast`: repack weights on the CPU, which makes a row's logits depend on the batch size. `layers`: how many
        to offload to the GPU, counting the output head as one (None: all). `head`: also load the file's draft head.
        `overrides`: an array of llama_model_kv_override.

        Raises UnsupportedModel if llama.cpp cannot load the file, or if it is not a text generation model.
        """
        self.library, self.device, self._handle = library, device, None
        params = library.llama_model_default_params()
        chosen = (ctypes.c_void_p * 2)(device.handle, None)  # null-terminated; an empty list means CPU only
        params.devices = ctypes.cast(chosen, ctypes.c_void_p)
        params.n_gpu_layers = 0 if device.handle is None else _ALL_LAYERS if layers is None else layers
        params.split_mode = SPLIT_NONE if device.handle is not None else params.split_mode
        params.use_extra_bufts, params.load_mtp = fast, head
        self._overrides = ctypes.create_string_buffer(overrides)
        params.kv_overrides = ctypes.addressof(self._overrides) if overrides else None
        self.suppressed: list[int] = []
        """Token ids whose logits are minus infinity."""
        self.contexts: type[Context] = Context
        """The class that `open` instantiates."""
        self.batch_invariant = not fast
        """Whether new contexts must give a row bit-identical logits in every batch."""
        self.reference_kernels = False
        """Whether new contexts compute a single row with ggml's reference kernels."""
        pop_errors()
        self._handle = library.llama_model_load_from_file(str(path).encode(), params)
        if not self._handle:
            raise UnsupportedModel(f"{path}: llama.cpp can't load it: {pop_errors() or 'no reason given'}")
        text = ctypes.create_string_buffer(256)
        library.llama_model_desc(self._handle, text, len(text))
        self.description = text.value.decode("utf-8", "replace")
        """llama.cpp's description of the architecture, size and quantization."""
        self._check_generative(path)
        self.layers: int = library.llama_model_n_layer(self._handle) + 1
        self.offloaded: int = min(params.n_gpu_layers, self.layers)
        """How many of the `layers` are on a GPU."""
        self.vocab_size: int = library.llama_vocab_n_tokens(library.llama_model_get_vocab(self._handle))
        self.trained_context: int = library.llama_model_n_ctx_train(self._handle)
        self.size: int = library.llama_model_size(self._handle)
        """Size of the weights in bytes."""
        self.recurrent: bool = library.llama_model_is_recurrent(self._handle) or library.llama_model_is_hybrid(
            self._handle
        )
        """Whether any layer is recurrent."""
        self.window: int = library.llama_model_n_swa(self._handle)
        """Sliding window size in positions, or 0 if there is none."""

    @property
    def flash_attention(self) -> int:
        """The `llama_flash_attn_type` of new contexts."""
        if self.batch_invariant:
            return FLASH_ATTENTION_ON  # Without it, a single row's logits differ from those in a batch.
        # "auto" enables it on a CPU too, where it is several times slower for a few rows.
        return FLASH_ATTENTION_AUTO if self.offloaded else FLASH_ATTENTION_OFF

    @property
    def position_bytes(self) -> int:
        """Cache bytes per position, assuming that sliding-window layers also keep every position."""
        footprint = self.footprint()
        return max(1, footprint.whole + footprint.sliding)

    def footprint(self, threads: int = 1) -> Footprint:
        """Measure the footprint with two small forward passes, because only the library knows what each layer keeps."""
        context, sizes = self.open(256, threads, 2, snapshots=0), []
        for start in (0, 2):
            context.decode([Row(0, position, (0,), False) for position in (start, start + 1)])
            sizes.append(np.array(context.state_sizes()))
        each, partial = ((sizes[1] - sizes[0]) // 2).tolist()
        sliding = partial if self.window and partial < each else 0
        state = int(sizes[0][1]) - 2 * partial if self.recurrent else 0
        return Footprint(each - sliding, sliding, self.window if sliding else 0, state)

    def _metadata(self, key: str) -> str:
        """Return a metadata value as a string, or "" if the key is missing."""
        text = ctypes.create_string_buffer(64)
        found = self.library.llama_model_meta_val_str(self._handle, key.encode(), text, len(text))
        return text.value.decode("utf-8", "replace") if found > 0 else ""

    def _check_generative(self, path: Path) -> None:
        library = self.library
        family = self._metadata("general.architecture")
        pools = int(self._metadata(f"{family}.pooling_type") or 0)
        causal = self._metadata(f"{family}.attention.causal") != "false"
        keys = {"general.architecture": family, f"{family}.pooling_type": pools, f"{family}.attention.causal": causal}
        if why := why_not_generative(keys):
            raise UnsupportedModel(f"{path}: {why}")
        if library.llama_model_is_diffusion(self._handle) or library.llama_model_has_encoder(self._handle):
            raise UnsupportedModel(f"{path}: {self.description} does not generate text token by token")

    def __del__(self) -> None:
        if self._handle:
            self.library.llama_model_free(self._handle)
            self._handle = None

    def open(self, positions: int, threads: int, rows: int, bulk: int = 0, snapshots: int | None = None) -> Context:
        """Return a context with an empty cache. See `Context` for the arguments."""
        return self.contexts(self, self._handle, positions, threads, rows, bulk, snapshots)


class Context:
    """A llama.cpp context: a KV cache and compute buffers. Freed when the last reference is gone."""

    of_head = False
    """Whether this context runs the model's draft head instead of its layers."""

    def __init__(
        self,
        model: Model,
        handle: int | None,
        positions: int,
        threads: int,
        rows: int,
        bulk: int,
        snapshots: int | None = None,
    ) -> None:
        """`positions`: cache size in cells, a multiple of 256. `rows`: maximum batch size. `bulk`: maximum size of a
        batch without logits, if larger. `snapshots`: the number of recurrent state snapshots. With a number, the
        context has one sequence and keeps little more than the sliding window. With None it supports trees, unless the
        model is recurrent.

        Raises BackendError if there is not enough memory.
        """
        self.model, self.positions, self.threads, self._handle = model, positions, threads, None
        library = self._library = model.library
        params = library.llama_context_default_params()
        trees = self._trees = snapshots is None and not model.recurrent  # each sequence would need a full state
        params.n_ctx, params.n_seq_max, params.kv_unified = positions, MAX_SEQUENCES if trees else 1, True
        params.ctx_type = int(self.of_head)
        params.n_rs_seq = (snapshots or 0) if model.recurrent else 0
        params.n_batch = params.n_ubatch = max(rows, bulk, 0 if trees or not model.window else WINDOW_SLACK_CELLS)
        self.window_cells = model.window + params.n_ubatch
        """Minimum cells in a sliding window's cache, unless the context has fewer."""
        params.n_outputs_max_per_seq = rows
        params.n_outputs_max = max(rows, MAX_SEQUENCES)
        params.n_threads = params.n_threads_batch = threads
        params.flash_attn_type = model.flash_attention
        params.swa_full = trees  # otherwise rolling back past the window's cells succeeds, then computes garbage
        params.offload_kqv = params.op_offload = model.device.handle is not None
        pop_errors()
        self._handle = library.llama_init_from_model(handle, params)
        if not self._handle:
            raise BackendError(
                f"llama.cpp can't allocate a cache of {positions} positions: {pop_errors() or 'no reason given'}"
            )
        if hasattr(library, "llama_get_causal_attn") and not library.llama_get_causal_attn(self._handle):
            raise UnsupportedModel(f"{model.description} does not generate text token by token")
        self._memory = library.llama_get_memory(self._handle)
        self._use_reference = reference_switch(library, self._handle) if model.reference_kernels else None
        self.snapshots: int = library.llama_n_rs_seq(self._handle) if hasattr(library, "llama_n_rs_seq") else 0
        """Snapshots available: 0 if the architecture or build has none, regardless of the request."""
        self._opened(handle)

    def _opened(self, handle: int | None) -> None:
        """Hook for subclasses, called once the context is open. `handle` is the model's handle."""

    def __del__(self) -> None:
        if self._handle:
            self._library.llama_free(self._handle)
            self._handle = None

    def decode(self, rows: Sequence[Row], hidden: np.ndarray | None = None) -> None:
        """Run a forward pass over `rows`. A draft head also needs `hidden`, float32 [rows, width].

        Raises BackendError, after which the state of the cache is unknown.
        """
        count = len(rows)
        sequences = [(INT * len(row.sequences))(*row.sequences) for row in rows]
        batch = Batch(
            n_tokens=count,
            token=(INT * count)(*(row.token for row in rows)),
            embd=None if hidden is None else hidden.ctypes.data,
            pos=(INT * count)(*(row.position for row in rows)),
            n_seq_id=(INT * count)(*map(len, sequences)),
            seq_id=(ctypes.POINTER(INT) * count)(*(ctypes.cast(ids, ctypes.POINTER(INT)) for ids in sequences)),
            logits=(ctypes.c_int8 * count)(*(row.wanted for row in rows)),
        )
        if self._use_reference is not None:
            self._use_reference(count == 1)
        pop_errors()
        code = self._library.llama_decode(self._handle, batch)
        if code:
            raise BackendError(f"llama.cpp failed to compute {count} rows (code {code}): {pop_errors()}")

    def logits(self, row: int) -> np.ndarray:
        """Return the logits of a wanted row of the last batch, by index: float32 [model.vocab_size], read-only."""
        pointer = self._library.llama_get_logits_ith(self._handle, row)
        logits = np.ctypeslib.as_array(pointer, (self.model.vocab_size,)).copy()  # overwritten by the next forward
        if self.model.suppressed:
            logits[self.model.suppressed] = -np.inf
        logits.flags.writeable = False
        return logits

    def cut(self, sequence: int, start: int = 0) -> None:
        """Remove a sequence's positions from `start` on."""
        if not self._library.llama_memory_seq_rm(self._memory, sequence, start, -1):
            raise BackendError(f"{self.model.description}: its cache can't roll back to position {start}")

    def share(self, source: int, target: int, end: int) -> None:
        """Add the positions 0..end - 1 of sequence `source` to sequence `target`, without copying data."""
        self._library.llama_memory_seq_cp(self._memory, source, target, 0, end)

    def clear(self) -> None:
        """Empty the cache."""
        self._library.llama_memory_clear(self._memory, False)

    def copy_from(self, other: Context, sequence: int) -> None:
        """Copy `sequence`, which must be the only one in `other`, into this empty context, preserving cell order.

        A single-sequence context receives no snapshots, and only the current window of sliding-window layers.
        """
        if not (self._trees and self.model.window):
            self._put(other._state(sequence, 0), sequence, 0)
            return
        # Rollback also needs the cells before the window, which only a copy of all sequences includes. The library
        # would then reuse those cells first. Decoding a row in a sequence that holds them moves its cursor to the end.
        self._put(other._state(_ALL_SEQUENCES, 0), _ALL_SEQUENCES, 0)
        end, spare = self._library.llama_memory_seq_pos_max(self._memory, sequence) + 1, MAX_SEQUENCES - 1
        self.share(sequence, spare, end)
        self.decode([Row(0, end, (spare,), False)])
        self.cut(spare)

    def mark(self) -> np.ndarray:
        """Return a checkpoint: a uint8 copy of the recurrent state and sliding window of sequence 0."""
        return self._state(0, _PARTIAL)

    def restore(self, mark: np.ndarray) -> None:
        """Restore a checkpoint, with the window at the front of its cache. Other keys and values are unchanged."""
        self._put(mark, 0, _PARTIAL)

    def state_sizes(self) -> tuple[int, int]:
        """Return the size in bytes of sequence 0's full state, and of a checkpoint."""
        size = self._library.llama_state_seq_get_size_ext
        return size(self._handle, 0, 0), size(self._handle, 0, _PARTIAL)

    def _state(self, sequence: int, flags: int) -> np.ndarray:
        library = self._library
        data = np.empty(library.llama_state_seq_get_size_ext(self._handle, sequence, flags), np.uint8)
        written = library.llama_state_seq_get_data_ext(self._handle, data.ctypes.data, len(data), sequence, flags)
        if written != len(data):
            raise BackendError(f"llama.cpp can't copy a cache: {pop_errors()}")
        return data

    def _put(self, data: np.ndarray, sequence: int, flags: int) -> None:
        if not self._library.llama_state_seq_set_data_ext(self._handle, data.ctypes.data, len(data), sequence, flags):
            raise BackendError(f"llama.cpp can't restore a copy of a cache: {pop_errors()}")

    def set_threads(self, threads: int) -> None:
        """Set the number of threads for later forward passes."""
        self._library.llama_set_n_threads(self._handle, threads, threads)
