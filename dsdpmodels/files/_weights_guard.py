"""Detect weight files that are overwritten while a model is loaded.

Engines read some weights from memory-mapped files. Writing to such a file mixes new weights with old ones, and
truncating it kills the process at the next read. Replacing or deleting it is harmless: the mapping keeps the old file.
"""

from __future__ import annotations

import os
from contextlib import suppress

from dsdpmodels.base import ModelError

from ._gguf.conversion_cache import read_metadata
from ._store import weights_in
from .models_store import ModelFiles


class WeightsChanged(ModelError):
    """A loaded model's weight file was overwritten."""


class WeightsGuard:
    """A context manager for computations with a model. Raises WeightsChanged on entry and on exit.

    Create it before loading the model.
    """

    def __init__(self, files: ModelFiles) -> None:
        self._name = files.name
        self._stats: dict[str, os.stat_result] = {}
        self._changed = False
        # dsdp itself adds layers to a partial download, and never rewrites those that are there.
        if files.path and "part_of" not in read_metadata(files.path):
            with suppress(OSError):  # Loading explains which file is missing.
                paths = [str(file.path.resolve()) for file in weights_in(files.gguf or files.path)]
                self._stats = {path: os.stat(path) for path in paths}

    def changed(self) -> bool:
        """Return whether a file has been overwritten, judging by its size and modification time."""
        for path, before in self._stats.items():
            try:
                now = os.stat(path)
            except OSError:
                continue
            if os.path.samestat(now, before) and (now.st_size, now.st_mtime_ns) != (before.st_size, before.st_mtime_ns):
                self._changed = True
        return self._changed

    def check(self) -> None:
        """Raise WeightsChanged if a file has been overwritten."""
        if self.changed():
            raise WeightsChanged(f"the weights of {self._name} changed on disk; restart the node to load them")

    def __enter__(self) -> None:
        self.check()

    def __exit__(self, *exception: object) -> None:
        self.check()
