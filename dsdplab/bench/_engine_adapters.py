"""The engines that `dsdp bench engines` compares, behind one interface: compute new rows for a single session."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from dsdpmodels.base import BackendError, DraftBackend, ExpandRequest, TargetBackend, TreeRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files._gguf.export import write_gguf
from dsdpmodels.files.hf_files import read_config, read_weights
from dsdpmodels.files.models_store import ModelError, ModelFiles
from dsdpmodels.loading import load_target

BUILTIN_4BIT, LLAMACPP_4BIT = "own, 4 bits", "llama.cpp, 4 bits"
BUILTIN_16BIT, LLAMACPP_16BIT, TORCH = "own, 16 bits", "llama.cpp, 16 bits", "torch"
ENGINES_4BIT, ENGINES_16BIT = (BUILTIN_4BIT, LLAMACPP_4BIT), (BUILTIN_16BIT, LLAMACPP_16BIT, TORCH)
"""Groups of engines whose measurements are interleaved, so they are in memory together."""
FASTEST_KIND = "Q4_0"
"""The type that llama.cpp decodes fastest on a CPU, since it repacks these weights for its widest instructions."""
CACHE_TOKENS = 1024
LARGE_WEIGHTS_BYTES = 1 << 30
"""Weight size in bytes from which PyTorch is measured separately. On most CPUs it holds weights in float32, which
together with the other engines would take more than 6 GB."""


@dataclass(frozen=True, slots=True)
class EngineAdapter:
    """One engine with one weight format."""

    name: str
    forward: Callable[[Sequence[int]], None]
    """Compute the logits of each of these ids, as a chain after the prefix."""


def split_by_memory(groups: Sequence[Sequence[str]], weights: int) -> Iterator[Sequence[str]]:
    """Split the groups so that each fits in memory, given `weights` bytes of weights."""
    for names in groups:
        if weights >= LARGE_WEIGHTS_BYTES and TORCH in names:
            names = [name for name in names if name != TORCH]
            yield [TORCH]
        if names:
            yield names


@contextmanager
def open_engines(
    names: Sequence[str], files: ModelFiles, ggufs: Path, prefix: Sequence[int], threads: int, left_out: dict[str, str]
) -> Iterator[list[EngineAdapter]]:
    """Yield the engines that work here, with `prefix` prefilled. Add the others to `left_out`, with the reason."""
    found: list[EngineAdapter] = []
    for name in names:
        try:
            found.append(EngineAdapter(name, _open(name, files, ggufs, list(prefix), threads)))
        except (BackendError, ModelError, ImportError) as error:
            left_out[name] = str(error)
    yield found
    found.clear()


def _open(
    name: str, files: ModelFiles, ggufs: Path, prefix: list[int], threads: int
) -> Callable[[Sequence[int]], None]:
    if name in (LLAMACPP_4BIT, LLAMACPP_16BIT):
        from dsdpmodels.llamacpp import open_draft

        gguf = ensure_gguf(files, ggufs, FASTEST_KIND if name == LLAMACPP_4BIT else "BF16")
        return _drafting(
            open_draft(gguf, name, Compute("llama.cpp", "cpu", threads), CACHE_TOKENS, CACHE_TOKENS), prefix
        )
    engine = "torch" if name == TORCH else "own"
    chosen = ModelFiles("llama", files.name, files.path, "q4" if name == BUILTIN_4BIT else "")
    return _target_forward(
        load_target(chosen, CACHE_TOKENS, CACHE_TOKENS, compute=Compute(engine, "cpu", threads)), prefix
    )


def ensure_gguf(files: ModelFiles, folder: Path, kind: str) -> Path:
    """Return the path of a GGUF copy of the weights, writing it if needed."""
    path = folder / f"{kind}.gguf"
    if not path.exists():
        assert files.path is not None
        write_gguf(path, read_config(files.path), read_weights(files.path), None, kind)
    return path


def _target_forward(target: TargetBackend, prefix: list[int]) -> Callable[[Sequence[int]], None]:
    target.prefill("bench", prefix, len(prefix))

    def forward(ids: Sequence[int]) -> None:
        (rows,) = target.score([TreeRequest("bench", [*prefix, ids[0]], ids[1:], range(len(ids) - 1))])
        for node in range(len(ids)):
            rows.row(node)

    return forward


def _drafting(draft: DraftBackend, prefix: list[int]) -> Callable[[Sequence[int]], None]:
    """Return a forward function that uses the engine's fastest kernels, which only drafters may use."""
    draft.expand([ExpandRequest("bench", prefix)])

    def forward(ids: Sequence[int]) -> None:
        nodes = range(len(ids))
        draft.expand([ExpandRequest("bench", [*prefix, ids[0]], ids[1:], range(len(ids) - 1), nodes)])

    return forward


def random_ids(vocabulary: int, count: int, seed: int) -> list[int]:
    """Return random ids. The first differs for each seed, so that an engine cannot reuse a cached prefix."""
    rest = np.random.default_rng(seed).integers(0, vocabulary, count - 1)
    return [seed % vocabulary, *map(int, rest)]
