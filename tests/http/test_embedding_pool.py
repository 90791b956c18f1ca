"""Scheduling of embedding requests, with a fake worker process that replies when the test lets it."""

import threading
from pathlib import Path

import numpy as np
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dsdpmodels.compute import Compute
from dsdpmodels.embedding import EmbeddingModel, Embeddings
from reference_nodes.http import _embedding_pool
from reference_nodes.http._embedding_pool import TURN_TEXTS, EmbeddingPool
from tests.live import in_trio

A, B = (EmbeddingModel(name, Path(name), 0, 0) for name in "ab")


@pytest.fixture
def fake(monkeypatch):
    class FakeProcess:
        may_reply = threading.Event()
        closed = threading.Event()

        def __init__(self, model, compute):
            self.model = model
            self.loaded = False

        def is_alive(self):
            return True

        def encode(self, texts, truncate):
            self.may_reply.wait()
            self.loaded = True
            self.log.append(texts[0])
            return Embeddings(np.ones((len(texts), 1)), len(texts), None)

        def close(self):
            self.closed.set()

    FakeProcess.log = []
    monkeypatch.setattr(_embedding_pool, "EncoderProcess", FakeProcess)
    monkeypatch.setattr(_embedding_pool, "MAX_LOADED", 1)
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
async def test_abandoned_request_cancels_the_load(fake):
    async with trio.open_nursery() as workers, trio.open_nursery() as requests:
        requests.start_soon(EmbeddingPool(workers, Compute()).embed, A, ["text"], True)
        await wait_all_tasks_blocked()
        requests.cancel_scope.cancel()
    assert fake.closed.is_set() and not fake.log
