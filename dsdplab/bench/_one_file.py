"""The own engine and llama.cpp on one and the same GGUF file, for `dsdp bench engines`.

The text only grows, so that llama.cpp never has to take a recurrent state back. It keeps no snapshots for that either,
and has its weights rearranged. The own engine is as a verifier has it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from dsdplab.bench.contenders import LLAMA4, OWN4, SLOTS
from dsdpmodels.base import TreeRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.loading import load_target


@dataclass(frozen=True, slots=True)
class Growing:
    """One engine with a text."""

    name: str
    forward: Callable[[Sequence[int]], None]
    """Append these ids, and compute the logits of each."""
    read: Callable[[Sequence[int]], None]
    """Begin the text anew with a prompt."""


def own(files: ModelFiles, threads: int) -> Growing:
    """Raises UnsupportedModel, ModelError."""
    target, text = load_target(files, SLOTS, SLOTS, compute=Compute("own", "cpu", threads)), list[int]()

    def forward(ids: Sequence[int]) -> None:
        (rows,) = target.score([TreeRequest("bench", [*text, ids[0]], ids[1:], range(len(ids) - 1))])
        text.extend(ids)
        for node in range(len(ids)):
            rows.row(node)

    def read(ids: Sequence[int]) -> None:
        target.release("bench")
        text[:] = ids
        target.prefill("bench", ids, len(ids))

    return Growing(OWN4, forward, read)


def llama_cpp(files: ModelFiles, threads: int) -> Growing:
    """Raises BackendError."""
    from dsdpmodels.llamacpp.devices import PROCESSOR
    from dsdpmodels.llamacpp.library import load_library
    from dsdpmodels.llamacpp.model import Model, Row

    assert files.gguf is not None
    context = Model(load_library(), files.gguf, PROCESSOR, fast=True).open(SLOTS, threads, 32, SLOTS // 2, 0)
    text: list[int] = []

    def append(ids: Sequence[int], wanted: bool = True) -> None:
        context.decode([Row(token, at, (0,), wanted) for at, token in enumerate(ids, len(text))])
        text.extend(ids)

    def read(ids: Sequence[int]) -> None:
        context.clear()
        text.clear()
        append(ids, wanted=False)

    return Growing(LLAMA4, append, read)
