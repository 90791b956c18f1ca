"""Load embedding models on demand, share each fairly between requests, and unload idle ones."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from math import inf

import numpy as np
import trio

from dsdpmodels import memory
from dsdpmodels.base import ModelError
from dsdpmodels.compute import Compute
from dsdpmodels.embedding import EmbeddingModel, Embeddings, EncoderProcess, InputError, find_model, stored_models
from dsdpmodels.files.scratch import size_text
from reference_nodes.network._keep_alive import IDLE_UNLOAD_S, KeepAliveRequests
from reference_nodes.network._peer_reports import PeerReports

MAX_LOADED = 2
WORKER_BYTES = 400 << 20
"""Estimated memory of a worker process without its weights."""
TURN_TEXTS = 64
TURN_CHARACTERS = 8192
"""Requests take turns of this size, so that a query does not wait for a whole batch of documents."""


@dataclass(eq=False)
class _Worker:
    process: EncoderProcess
    keep_alive_s: float = IDLE_UNLOAD_S
    num_requests: int = 0
    draining: bool = False
    expiry: trio.CancelScope = field(default_factory=trio.CancelScope)
    closed: trio.Event = field(default_factory=trio.Event)
    turn: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(1))

    def reset_expiry(self) -> None:
        if self.num_requests:
            self.expiry.deadline = inf
        elif self.process.loaded and self.keep_alive_s and not self.draining:
            self.expiry.deadline = trio.current_time() + self.keep_alive_s
        else:
            self.expiry.cancel()


class EmbeddingPool:
    """The embedding models that one node has loaded. Their processes end with `nursery`."""

    def __init__(self, nursery: trio.Nursery, compute: Compute) -> None:
        self._nursery = nursery
        self._compute = compute
        self._workers: dict[EmbeddingModel, _Worker] = {}
        self._admission = trio.StrictFIFOLock()

    def loaded(self) -> dict[EmbeddingModel, float]:
        """Return the loaded models, each with the seconds until it is unloaded."""
        return {
            model: min(worker.keep_alive_s, worker.expiry.deadline - trio.current_time())
            for model, worker in self._workers.items()
            if worker.process.loaded and not worker.expiry.cancel_called
        }

    async def find(self, name: str) -> EmbeddingModel | None:
        """Return the stored embedding model of this name, or None."""
        loaded = find_model(name, self._workers)
        return await trio.to_thread.run_sync(
            lambda: loaded if loaded and loaded.is_current() else find_model(name, stored_models())
        )

    def keep_alive(self, name: str, seconds: float) -> None:
        """Unload a model after `seconds` without a request. Does nothing if it is not loaded."""
        for model, worker in self._workers.items():
            if model.name == name:
                worker.keep_alive_s = seconds
                worker.reset_expiry()

    async def follow_keep_alive(self, reports: PeerReports) -> None:
        """Apply the keep-alive requests of peers, such as ``dsdp stop MODEL``, until cancelled."""
        requests = KeepAliveRequests()
        while True:
            await reports.wait_for_report()
            for request in requests.take_new(reports.peers()):
                self.keep_alive(request.name, request.seconds)

    async def embed(self, model: EmbeddingModel, texts: Sequence[str], truncate: bool) -> Embeddings:
        """Embed at least one text. Raises InputError, ModelError, BackendError and OSError."""
        # Longest first: similar lengths need less padding, and an overlong text fails early.
        order = sorted(range(len(texts)), key=lambda index: -len(texts[index]))
        parts = []
        async with self._use(model) as worker:
            for turn in _turns(order, texts):
                batch = [texts[index] for index in turn]
                try:
                    part = await trio.to_thread.run_sync(
                        worker.process.encode, batch, truncate, limiter=worker.turn, abandon_on_cancel=True
                    )
                except InputError as error:
                    raise InputError(turn[error.index], error.num_tokens, error.max_tokens) from None
                parts.append(part)
        vectors = np.concatenate([part.vectors for part in parts])[np.argsort(order)]
        return Embeddings(vectors, sum(part.num_tokens for part in parts), parts[0].normalize)

    @asynccontextmanager
    async def _use(self, model: EmbeddingModel) -> AsyncIterator[_Worker]:
        # While one request waits for an eviction, later ones queue here, so the victim drains.
        async with self._admission:
            worker = self._workers.get(model)
            if worker is None or worker.expiry.cancel_called or not worker.process.is_alive():
                model.check_engine()
                await self._free_capacity(model)
                worker = self._workers[model] = _Worker(EncoderProcess(model, self._compute))
                self._nursery.start_soon(self._close_at_expiry, worker)
        worker.num_requests += 1
        worker.reset_expiry()
        try:
            yield worker
        finally:
            worker.num_requests -= 1
            worker.reset_expiry()

    async def _free_capacity(self, model: EmbeddingModel) -> None:
        for outdated in [worker for other, worker in self._workers.items() if other.name == model.name]:
            await self._evict(outdated)
        needed = WORKER_BYTES + model.size * (2 if model.path.is_dir() else 1)  # PyTorch widens 16-bit weights.
        while len(self._workers) >= MAX_LOADED or memory.free_bytes() < needed:
            if not self._workers:
                raise ModelError(f"{model.name} needs {size_text(needed)} of free memory; unload another model")
            await self._evict(min(self._workers.values(), key=lambda each: (each.num_requests, each.expiry.deadline)))

    async def _evict(self, worker: _Worker) -> None:
        worker.draining = True
        worker.reset_expiry()
        try:
            await worker.closed.wait()
        finally:
            worker.draining = False

    async def _close_at_expiry(self, worker: _Worker) -> None:
        try:
            with worker.expiry:
                await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(worker.process.close)
            del self._workers[worker.process.model]
            worker.closed.set()


def _turns(order: Sequence[int], texts: Sequence[str]) -> Iterator[Sequence[int]]:
    while order:
        count = min(TURN_TEXTS, 1 + TURN_CHARACTERS // (1 + len(texts[order[0]])))
        yield order[:count]
        order = order[count:]
