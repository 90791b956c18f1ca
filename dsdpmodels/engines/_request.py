"""What an engine is asked to load."""

from __future__ import annotations

from dataclasses import dataclass

from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.files.scratch import Say, silent


@dataclass(frozen=True, slots=True)
class LoadRequest:
    """What an engine is to load. Later versions may add fields."""

    files: ModelFiles
    compute: Compute
    """the user's wishes, such as device and threads"""
    cache_tokens: int | None
    """positions of the KV cache, of all sessions together; None: the engine decides, by the memory that is free"""
    max_context: int
    """positions of the longest path; the engine takes the model's own limit where that is less"""
    say: Say = silent
    """takes a line about what takes long"""
    target: ModelFiles | None = None
    """of a drafter: the model that it drafts for"""
    layers_times: int = 1
    """only the own engine is asked for another number, by benchmarks"""
