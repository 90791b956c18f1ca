"""From a .gguf file to a backend: weights, what the bits depend on, and how many rows a forward needs."""

from __future__ import annotations

import struct
from pathlib import Path

from dsdpmodels import memory
from dsdpmodels.base import Counters, DraftBackend, NumericProfile, TargetBackend, UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.cores import usable_processors, usual_threads
from dsdpmodels.files._weight_types import FLOATS
from dsdpmodels.files.converted import header_of, mark_of, sha256_of
from dsdpmodels.files.gguf_reader import parts_of
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.files.scratch import Say, silent
from dsdpmodels.files.tokens import vocabulary
from dsdpmodels.probe import Probed

from ._chains import ChainEngine
from ._draft_head import has_heads, use_head
from ._footprint import SPARE, plan
from ._offload import layers_fitting
from ._probe import Found, probe
from .devices import PROCESSOR, choose_device, free_bytes_of
from .draft import LlamaCppDraft
from .engine import Engine, Forward
from .exported import gguf_of
from .library import TILED, about, load_library, processor_features
from .model import Context, Model
from .sessions import Sessions
from .target import ChainTarget, LlamaCppTarget

TARGET_ROWS = 32
"""On a processor at most 63: from 64 on flash attention adds up in another order."""
DRAFT_ROWS = 64
BULK = 512
"""Rows of a prefill on an accelerator, which is idle with fewer; only where bits are not promised."""
LEAST_ROWS = 2
"""On a processor, even where the probe finds that a single row has the same bits: see `LONE`."""
LONE = 256
"""Positions up to which that holds: beyond them several threads share the attention of a single row."""
MOST_PADDING = 4
"""A processor takes about as long for four rows as for two; padding up to more would cost too much for a promise."""
DEVICE_SHARE = 2
"""Times the usual share of free memory that a target's cache takes on a GPU, where only a drafter needs the rest."""


def load_target(
    files: ModelFiles, compute: Compute, cache_tokens: int | None, max_context: int, say: Say = silent
) -> TargetBackend:
    """The target behind a .gguf file, or a Llama-type directory, of which it makes one.

    Raises LibraryError, UnsupportedModel, BackendError.
    """
    gguf = gguf_of(files, say)
    read = mark_of(files.directory if gguf == files.gguf else gguf.parent).get("gguf_sha256")  # when located or made
    return open_target(gguf, files.name, compute, cache_tokens, max_context, _entries(files), read)


def load_draft(
    files: ModelFiles, compute: Compute, cache_tokens: int | None, max_context: int, say: Say = silent
) -> DraftBackend:
    """The drafter behind such a model."""
    return open_draft(gguf_of(files, say), files.name, compute, cache_tokens, max_context, _entries(files))


def _entries(files: ModelFiles) -> int:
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
) -> LlamaCppTarget:
    """The model in the file `gguf` as a target; `vocab_size`: its real entries, where the file has more; `sha256`: of
    the file, hex, where it is known.

    Raises LibraryError, UnsupportedModel, BackendError.
    """
    head = _has_head(gguf) and has_heads(load_library())
    model, threads = _model(gguf, compute, head=head), thread_count(compute)
    head = head and use_head(model, name)  # before the probe, which is to see what the target will do
    on_processor = model.offloaded < model.layers  # some of them at least
    weights = sha256 or sha256_of(gguf)
    hardware = processor_features(model.library) if on_processor else model.device.name
    if on_processor and model.offloaded:
        hardware = f"{model.offloaded} of {model.layers} layers on {model.device.name}; {hardware}"
    library = f"llama.cpp in {about()}; {hardware}"
    most, found = _probed(model, threads, f"{weights} {library}")
    floor, lone = found.floor, 0
    if floor is not None and on_processor:
        if floor == 1 and not model.offloaded and not _has_float_matrices(gguf):
            lone = LONE if threads > 1 else max_context
        floor = max(floor, LEAST_ROWS)
    if floor is not None and floor > MOST_PADDING and (on_processor or model.recurrent):
        floor = None  # a recurrent state would have to go back over the padding, in each round
    model.batch_invariant = floor is not None
    forward = Forward(floor or LEAST_ROWS, most, lone, BULK if model.offloaded and not floor else 0)
    engine = _engine(model, threads, forward, cache_tokens, max_context, vocab_size, found)
    attention = "flash attention" if model.batch_invariant else "flash attention not forced"
    switches = f"{attention}, not repacked, {TILED}=0, {forward.least} to {forward.most} rows"
    profile = NumericProfile(
        weights,
        f"{model.description}, F16 cache",
        f"{library}; {switches}; answers {found.answers}",
        identical=floor is not None,
    )
    kind = ChainTarget if isinstance(engine, ChainEngine) else LlamaCppTarget
    return kind(name, engine, engine.vocab_size, engine.max_context, forward.most, profile, head)


def _has_head(gguf: Path) -> bool:
    """Whether the file has the tensors of one. Some keep the key that counts its layers, and leave these out."""
    try:
        tensors = [name for part in parts_of(gguf) for name in header_of(part)[1]]
    except (OSError, ValueError, struct.error):
        return False  # llama.cpp says what is wrong with it.
    return any(".nextn.eh_proj." in name for name in tensors)


def _has_float_matrices(gguf: Path) -> bool:
    """A single row meets another kernel in them. Where they are few, as the routers of a quantised mixture are, the
    rounding of activations hides that in nearly every row, so the probe cannot be trusted to find it.
    """
    tensors = [tensor for part in parts_of(gguf) for tensor in header_of(part)[1].items()]
    kinds = {name: kind for name, (kind, shape) in tensors if len(shape) > 1 and name.endswith(".weight")}
    # The weights of convolutions and of norms by group have two axes too, but are in no matrix product.
    return any(kind in FLOATS and "conv" not in name and "norm" not in name for name, kind in kinds.items())


def _probed(model: Model, threads: int, name: str) -> tuple[int, Found]:
    """The most rows of a forward, and what the probe shows for them."""
    found = probe(model, threads, TARGET_ROWS, name)
    # From 32 rows on, the products of the processor's layers go to BLAS or to the GPU, where a build has one.
    if found.floor == TARGET_ROWS and model.offloaded < model.layers:
        return TARGET_ROWS - 1, probe(model, threads, TARGET_ROWS - 1, name)
    return TARGET_ROWS, found


def open_draft(
    gguf: Path, name: str, compute: Compute, cache_tokens: int | None, max_context: int, vocab_size: int | None = None
) -> LlamaCppDraft:
    """The same as a drafter, which promises nothing: with llama.cpp's fastest kernels."""
    model = _model(gguf, compute, fast=True)
    forward = Forward(1, DRAFT_ROWS, bulk=0 if model.device.handle is None else BULK)
    engine = _engine(model, thread_count(compute), forward, cache_tokens, max_context, vocab_size)
    return LlamaCppDraft(name, engine, engine.vocab_size, engine.max_context)


def thread_count(compute: Compute) -> int:
    """Never more than there are processors: llama.cpp's threads wait for each other by running."""
    return min(compute.threads or usual_threads(), len(usable_processors()))


def _model(gguf: Path, compute: Compute, fast: bool = False, head: bool = False) -> Model:
    library = load_library()
    device, layers = choose_device(library, compute.device), None
    if device.handle is not None:
        layers = layers_fitting(gguf, free_bytes_of(library, device), compute)
        if layers == 0:  # a device that was asked for is used, or says why it cannot be
            device, layers = (PROCESSOR, None) if compute.device == "auto" else (device, 1)
    return Model(library, gguf, device, fast, layers, head)


def _free_bytes(model: Model, times: int) -> int:
    """For KV caches, whose layers lie where those of the model do. A GPU's count so many `times`."""
    there, limits = model.offloaded / model.layers, []
    if there < 1:  # the system counts the mapped file as free, though each forward reads all of it
        limits.append(max(0, memory.free_bytes() - (1 - there) * model.size) / (1 - there))
    if there > 0:
        limits.append(times * free_bytes_of(model.library, model.device) / there)
    return int(min(limits))


def _engine(
    model: Model,
    threads: int,
    forward: Forward,
    cache_tokens: int | None,
    max_context: int,
    vocab_size: int | None,
    found: Found | None = None,
) -> Engine:
    """`found`: by the probe of a target; None: for a drafter, whose single rows no snapshot takes back."""
    size = model.vocab_size if vocab_size is None else vocab_size
    if size > model.vocab_size:
        raise UnsupportedModel(
            f"{model.description}: the tokenizer has {size} entries but the model only {model.vocab_size}; "
            "they don't belong together"
        )
    free = _free_bytes(model, 1 if found is None else DEVICE_SHARE)
    context, counters = min(max_context, model.trained_context), Counters()
    room = plan(model.footprint(threads), context, cache_tokens, free, found is not None and found.snapshots)

    def opens(positions: int) -> Context:
        return model.open(positions, threads, forward.most, forward.bulk, room.snapshots if room.marks else None)

    sessions = Sessions(opens, room.cells, counters, room.sessions, room.context + memory.ROOM)
    shared = (sessions, forward, size, room.context, counters, room.cells // SPARE)
    return ChainEngine(*shared, marks=room.marks, walks=found is not None) if room.marks else Engine(*shared)


def find_floor(model: Model, threads: int) -> Probed:
    """The least rows whose bits agree with those of larger forwards, by one thread and by `threads`."""
    found = probe(model, threads, TARGET_ROWS)
    return Probed(found.floor, found.answers)
