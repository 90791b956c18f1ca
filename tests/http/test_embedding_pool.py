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
from reference_nodes.http.base.embedding_pool import TURN_TEXTS, EmbeddingPool, NotHeld
from tests.support.live_nodes import in_trio

WORKING_BYTES = 1000
A, B, BROKEN = (EmbeddingModel(name, Path(name), 0, 0, Limits(working_bytes=WORKING_BYTES)) for name in "abc")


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
    monkeypatch.setattr(embedding_pool.memory, "free_bytes", lambda: A.memory_bytes + WORKING_BYTES // 2)  # Fits one.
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
async def test_a_held_model_leaves_only_when_the_planner_releases_it(fake):
    fake.may_reply.set()
    async with trio.open_nursery() as workers:
        pool = EmbeddingPool(workers, Compute())
        with pytest.raises(NotHeld):
            await pool.embed(A, ["text"], True, if_held=True)
        await pool.hold(A)
        pool.keep_alive(A.name, 0)
        with pytest.raises(ModelError, match="free memory"):
            await pool.embed(B, ["text"], True)
        await pool.hold(B)
        assert (list(pool.loaded()), pool.pop_used(), pool.pop_used()) == ([A, B], {"a", "b"}, set())
        assert await pool.release(A.name) and list(pool.loaded()) == [B]
        pool.retain([])
        assert not pool.loaded()
