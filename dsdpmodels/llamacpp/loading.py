"""Load a .gguf file as a target or draft backend, and determine its batch sizes and numeric profile.

A target should be batch-invariant: a row's logits must not depend on the rest of the batch. A startup probe finds the
smallest batch size from which that holds, and smaller batches are padded to it. The *numeric profile*
identifies everything that the exact logits depend on, so that nodes can tell whether they compute the same results.
"""

from __future__ import annotations

import struct
from pathlib import Path

from dsdpmodels import memory
from dsdpmodels._invariance_probe import Probed
from dsdpmodels.base import BackendError, Counters, DraftBackend, NumericProfile, TargetBackend, UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.cores import usable_processors, usual_threads
from dsdpmodels.files._generation_config import digest_with_suppressed, suppressed_tokens
from dsdpmodels.files._gguf.conversion_cache import header_of, read_metadata, sha256_of
from dsdpmodels.files._gguf.reader import parts_of
from dsdpmodels.files._gguf.weight_types import FLOATS
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.files.scratch import Say, silent
from dsdpmodels.files.tokens import vocabulary

from ._chains import ChainEngine
from ._draft_head import has_heads, use_head
from ._footprint import CELLS_PER_POSITION, plan
from ._invariance_cost import cost_note
from ._longrope import choose_longrope
from ._offload import layers_fitting
from ._probe import ProbeResult, is_large, probe, probe_rollback
from ._reference_kernels import has_reference_kernels
from .devices import PROCESSOR, choose_device, free_bytes_of
from .draft import LlamaCppDraft
from .engine import Engine, Forward
from .exported import gguf_of
from .library import TILED, library_version, load_library, processor_features, select_tiled_matmul
from .model import Context, Model
from .sessions import Sessions
from .target import ChainTarget, LlamaCppTarget

TARGET_ROWS = 32
"""Maximum batch size of a target. On a CPU it must be below 64, where flash attention changes its summation order."""
DRAFT_ROWS = 64
"""Maximum batch size without batch invariance. A verifier's prefill chunks are no larger."""
TILE_ROWS = 16
"""A multiple of the rows that the fastest CPU kernels compute together. A leftover row takes over twice as long."""
BULK = 512
"""Prefill batch size on a GPU, which smaller batches leave idle. Used only without batch invariance."""
MIN_ROWS = 2
"""Minimum batch size on a CPU, even if the probe finds that a single row is bit-identical: see `SINGLE_ROW_LIMIT`."""
SINGLE_ROW_LIMIT = 256
"""Position up to which a single row stays bit-identical. Beyond it, several threads share that row's attention,
unless it uses the reference kernels."""
MAX_PADDING = 4
"""Largest batch size worth padding to for batch invariance. A CPU takes about as long for four rows as for two."""
DEVICE_SHARE = 2
"""Multiplier for a target's share of free memory on a GPU, where only a drafter needs the rest."""


def load_target(
    files: ModelFiles, compute: Compute, cache_tokens: int | None, max_context: int, say: Say = silent
) -> TargetBackend:
    """Load a target from a .gguf file, or from a Llama-family directory, which is exported to GGUF first.

    Raises LibraryError, UnsupportedModel, BackendError.
    """
    gguf = gguf_of(files, say)
    sha256 = read_metadata(files.directory if gguf == files.gguf else gguf.parent).get("gguf_sha256")  # hashed earlier
    size = _vocab_size(files)
    suppressed = suppressed_tokens(files.directory)
    return open_target(gguf, files.name, compute, cache_tokens, max_context, size, sha256, say, suppressed)


def load_draft(
    files: ModelFiles, compute: Compute, cache_tokens: int | None, max_context: int, say: Say = silent
) -> DraftBackend:
    """Load a draft model from the same kinds of files as :func:`load_target`."""
    return open_draft(gguf_of(files, say), files.name, compute, cache_tokens, max_context, _vocab_size(files))


def _vocab_size(files: ModelFiles) -> int:
    assert files.path is not None
    return vocabulary(files.path)[0]


def open_target(
    gguf: Path,
    name: str,
    compute: Compute,
    cache_tokens: int | None,
    max_context: int,
    vocab_size: int | None = None,
    sha256: str | None = None,
    say: Say = silent,
    suppressed: tuple[int, ...] = (),
) -> LlamaCppTarget:
    """Open the file `gguf` as a target.

    `vocab_size`: the tokenizer's size, if the file's vocabulary is padded. `sha256`: the file's hex digest, if known.
    `say`: receives the probe's progress and the cost of batch invariance. `suppressed`: ids never to generate.

    Raises LibraryError, UnsupportedModel, BackendError.
    """
    draft_head = _has_head(gguf) and has_heads(load_library())
    longrope = choose_longrope(gguf, max_context)
    model = _model(gguf, compute, fast=not compute.batch_invariant, head=draft_head, overrides=longrope.overrides)
    threads = thread_count(compute)
    draft_head = draft_head and use_head(model, name)  # before the probe, so that it tests the final configuration
    on_cpu = model.offloaded < model.layers  # at least one layer runs on the CPU
    weights = sha256 or sha256_of(gguf)
    hardware = processor_features(model.library) if on_cpu else model.device.name
    if on_cpu and model.offloaded:
        hardware = f"{model.offloaded} of {model.layers} layers on {model.device.name}; {hardware}"
    library = f"llama.cpp in {library_version()}; {hardware}"
    if longrope.factors:
        library += f"; LongRoPE {longrope.factors}"
    if compute.batch_invariant:
        forward, probed = _invariant_forward(model, gguf, threads, max_context, f"{weights} {library}", say)
        attention = "flash attention" if model.batch_invariant else "flash attention not forced"
        settings = (
            f"{attention}, not repacked, {TILED}=0, {forward.least} to {forward.most} rows; answers {probed.answers}"
        )
    else:
        forward = _fast_forward(model)
        probed = probe_rollback(model, threads)
        settings = "fastest settings"
    engine = _engine(model, threads, forward, cache_tokens, max_context, vocab_size, probed)
    model.suppressed = [token for token in suppressed if token < model.vocab_size]  # The probe needs finite logits.
    weights = digest_with_suppressed(weights, suppressed)
    profile = NumericProfile(
        weights, f"{model.description}, F16 cache", f"{library}; {settings}", identical=model.batch_invariant
    )
    kind = ChainTarget if isinstance(engine, ChainEngine) else LlamaCppTarget
    return kind(name, engine, engine.vocab_size, engine.max_context, forward.most, profile, draft_head)


def _invariant_forward(
    model: Model, gguf: Path, threads: int, max_context: int, key: str, say: Say
) -> tuple[Forward, ProbeResult]:
    """Probe the model, configure it according to the result, and return its batch sizes. `key`: the cache key."""
    on_cpu = model.offloaded < model.layers
    single_rows = not model.offloaded and not _has_float_matrices(gguf)
    model.reference_kernels = single_rows and has_reference_kernels(model.library)
    max_rows, probed = _probe_max_rows(model, threads, f"{key} {model.reference_kernels}", say)
    floor, single_row_limit = probed.floor, 0
    if floor is not None and on_cpu:
        if floor == 1 and single_rows:
            single_row_limit = max_context if model.reference_kernels or threads == 1 else SINGLE_ROW_LIMIT
        floor = max(floor, MIN_ROWS)
    if floor is not None and floor > MAX_PADDING and (on_cpu or model.recurrent):
        floor = None  # a recurrent state would have to roll back over the padding in every round
    model.batch_invariant = floor is not None
    model.reference_kernels &= model.batch_invariant
    min_rows = floor or (1 if model.offloaded else MIN_ROWS)
    forward = Forward(min_rows, max_rows, single_row_limit, BULK if model.offloaded and not floor else 0)
    if not model.offloaded and is_large(model):
        say(cost_note(model, gguf, threads, 1 if single_row_limit else forward.least, key))
    return forward, probed


def _fast_forward(model: Model) -> Forward:
    """Return the batch sizes of a model that need not be batch-invariant."""
    return Forward(1, DRAFT_ROWS, bulk=BULK) if model.offloaded else Forward(1, DRAFT_ROWS, multiple=TILE_ROWS)


def _has_head(gguf: Path) -> bool:
    """Return whether the file has draft head tensors. Some files keep the head's layer count key but omit them."""
    try:
        tensors = [name for part in parts_of(gguf) for name in header_of(part)[1]]
    except (OSError, ValueError, struct.error):
        return False  # llama.cpp reports the error when it loads the file.
    return any(".nextn.eh_proj." in name for name in tensors)


def _has_float_matrices(gguf: Path) -> bool:
    """Return whether the file has unquantized matrices, for which a single row uses a different kernel.

    If there are few, such as the routers of a quantized MoE model, activation rounding hides the difference in nearly
    every row, so the probe cannot be trusted to find it.
    """
    tensors = [tensor for part in parts_of(gguf) for tensor in header_of(part)[1].items()]
    kinds = {name: kind for name, (kind, shape) in tensors if len(shape) > 1 and name.endswith(".weight")}
    # Convolution and group norm weights also have two axes, but are not used in matrix multiplications.
    return any(kind in FLOATS and "conv" not in name and "norm" not in name for name, kind in kinds.items())


def _probe_max_rows(model: Model, threads: int, name: str, say: Say) -> tuple[int, ProbeResult]:
    """Return the maximum batch size and the probe's result for it."""
    probed = probe(model, threads, TARGET_ROWS, name, say)
    # From 32 rows on, matmuls of CPU layers go to BLAS or the GPU, if the build has either.
    if probed.floor == TARGET_ROWS and model.offloaded < model.layers:
        return TARGET_ROWS - 1, probe(model, threads, TARGET_ROWS - 1, name, say)
    return TARGET_ROWS, probed


def open_draft(
    gguf: Path, name: str, compute: Compute, cache_tokens: int | None, max_context: int, vocab_size: int | None = None
) -> LlamaCppDraft:
    """Open the file `gguf` as a draft model. Drafters need no batch invariance, so this uses the fastest kernels."""
    model = _model(gguf, compute, fast=True, overrides=choose_longrope(gguf, max_context).overrides)
    forward = Forward(1, DRAFT_ROWS, bulk=0 if model.device.handle is None else BULK)
    engine = _engine(model, thread_count(compute), forward, cache_tokens, max_context, vocab_size)
    return LlamaCppDraft(name, engine, engine.vocab_size, engine.max_context)


def thread_count(compute: Compute) -> int:
    """Return the thread count, limited to the usable CPUs because llama.cpp's threads busy-wait for each other."""
    return min(compute.threads or usual_threads(), len(usable_processors()))


def _model(gguf: Path, compute: Compute, fast: bool = False, head: bool = False, overrides: bytes = b"") -> Model:
    library = load_library()
    if select_tiled_matmul(not compute.batch_invariant) and not fast:
        raise BackendError(
            "llama.cpp already runs without batch invariance in this process, and cannot switch back; "
            "load this model in another process"
        )
    device, layers = choose_device(library, compute.device), None
    if device.handle is not None:
        layers = layers_fitting(gguf, free_bytes_of(library, device), compute)
        if layers == 0:  # try an explicitly requested device anyway, so that it works or reports an error
            device, layers = (PROCESSOR, None) if compute.device == "auto" else (device, 1)
    return Model(library, gguf, device, fast, layers, head, overrides)


def _free_bytes(model: Model, gpu_factor: int) -> int:
    """Return the bytes free for KV caches, which are split across devices like the layers. GPU bytes are scaled."""
    gpu_share, limits = model.offloaded / model.layers, []
    if gpu_share < 1:  # the OS counts the mapped file as free, although every forward pass reads all of it
        limits.append(max(0, memory.free_bytes() - (1 - gpu_share) * model.size) / (1 - gpu_share))
    if gpu_share > 0:
        limits.append(gpu_factor * free_bytes_of(model.library, model.device) / gpu_share)
    return int(min(limits))


def _engine(
    model: Model,
    threads: int,
    forward: Forward,
    cache_tokens: int | None,
    max_context: int,
    vocab_size: int | None,
    probed: ProbeResult | None = None,
) -> Engine:
    """Create the engine. `probed` is a target's probe result; None for a drafter, whose steps snapshots cannot undo."""
    size = model.vocab_size if vocab_size is None else vocab_size
    if size > model.vocab_size:
        raise UnsupportedModel(
            f"{model.description}: the tokenizer has {size} entries but the model only {model.vocab_size}; "
            "they don't belong together"
        )
    free = _free_bytes(model, 1 if probed is None else DEVICE_SHARE)
    context, counters = min(max_context, model.trained_context), Counters()
    budget = plan(model.footprint(threads), context, cache_tokens, free, probed is not None and probed.snapshots)

    def open_context(positions: int) -> Context:
        return model.open(positions, threads, forward.most, forward.bulk, budget.snapshots if budget.marks else None)

    max_contexts = budget.sessions or (8 if model.offloaded else None)  # Each has its own compute buffers.
    sessions = Sessions(open_context, budget.cells, counters, max_contexts, budget.context + memory.DRAFT_POSITIONS)
    shared = (sessions, forward, size, budget.context, counters, budget.cells // CELLS_PER_POSITION)
    # With checkpoints (marks), trees run one branch at a time. A target computes only those that it `walks` into.
    return ChainEngine(*shared, marks=budget.marks, walks=probed is not None) if budget.marks else Engine(*shared)


def find_floor(model: Model, threads: int) -> Probed:
    """Return the smallest batch size whose logits match those of larger batches, with one thread and with `threads`."""
    probed = probe(model, threads, TARGET_ROWS)
    return Probed(probed.floor, probed.answers)
