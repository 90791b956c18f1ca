"""Scheduling of embedding requests, with a fake worker process that replies when the test lets it."""

import threading
from pathlib import Path

import numpy as np
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.embedding import EmbeddingModel, Embeddings
from dsdpmodels.embedding._limits import Limits
from reference_nodes.http.base import embedding_pool
from reference_nodes.http.base.embedding_pool import TURN_TEXTS, EmbeddingPool
from tests.support.live_nodes import in_trio

A, B, BROKEN = (EmbeddingModel(name, Path(name), 0, 0) for name in "abc")


@pytest.fixture
def fake(monkeypatch):
    class FakeProcess:
        may_reply = threading.Event()
        closed = threading.Event()

        def __init__(self, model, compute):
            self.model = model

        def is_alive(self):
            return True

        def load(self):
            self.may_reply.wait()
            self.loads.append(self.model)
            if self.model is BROKEN:
                raise UnsupportedModel("broken")

        def encode(self, texts, truncate):
            self.log.append(texts[0])
            return Embeddings(np.ones((len(texts), 1)), len(texts), None)

        def close(self):
            self.closed.set()

    FakeProcess.log = []
    FakeProcess.loads = []
    monkeypatch.setattr(embedding_pool, "EncoderProcess", FakeProcess)
    monkeypatch.setattr(embedding_pool, "MAX_LOADED", 1)
    monkeypatch.setattr(EmbeddingModel, "check_engine", lambda self: None)
    yield FakeProcess
    FakeProcess.may_reply.set()


@in_trio
async def test_requests_and_models_take_turns(fake):
    async with trio.open_nursery() as workers:
        pool = EmbeddingPool(workers, Compute())
        async with trio.open_nursery() as requests:
            for model, texts in ((A, ["batch"] * 2 * TURN_TEXTS), (A, ["query"]), (B, ["other"]), (A, ["late"])):
                requests.start_soon(pool.embed, model, texts, True)
                await wait_all_tasks_blocked()
            fake.may_reply.set()
        assert fake.log == ["batch", "query", "batch", "other", "late"]
        assert list(pool.loaded()) == [A]
        pool.keep_alive(A.name, 0)
        assert not pool.loaded()


@in_trio
async def test_load_survives_its_request(fake):
    async with trio.open_nursery() as workers:
        pool = EmbeddingPool(workers, Compute())
        async with trio.open_nursery() as requests:
            requests.start_soon(pool.embed, A, ["abandoned"], True)
            await wait_all_tasks_blocked()
            requests.cancel_scope.cancel()
        fake.may_reply.set()
        await pool.embed(A, ["retry"], True)
        assert (fake.loads, fake.log, fake.closed.is_set()) == ([A], ["retry"], False)
        pool.keep_alive(A.name, 0)
    assert fake.closed.is_set()


@in_trio
async def test_failed_load_is_reported_and_retried(fake):
    fake.may_reply.set()
    async with trio.open_nursery() as workers:
        pool = EmbeddingPool(workers, Compute())
        for _ in range(2):
            with pytest.raises(UnsupportedModel):
                await pool.embed(BROKEN, ["text"], True)
    assert fake.loads == [BROKEN, BROKEN]


@in_trio
async def test_admission_reserves_memory_for_the_full_context(fake, monkeypatch):
    monkeypatch.setattr(embedding_pool, "MAX_LOADED", 2)
    monkeypatch.setattr(embedding_pool.memory, "free_bytes", lambda: 4 << 30)
    first, second, huge = (EmbeddingModel(str(n), A.path, 0, 0, Limits(working_bytes=n << 30)) for n in (2, 3, 4))
    fake.may_reply.set()
    async with trio.open_nursery() as workers:
        pool = EmbeddingPool(workers, Compute())
        for model in (first, second):
            await pool.embed(model, ["text"], True)
            assert list(pool.loaded()) == [model]
        with pytest.raises(ModelError, match="free memory"):
            await pool.embed(huge, ["text"], True)


@in_trio
async def test_embedding_models_and_targets_free_memory_for_each_other(fake, monkeypatch):
    targets = ["older", "newer"]

    async def evict_target():
        return bool(targets.pop(0))

    monkeypatch.setattr(embedding_pool.memory, "free_bytes", lambda: 0 if "older" in targets else 4 << 30)
    fake.may_reply.set()
    async with trio.open_nursery() as workers:
        pool = EmbeddingPool(workers, Compute(), evict_target)
        await pool.embed(A, ["text"], True)
        assert targets == ["newer"]
        await pool.release(3 << 30)
        assert list(pool.loaded()) == [A]
        await pool.release(5 << 30)
        assert not pool.loaded()
