"""The web UI's response store: expiry of unread responses, and retention limits."""

from __future__ import annotations

import functools
import gc
import weakref
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
import trio.testing

from reference_nodes.callers.key_store import KeyStore
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.webui.chat.response_buffer import ResponseBuffer
from reference_nodes.http.webui.chat.response_store import MAX_RESPONSES, UNREAD_SECONDS, ResponseStore
from tests.support.live_nodes import in_trio


def with_mock_clock(test: Callable[[], Awaitable[None]]) -> Callable[[], None]:
    """Run a test on an auto-advancing mock clock."""

    @functools.wraps(test)
    def run() -> None:
        trio.run(test, clock=trio.testing.MockClock(autojump_threshold=0))

    return run


class Node:
    """A stub with only what the response store needs from a node."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.caller_stores = set()
        self.keys = KeyStore(lambda: None)


async def start_response(store: ResponseStore) -> ResponseBuffer:
    """Add a response that keeps generating until the store cancels it."""
    response = ResponseBuffer()
    store.begin(response, trio.sleep_forever)
    await trio.testing.wait_all_tasks_blocked()
    return response


@with_mock_clock
async def test_unread_response_expires() -> None:
    async with trio.open_nursery() as nursery:
        store = ResponseStore(Node(nursery))  # type: ignore[arg-type]
        response, watched = await start_response(store), await start_response(store)

        async def listen() -> None:
            async for _ in watched.events(1e9):
                pass

        nursery.start_soon(listen)
        await trio.sleep(0.9 * UNREAD_SECONDS)
        assert store.find(response.name) is response
        await trio.sleep(0.3 * UNREAD_SECONDS)
        with pytest.raises(ApiError, match="was not read for") as found:
            store.find(response.name)
        assert found.value.status == 404 and response.over and store.find(watched.name) is watched
        nursery.cancel_scope.cancel()


@with_mock_clock
async def test_a_response_can_be_stopped_before_it_begins():
    store = ResponseStore(Node(None))
    store.stop("early")
    with pytest.raises(ApiError, match="was stopped"), store.preparing("early"):
        pass
    with pytest.raises(ApiError, match="was stopped"), store.preparing("slow"):
        store.stop("slow")
        await trio.sleep_forever()
    with store.preparing("other"):
        store.stop("slow")
        await trio.sleep(1)


@with_mock_clock
async def test_full_store_evicts_the_oldest_response() -> None:
    async with trio.open_nursery() as nursery:
        store = ResponseStore(Node(nursery))  # type: ignore[arg-type]
        first = await start_response(store)
        await trio.sleep(1)
        others = [await start_response(store) for _ in range(MAX_RESPONSES)]
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(ApiError):
            store.find(first.name)
        assert all(store.find(each.name) for each in others)
        nursery.cancel_scope.cancel()


@with_mock_clock
async def test_concurrent_responses_each_evict_an_entry() -> None:
    async with trio.open_nursery() as nursery:
        store, responses = ResponseStore(Node(nursery)), [ResponseBuffer() for _ in range(3 * MAX_RESPONSES)]  # type: ignore[arg-type]
        with responses[0].seat():  # Register a reader, which protects this response from eviction.
            for response in responses:
                store.begin(response, trio.sleep_forever)
        await trio.testing.wait_all_tasks_blocked()
        assert sum(not response.over for response in responses) == MAX_RESPONSES and not responses[0].over
        nursery.cancel_scope.cancel()


@with_mock_clock
async def test_finished_response_releases_its_request() -> None:
    class Work:
        async def __call__(self) -> None:
            raise ApiError(400, "No.")

    async with trio.open_nursery() as nursery:
        store, response, work = ResponseStore(Node(nursery)), ResponseBuffer(), Work()  # type: ignore[arg-type]
        store.begin(response, work)
        alive = weakref.ref(work)
        del work
        await trio.testing.wait_all_tasks_blocked()
        gc.collect()
        assert store.find(response.name).over and alive() is None
        nursery.cancel_scope.cancel()


@in_trio
async def test_each_reader_gets_the_full_response() -> None:
    response = ResponseBuffer()
    got: dict[str, list[Any]] = {"early": [], "late": []}

    async def listen(who: str) -> None:
        with pytest.raises(ApiError, match="lost"):
            async for event in response.events(1e9):
                got[who].append(event)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(listen, "early")
        for number, text in enumerate(("One *wor", "d* and\n\n", "- more")):
            await trio.testing.wait_all_tasks_blocked()
            await response.say([(text, "abc" if number else None)], number + 1, number)
        nursery.start_soon(listen, "late")
        await trio.testing.wait_all_tasks_blocked()
        response.end(ApiError(502, "It was lost."))

    def whole(events: list[Any]) -> tuple[str, list[Any]]:
        units: list[Any] = []
        for event in events:
            first, changed = event["units"]
            units[first:] = changed
        return "".join(text for event in events for text, _ in event["pieces"]), units

    assert len(got["early"]) == 3 and len(got["late"]) == 1
    assert whole(got["early"]) == whole(got["late"]) and whole(got["late"])[0] == "One *word* and\n\n- more"
    assert got["late"][0]["pieces"] == [("One *wor", None), ("d* and\n\n- more", "abc")]
