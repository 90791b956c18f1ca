"""The actor's mailbox: which task handles an item and when, and FIFO ordering."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from reference_nodes.runtime.actor import BURST, Actor


def run_with_actor(test: Callable[[Actor[Any], list[Any]], Awaitable[None]], capacity: int = 8) -> None:
    """Run the test with an actor that records its items, and calls those that are callable."""
    done: list[Any] = []

    def handle(item: Any) -> None:
        if callable(item):
            item()
        else:
            done.append(item)

    async def main() -> None:
        actor = Actor[Any](handle, lambda key: done.append((key, trio.current_time())), capacity)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(actor.run)
            await wait_all_tasks_blocked()
            await test(actor, done)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_idle_actor_handles_an_item_inline() -> None:
    async def test(actor: Actor[Any], done: list[Any]) -> None:
        await actor.put("x")
        assert done == ["x"]
        assert actor.take("y") and done == ["x", "y"]  # The non-blocking variant succeeds while the actor is idle.

    run_with_actor(test)


def test_events_are_handled_in_order() -> None:
    """Queued items, even more than one burst of them, are handled before items that arrive during the drain."""
    count = 3 * BURST

    async def test(actor: Actor[Any], done: list[Any]) -> None:
        async def producer(name: str) -> None:
            for number in range(count):
                await actor.put((name, number))
                if number % 7 == 0:
                    await trio.lowlevel.checkpoint()

        # While an item that the actor posted to itself is pending, it handles nothing inline.
        actor.put_own("own")
        assert not actor.take("refused")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(producer, "a")
            nursery.start_soon(producer, "b")
            await trio.lowlevel.checkpoint()
            await actor.put(lambda: actor.put_own("later"))
        await wait_all_tasks_blocked()
        for name in ("a", "b"):
            assert [item for item in done if item[0] == name] == [(name, number) for number in range(count)]
        assert done.count("own") == done.count("later") == 1 and "refused" not in done

    run_with_actor(test, capacity=4)


def test_self_posted_item_yields_to_other_tasks() -> None:
    async def test(actor: Actor[Any], done: list[Any]) -> None:
        await actor.put(lambda: actor.put_own("own"))
        assert done == []
        await actor.put("meanwhile")
        await wait_all_tasks_blocked()
        assert done == ["meanwhile", "own"]

    run_with_actor(test)


def test_timer_set_inline_fires_on_time() -> None:
    async def test(actor: Actor[Any], done: list[Any]) -> None:
        start = trio.current_time()
        await actor.put(lambda: actor.timers.set("late", start + 5))
        await actor.put(lambda: actor.timers.set("soon", start + 2))
        await actor.put(lambda: actor.timers.set("now", start))
        assert done == [("now", start)]
        await trio.sleep(10)
        assert done[1:] == [("soon", pytest.approx(start + 2)), ("late", pytest.approx(start + 5))]

    run_with_actor(test)


def test_due_timer_waits_for_queued_events() -> None:
    async def test(actor: Actor[Any], done: list[Any]) -> None:
        start = trio.current_time()
        assert actor.take(lambda: actor.timers.set("now", start), more=True)
        assert actor.take("right behind", more=True)
        assert done == ["right behind"]
        actor.catch_up()
        assert done == ["right behind", ("now", start)]

    run_with_actor(test)


def test_inline_failure_stops_the_actor_and_not_the_sender() -> None:
    def fault() -> None:
        raise KeyError("oops")

    async def test(actor: Actor[Any], done: list[Any]) -> None:
        await actor.put(fault)
        assert not actor.take("x")
        with trio.CancelScope(shield=True), pytest.raises(trio.BrokenResourceError):
            while True:
                await actor.put("x")

    with pytest.raises(ExceptionGroup) as caught:
        run_with_actor(test)
    assert caught.group_contains(KeyError, match="oops")
