"""The queue of a node's image encoders, and the cache of their results."""

from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked, wait_all_threads_completed

from dsdpmodels._vision import ImageError
from dsdpmodels.compute import Compute
from reference_nodes.callers.caller import Caller, current_caller
from reference_nodes.request_error import RequestError
from reference_nodes.text.image_input import ImageFile
from reference_nodes.text.images import pool as _image_pool
from reference_nodes.text.images.pool import IDLE_CLOSE_S, MAX_QUEUED, ImagePool
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.mock_encoder import DAMAGED, MockEncoder, encode_image

pytestmark = pytest.mark.trio
MODEL = Vocabulary("tm-1")


@pytest.fixture
def encoder(monkeypatch):
    return MockEncoder(monkeypatch)


@asynccontextmanager
async def open_pool():
    async with trio.open_nursery() as nursery:
        pool = ImagePool(nursery, Compute())
        nursery.start_soon(pool.run)
        yield pool
        nursery.cancel_scope.cancel()


async def encode(pool, data=b"a", detail="auto", model=MODEL, domain=None, retention_s=600):
    return await pool.encode(model, ImageFile(data, "image", detail), domain, retention_s)


async def advance(clock, seconds):
    clock.jump(seconds)
    await wait_all_tasks_blocked()
    await wait_all_threads_completed()
    await wait_all_tasks_blocked()


async def test_cache_key_has_file_detail_model_and_domain(encoder):
    variants = [{}, {"data": b"b"}, {"detail": "high"}, {"model": Vocabulary("tm-1")}, {"domain": b"other"}]
    async with open_pool() as pool:
        first = [await encode(pool, **variant) for variant in variants]
        assert [await encode(pool, **variant) for variant in variants] == first
    assert len(encoder.files) == len(variants)
    assert first[1].tiles == encode_image(b"b").images != first[0].tiles


async def test_idle_encoder_closes_and_entries_expire(encoder, mock_clock):
    async with open_pool() as pool:
        await encode(pool, b"short")
        await encode(pool, b"long", retention_s=3600)
        await advance(mock_clock, IDLE_CLOSE_S)
        assert encoder.num_closed == 1
        await encode(pool, b"long")
        await advance(mock_clock, 1000)
        assert len(pool._cache) == 1
        await encode(pool, b"long")
        await encode(pool, b"short")
    assert encoder.files == [b"short", b"long", b"short"]


@pytest.mark.parametrize(("limit", "value"), [("MAX_CACHED", 2), ("CACHE_BYTES", 2 * encode_image(b"").images[0].size)])
async def test_least_recently_used_entry_is_evicted(encoder, monkeypatch, limit, value):
    monkeypatch.setattr(_image_pool, limit, value)
    async with open_pool() as pool:
        for byte in b"abacab":
            await encode(pool, bytes([byte]))
    assert b"".join(encoder.files) == b"abcb"


async def test_queue_is_bounded_and_drops_cancelled_jobs(encoder):
    async with open_pool() as pool:
        encoder.unblocked.clear()
        async with trio.open_nursery() as requests:
            token = current_caller.set(Caller("guest"))
            for index in range(2 * MAX_QUEUED):
                requests.start_soon(encode, pool, bytes([index // 2]))
            await trio.to_thread.run_sync(encoder.started.acquire)
            with pytest.raises(RequestError) as caught:
                await encode(pool)
            assert caught.value.code == "overloaded"
            current_caller.reset(token)
            requests.start_soon(encode, pool)  # The owner still gets a place.
            await wait_all_tasks_blocked()
            requests.cancel_scope.cancel()
        encoder.unblocked.set()
        await encode(pool, b"last")
        await encode(pool, encoder.files[0])
    assert encoder.files[1:] == [b"last"]


async def test_busy_encoder_stays_open_until_shutdown(encoder, mock_clock):
    encoder.unblocked.clear()
    async with open_pool() as pool, trio.open_nursery() as requests:
        requests.start_soon(encode, pool)
        await trio.to_thread.run_sync(encoder.started.acquire)
        mock_clock.jump(2 * IDLE_CLOSE_S)
        await wait_all_tasks_blocked()
        assert MODEL in pool._models
        requests.cancel_scope.cancel()
    assert encoder.num_closed == 1


async def test_failure_affects_only_its_request(encoder):
    async with open_pool() as pool:
        with pytest.raises(ImageError):
            await encode(pool, DAMAGED)
        assert (await encode(pool)).tiles


async def test_missing_encoder_is_looked_up_again_later(monkeypatch, mock_clock):
    async with open_pool() as pool:
        assert not await pool.can_open(MODEL)
        MockEncoder(monkeypatch)
        assert not await pool.can_open(MODEL)
        await advance(mock_clock, IDLE_CLOSE_S)
        assert await pool.can_open(MODEL)
