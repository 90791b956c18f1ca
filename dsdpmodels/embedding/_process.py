"""Run an embedding model in its own process.

There, importing PyTorch does not hold the node's GIL, a crash in llama.cpp ends no chat, a load can be cancelled, and
unloading frees all memory.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from dsdpmodels.base import BackendError
from dsdpmodels.compute import Compute
from dsdpsystem._processes import NEW_PROCESS_GROUP

from ._base import Embeddings
from ._models import EmbeddingModel


class EncoderProcess:
    """A worker process for one model. Its methods block, and may be called from any thread."""

    def __init__(self, model: EmbeddingModel, compute: Compute) -> None:
        """Start the process. Raises OSError."""
        self.model = model
        self._compute = compute
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", f"{__package__}._worker"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},  # for a clone that is not installed
            **NEW_PROCESS_GROUP,
        )

    def is_alive(self) -> bool:
        return self._process.poll() is None

    def load(self) -> None:
        """Load the model. Raises UnsupportedModel and BackendError."""
        self._call(self.model.path, self._compute)

    def encode(self, texts: Sequence[str], truncate: bool) -> Embeddings:
        """Embed at least one text with the loaded model. Raises InputError and BackendError."""
        with self._lock:
            result = self._call(texts, truncate)
        if not self.model.is_current():  # The weights are memory-mapped.
            raise BackendError("its files changed during the request; try again")
        return result

    def _call(self, *arguments: object) -> Any:
        assert self._process.stdin and self._process.stdout
        try:
            pickle.dump(arguments, self._process.stdin)
            self._process.stdin.flush()
            reply = pickle.load(self._process.stdout)
        except (OSError, ValueError, EOFError, pickle.UnpicklingError) as error:
            self._process.kill()
            raise BackendError(f"its worker process exited with code {self._process.wait()}") from error
        if isinstance(reply, Exception):
            raise reply
        return reply

    def close(self) -> None:
        """Kill the process, and wait until it has exited."""
        with suppress(OSError), self._process:
            self._process.kill()
        self._process.wait()
