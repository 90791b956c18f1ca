"""Run the built-in engine and llama.cpp on the same GGUF file, for `dsdp bench engines`.

The sequence only grows, so llama.cpp never has to roll back recurrent state. It therefore runs without state
snapshots, and with repacked weights. The built-in engine is configured as it is in a verifier.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from dsdplab.bench._engine_adapters import BUILTIN_4BIT, CACHE_TOKENS, LLAMACPP_4BIT
from dsdpmodels.base import TreeRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.loading import load_target


@dataclass(frozen=True, slots=True)
class AppendOnlyEngine:
    """An engine with an append-only token sequence."""

    name: str
    forward: Callable[[Sequence[int]], None]
    """Append these ids, and compute the logits of each."""
    prefill: Callable[[Sequence[int]], None]
    """Discard the sequence and prefill a new prompt."""


def builtin_engine(files: ModelFiles, threads: int) -> AppendOnlyEngine:
    """Load the model with the built-in engine. Raises UnsupportedModel, ModelError."""
    target, sequence = (
        load_target(files, CACHE_TOKENS, CACHE_TOKENS, compute=Compute("own", "cpu", threads)),
        list[int](),
    )

    def forward(ids: Sequence[int]) -> None:
        (rows,) = target.score([TreeRequest("bench", [*sequence, ids[0]], ids[1:], range(len(ids) - 1))])
        sequence.extend(ids)
        for node in range(len(ids)):
            rows.row(node)

    def prefill(ids: Sequence[int]) -> None:
        target.release("bench")
        sequence[:] = ids
        target.prefill("bench", ids, len(ids))

    return AppendOnlyEngine(BUILTIN_4BIT, forward, prefill)


def llama_cpp(files: ModelFiles, threads: int) -> AppendOnlyEngine:
    """Load the model with llama.cpp. Raises BackendError."""
    from dsdpmodels.llamacpp.devices import PROCESSOR
    from dsdpmodels.llamacpp.library import load_library
    from dsdpmodels.llamacpp.model import Model, Row

    assert files.gguf is not None
    context = Model(load_library(), files.gguf, PROCESSOR, fast=True).open(
        CACHE_TOKENS, threads, 32, CACHE_TOKENS // 2, 0
    )
    sequence: list[int] = []

    def append(ids: Sequence[int], with_logits: bool = True) -> None:
        context.decode([Row(token, at, (0,), with_logits) for at, token in enumerate(ids, len(sequence))])
        sequence.extend(ids)

    def prefill(ids: Sequence[int]) -> None:
        context.clear()
        sequence.clear()
        append(ids, with_logits=False)

    return AppendOnlyEngine(LLAMACPP_4BIT, append, prefill)
