"""Load a .gguf file as a target or draft backend, and determine its batch sizes and numeric profile.

On a CPU, a target should be batch-invariant: a row's logits must not depend on its batch. A startup probe finds the
smallest batch size from which that holds, and smaller batches are padded to it. The *numeric profile*
identifies everything that the exact logits depend on, so that nodes can tell whether they compute the same results.
All other targets, and drafters, claim no profile and run all sessions in one context.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from dsdpmodels import memory
from dsdpmodels.base import Counters, DraftBackend, NumericProfile, TargetBackend, UnsupportedModel
from dsdpmodels.compute import NO_KV_CACHE_TYPE, Compute
from dsdpmodels.cores import usable_processors, usual_threads
from dsdpmodels.files._generation_config import digest_with_suppressed, suppressed_tokens
from dsdpmodels.files._gguf.conversion_cache import header_of, read_metadata, sha256_of
from dsdpmodels.files._gguf.reader import parts_of
from dsdpmodels.files._gguf.weight_types import FLOATS
from dsdpmodels.files._heads import HeadFile, embeds_head
from dsdpmodels.files.hf_files import read_config
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.files.scratch import Say, silent, size_text
from dsdpmodels.files.tokens import vocabulary

from ._chains import ChainEngine
from ._footprint import CELLS_PER_POSITION, plan
from ._heads import has_heads, use_head
from ._images import usable_image_mode
from ._invariance_cost import cost_note
from ._longrope import choose_longrope
from ._memory_plan import Demand, GpuPlan, free_system_bytes, open_context, plan_gpus, plan_swap
from ._probe import ProbeResult, is_large, probe, probe_rollback
from ._reference_kernels import has_reference_kernels
from ._shape import BATCH_ROWS, OUTPUT_ROWS
from ._shared import SharedSessions, SwapSpace
from ._state_blocks import state_blocks
from ._support import exports_blocks
from .devices import PROCESSOR, choose_gpus, free_bytes_of
from .draft import LlamaCppDraft
from .engine import Engine, Forward
from .exported import gguf_of
from .library import TILED, library_version, load_library, processor_features, select_tiled_matmul
from .model import Context, Model
from .sessions import Sessions
from .target import ChainTarget, LlamaCppTarget

TARGET_ROWS = 32
"""Maximum batch size of a target. On a CPU it must be below 64, where flash attention changes its summation order."""
TILE_ROWS = 16
"""A multiple of the rows that the fastest CPU kernels compute together. A leftover row takes over twice as long."""
MIN_ROWS = 2
"""Minimum batch size on a CPU, even if the probe finds that a single row is bit-identical: see `SINGLE_ROW_LIMIT`."""
SINGLE_ROW_LIMIT = 256
"""Position up to which a single row stays bit-identical. Beyond it, several threads share that row's attention,
unless it uses the reference kernels."""
MAX_PADDING = 4
"""Largest batch size worth padding to for batch invariance. A CPU takes about as long for four rows as for two."""
MAX_HEAD_SHARE = 0.25
"""The most of a GPU's free memory that a separate draft head may take from the model."""
INVARIANCE_UNAVAILABLE = (
    "note: llama.cpp has run without batch invariance in this process and cannot switch back, so this model claims no "
    "numeric profile; a restart restores it"
)
MARGIN_SCALES = (1, 3)
"""The margins on GPUs in each attempt to load a model. A driver may report more free memory than it grants."""
log = logging.getLogger("dsdp.models")


def load_target(
    files: ModelFiles,
    compute: Compute,
    cache_tokens: int | None,
    max_context: int,
    say: Say = silent,
    encoder_bytes: int = 0,
    head: HeadFile | None = None,
) -> TargetBackend:
    """Load a target from a .gguf file, or from a Llama-family directory, which is exported to GGUF first.

    See :func:`open_target` for the arguments. Raises LibraryError, UnsupportedModel, BackendError.
    """
    gguf = gguf_of(files, say)
    sha256 = read_metadata(files.directory if gguf == files.gguf else gguf.parent).get("gguf_sha256")  # hashed earlier
    size = _vocab_size(files)
    suppressed = suppressed_tokens(files.directory)
    images = files.gguf is not None or read_config(files.directory).reads_images
    return open_target(
        gguf, files.name, compute, cache_tokens, max_context, size, sha256, say, suppressed, images, encoder_bytes, head
    )


def load_draft(
    files: ModelFiles,
    compute: Compute,
    cache_tokens: int | None,
    max_context: int,
    say: Say = silent,
    encoder_bytes: int = 0,
) -> DraftBackend:
    """Load a draft model from the same kinds of files as :func:`load_target`."""
    gguf = gguf_of(files, say)
    return open_draft(gguf, files.name, compute, cache_tokens, max_context, _vocab_size(files), encoder_bytes)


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
    images: bool = True,
    encoder_bytes: int = 0,
    head: HeadFile | None = None,
) -> LlamaCppTarget:
    """Open the file `gguf` as a target.

    `vocab_size`: the tokenizer's size, if the file's vocabulary is padded. `sha256`: the file's hex digest, if known.
    `say`: receives the probe's progress and the cost of batch invariance. `suppressed`: ids never to generate.
    `images`: False if the model is known to read only text. `encoder_bytes`: GPU memory to leave for an image encoder.
    `head`: a separate draft head that was made for this model.

    Raises LibraryError, UnsupportedModel, BackendError.
    """
    demand = _with_head(Demand(compute, cache_tokens, max_context, True, encoder_bytes=encoder_bytes), gguf, head, say)
    longrope = choose_longrope(gguf, max_context)
    model, gpu_plan = _model(gguf, demand, longrope.overrides)
    size, threads = _checked_vocab_size(model, vocab_size), thread_count(compute)
    # Before the probe, so that it tests the final configuration.
    draft_head = bool(demand.head or demand.head_file) and use_head(model, demand.head_file, say)
    weights = sha256 or sha256_of(gguf)
    hardware = ", ".join(gpu.name for gpu in model.placement.devices) or processor_features(model.library)
    library = f"llama.cpp in {library_version()}; {hardware}"
    if longrope.factors:
        library += f"; LongRoPE {longrope.factors}"
    forward, blocks, placement, cache_type = None, None, "", "F16"
    if model.batch_invariant and select_tiled_matmul(False):  # As after a pool's layers, when a machine is lost.
        say(INVARIANCE_UNAVAILABLE)
        model.batch_invariant = False
    if model.batch_invariant:
        forward, probed = _invariant_forward(model, gguf, threads, max_context, f"{weights} {library}", say)
    else:
        probed = probe_rollback(model, threads)
    if forward is not None:
        if compute.kv_cache_type not in (None, "f16"):
            say(NO_KV_CACHE_TYPE)
        rows = f"{forward.least} to {forward.most} rows"
        settings = f"flash attention, not repacked, {TILED}=0, {rows}; answers {probed.answers}"
        engine = _invariant_engine(model, demand, forward, size, probed.snapshots)
    else:
        keys = header_of(gguf)[0]
        model.images = usable_image_mode(keys, model.needs_checkpoints) if images else None
        settings, cache_type = "fastest settings", (compute.kv_cache_type or "f16").upper()
        engine, sessions, cache_bytes = _shared_engine(model, demand, gpu_plan, size, probed.snapshots)
        blocks = state_blocks(sessions, name) if exports_blocks(keys) else None
        if gpu_plan is not None:
            placement = f"{gpu_plan.text}; {size_text(cache_bytes)} of KV cache for {engine.capacity:,} tokens"
    model.suppressed = [token for token in suppressed if token < model.vocab_size]  # The probe needs finite logits.
    weights = digest_with_suppressed(weights, suppressed)
    dtype = f"{model.description}, {cache_type} cache"
    profile = NumericProfile(weights, dtype, f"{library}; {settings}", identical=model.batch_invariant)
    kind = ChainTarget if isinstance(engine, ChainEngine) else LlamaCppTarget
    max_rows = OUTPUT_ROWS if forward is None else forward.most
    target = kind(name, engine, size, engine.max_context, max_rows, profile, draft_head, blocks, placement)
    target.is_on_gpus = gpu_plan is not None and not gpu_plan.cpu_bytes
    return target


def _expected_placement(gguf: Path, compute: Compute, encoder_bytes: int, head: HeadFile | None) -> str:
    """Return what would be where if a target were loaded now, or "" without a GPU. Raises as `open_target` does."""
    library = load_library()
    if not (gpus := choose_gpus(library, compute.device)):
        return ""
    demand = Demand.of_target(compute, encoder_bytes=encoder_bytes)
    gpu_plan = plan_gpus(library, gguf, gpus, _with_head(demand, gguf, head, silent))
    return f"{gpu_plan.text}; a context of {min(demand.max_context, gpu_plan.cells - memory.DRAFT_POSITIONS):,} tokens"


def _invariant_forward(
    model: Model, gguf: Path, threads: int, max_context: int, key: str, say: Say
) -> tuple[Forward | None, ProbeResult]:
    """Probe a model on the CPU, and return its batch sizes, or None if it is not invariant. `key`: the cache key."""
    single_rows = not _has_float_matrices(gguf)
    model.reference_kernels = single_rows and has_reference_kernels(model.library)
    max_rows, probed = _probe_max_rows(model, threads, f"{key} {model.reference_kernels}", say)
    if probed.floor is None or probed.floor > MAX_PADDING:
        model.batch_invariant = model.reference_kernels = False
        return None, probed
    single_row_limit = 0
    if probed.floor == 1 and single_rows:
        single_row_limit = max_context if model.reference_kernels or threads == 1 else SINGLE_ROW_LIMIT
    forward = Forward(max(probed.floor, MIN_ROWS), max_rows, single_row_limit)
    if is_large(model):
        say(cost_note(model, gguf, threads, 1 if single_row_limit else forward.least, key))
    return forward, probed


def _with_head(demand: Demand, gguf: Path, head: HeadFile | None, say: Say) -> Demand:
    """Add the separate head, or else the embedded one."""
    library, compute = load_library(), demand.compute
    gpus = choose_gpus(library, compute.device)
    if head and gpus and head.path.stat().st_size > MAX_HEAD_SHARE * free_bytes_of(library, gpus[-1]):
        say(f"note: not using the draft head in {head.path}: it would take too much of the GPU's memory")
        head = None
    embedded = compute.draft_head and head is None and embeds_head(gguf) and has_heads(library)
    return replace(demand, head=embedded, head_file=head)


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
    # From 32 rows on, matmuls go to BLAS, if the build has it.
    if probed.floor == TARGET_ROWS:
        return TARGET_ROWS - 1, probe(model, threads, TARGET_ROWS - 1, name, say)
    return TARGET_ROWS, probed


def open_draft(
    gguf: Path,
    name: str,
    compute: Compute,
    cache_tokens: int | None,
    max_context: int,
    vocab_size: int | None = None,
    encoder_bytes: int = 0,
) -> LlamaCppDraft:
    """Open the file `gguf` as a draft model. Drafters need no batch invariance, so this uses the fastest kernels."""
    demand = Demand(compute, cache_tokens, max_context, is_target=False, encoder_bytes=encoder_bytes)
    model, gpu_plan = _model(gguf, demand, choose_longrope(gguf, max_context).overrides)
    # Snapshots undo only the last pass, and a drafter takes one for each token.
    engine, _, _ = _shared_engine(model, demand, gpu_plan, _checked_vocab_size(model, vocab_size), snapshots=False)
    return LlamaCppDraft(name, engine, engine.vocab_size, engine.max_context)


def thread_count(compute: Compute) -> int:
    """Return the thread count, limited to the usable CPUs because llama.cpp's threads busy-wait for each other."""
    return min(compute.threads or usual_threads(), len(usable_processors()))


def _model(
    gguf: Path, demand: Demand, overrides: bytes, kind: Callable[..., Model] | None = None
) -> tuple[Model, GpuPlan | None]:
    """Load the weights, with `kind` in place of `Model`. The plan is None if all of them are on the CPU."""
    library, compute = load_library(), demand.compute
    load = kind or Model
    select_tiled_matmul(not compute.batch_invariant)
    gpus = choose_gpus(library, compute.device)
    for scale in MARGIN_SCALES if gpus else ():
        gpu_plan = plan_gpus(library, gguf, gpus, demand, scale)
        if not gpu_plan.placement.devices:
            break
        try:
            return load(library, gguf, PROCESSOR, True, None, demand.head, overrides, gpu_plan.placement), gpu_plan
        except UnsupportedModel as error:  # llama.cpp has no error code for a lack of memory.
            if scale == MARGIN_SCALES[-1]:
                raise
            log.info("%s; trying again with less on the GPU", error)
    invariant = demand.is_target and compute.batch_invariant
    return load(library, gguf, PROCESSOR, not invariant, None, demand.head, overrides), None


def _checked_vocab_size(model: Model, vocab_size: int | None) -> int:
    size = model.vocab_size if vocab_size is None else vocab_size
    if size > model.vocab_size:
        raise UnsupportedModel(
            f"{model.description}: the tokenizer has {size} entries but the model only {model.vocab_size}; "
            "they don't belong together"
        )
    return size


def _invariant_engine(model: Model, demand: Demand, forward: Forward, vocab_size: int, snapshots: bool) -> Engine:
    """Create a target's engine with one context for each session."""
    threads, counters = thread_count(demand.compute), Counters()
    context = min(demand.max_context, model.trained_context)
    budget = plan(model.footprint(threads), context, demand.cache_tokens, free_system_bytes(model), snapshots)

    def open_session(positions: int) -> Context:
        return model.open(positions, threads, forward.most, snapshots=budget.snapshots if budget.marks else None)

    sessions = Sessions(open_session, budget.cells, counters, budget.sessions, budget.context + memory.DRAFT_POSITIONS)
    common = (sessions, forward, vocab_size, budget.context, counters, budget.cells // CELLS_PER_POSITION)
    return ChainEngine(*common, marks=budget.marks, walks=True) if budget.marks else Engine(*common)


def _shared_engine(
    model: Model, demand: Demand, gpu_plan: GpuPlan | None, vocab_size: int, snapshots: bool
) -> tuple[Engine, SharedSessions, int]:
    """Create an engine with one context for all sessions. Also return those, and the bytes of their cache."""
    threads = thread_count(demand.compute)
    footprint = model.footprint(threads)
    context = open_context(model, footprint, demand, gpu_plan, snapshots, threads)
    shape = context.shared
    assert shape is not None
    swap, checkpoints = plan_swap(shape, footprint, demand, free_system_bytes(model, gpu_plan))
    return *_engine_for(context, demand, swap, checkpoints, vocab_size), shape.bytes(footprint)


def _engine_for(
    context: Context, demand: Demand, swap: SwapSpace, checkpoints: int, vocab_size: int, bulk: int = BATCH_ROWS
) -> tuple[Engine, SharedSessions]:
    """Create an engine for an empty shared context. Also return its sessions."""
    model, counters = context.model, Counters()
    sessions = SharedSessions(context, swap, counters)
    max_context = min(demand.max_context, model.trained_context)
    if demand.cache_tokens is None:
        max_context = min(max_context, context.positions - memory.DRAFT_POSITIONS)
    forward = Forward(1, OUTPUT_ROWS, bulk=bulk, multiple=1 if model.offloaded else TILE_ROWS)
    common = (sessions, forward, vocab_size, max_context, counters, context.positions)
    engine = ChainEngine(*common, checkpoints, demand.is_target) if model.chains_only else Engine(*common)
    return engine, sessions
