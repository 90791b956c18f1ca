"""Score a fixed draft tree with a tiny model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from dsdpmodels.base import ExpandRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from tests.models.popular_folders import KINDS, write
from tests.models.random_folders import write_random_model

ONE_THREAD = Compute(threads=1)
TEXT = np.random.default_rng(1).integers(20, 200, 300).tolist()
TREE = range(30, 37), [0, 0, 0, 0, 1, 2, 5], range(8)
"""The tokens, parents and nodes of a tree with four leaves."""


def files_of(name: str, folder: Path) -> ModelFiles:
    return ModelFiles("hf", name, write(name, folder / name) if name in KINDS else write_random_model(name, folder))


def tree_logits(draft: Any, length: int) -> np.ndarray:
    """Return the logits of two batched sessions for two passes. The second continues a branch other than the first."""
    texts = {"a": TEXT[:length], "b": TEXT[5:25]}
    calls = [[ExpandRequest(key, text + more, *TREE) for key, text in texts.items()] for more in ([], [31])]
    return np.array([row.logits for call in calls for rows in draft.expand(call) for row in rows])
