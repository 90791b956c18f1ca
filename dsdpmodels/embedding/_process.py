"""Run an embedding model in its own process."""

from __future__ import annotations

import threading
from collections.abc import Sequence

from dsdpmodels import memory
from dsdpmodels._worker_process import WorkerProcess
from dsdpmodels.base import BackendError
from dsdpmodels.compute import Compute

from ._base import Embeddings
from ._models import EmbeddingModel


class EncoderProcess(WorkerProcess):
    """A worker process for one model. Its methods block, and may be called from any thread."""

    def __init__(self, model: EmbeddingModel, compute: Compute) -> None:
        """Start the process. Raises OSError."""
        self.model = model
        self._compute = compute
        self._lock = threading.Lock()
        super().__init__(f"{__package__}._worker")
        memory.count_as_model(self, self._process.pid)

    def load(self) -> None:
        """Load the model. Raises UnsupportedModel and BackendError."""
        self.call(self.model.path, self._compute)

    def encode(self, texts: Sequence[str], truncate: bool) -> Embeddings:
        """Embed at least one text with the loaded model. Raises InputError and BackendError."""
        with self._lock:
            result = self.call(texts, truncate)
        if not self.model.is_current():  # The weights are memory-mapped.
            raise BackendError("its files changed during the request; try again")
        return result
