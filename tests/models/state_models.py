"""A tiny model of every family in the built-in engine, for tests of exported state."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest

from dsdpmodels import memory
from dsdpmodels.base import TreeRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_target
from tests.models import block_families, stacks

NAMES = [*block_families.CASES, *stacks.FAMILIES, "gemma-3:q4", f"{stacks.DENSE}:q4"]


@pytest.fixture(scope="module", name="files_of")
def model_files(tmp_path_factory):
    @cache
    def files_of(name):
        if name.endswith(":q4"):
            return locate(f"{files_of(name.removesuffix(':q4')).path}:q4")
        root = tmp_path_factory.mktemp(name)
        return (stacks.Tiny(name, root, {}) if name in stacks.FAMILIES else block_families.Tiny(name, root)).folder

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DSDP_HOME", str(tmp_path_factory.mktemp("home")))
        yield files_of


def small_target(files, sessions=1):
    """Load a target with so little memory for windows and recurrent states that it must evict them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(memory, "cache_and_sessions", lambda *_: (4096, sessions))
        return load_target(files, compute=Compute("own", "cpu", 1, cache_tokens=4096, max_context=1200))


def random_tokens(count, seed=0):
    return np.random.default_rng(seed).integers(0, 500, count).tolist()


def tree_logits(target, key, prefix):
    (rows,) = target.score([TreeRequest(key, prefix, [5, 6, 7], [0, 0, 2])])
    return b"".join(rows.row(node).tobytes() for node in range(4))


def exported(target, key, prefix, start=0):
    """Return the blocks of a prefix from ``start`` on, and its checkpoint."""
    return [target.export(key, prefix, at) for at in range(start, len(prefix), 64)], target.export_checkpoint(
        key, prefix
    )


def head_logits(target, key, prefix):
    """Return the draft head's logits for two drafts."""
    rows = []
    target.guess(key, [*prefix, 9], 2, lambda row, _: rows.append(row.copy()) or 3)
    return np.stack(rows)
