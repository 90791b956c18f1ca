"""The host, which drives a node's state machine: ordering of events and effects, and which failures are fatal."""

from __future__ import annotations

import signal
import threading
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from dsdproto.effects import (
    CancelTimer,
    CloseLink,
    Compute,
    Computed,
    Deliver,
    Effect,
    LinkDown,
    LinkUp,
    Persist,
    Received,
    Refuse,
    Send,
    SetTimer,
    TimerFired,
)
from dsdproto.errors import LocalError, PeerError
from dsdproto.node import NodeMachine
from dsdproto.registry import ErrorCode
from reference_nodes.engine import process
from reference_nodes.runtime.actor import Actor, Timers
from reference_nodes.votes.journal import MemoryJournal, Record
from tests.nodes.runtime.harness import (
    HELLO,
    PROPOSAL,
    ROLE,
    HostHarness,
    Work,
    run_until_failure,
    run_with_host,
)


def test_effects_are_performed_in_order_and_for_live_links_alone() -> None:
    async def test(harness: HostHarness) -> None:
        error = PeerError(ErrorCode.PROPOSAL_INVALID, "D-4", "no")
        message = PROPOSAL.message
        harness.script.answers[Received] = lambda event: [
            Send(1, 2, message),
            Send(9, 2, message),
            Refuse(1, 4, error),
            CloseLink(1, "enough"),
            Deliver("done"),
        ]
        await harness.host.post(PROPOSAL)
        await harness.until(1)
        assert harness.port.done == [("send", 2, message), ("refuse", 4, error.code), ("close", "enough")]
        await harness.host.post(LinkDown(1, "gone"))
        await harness.host.post(PROPOSAL)
        harness.script.answers[LinkUp] = lambda event: [Deliver("again")]
        await harness.up()
        await harness.until(2)
        assert len(harness.port.done) == 3

    run_with_host(test)


def test_waiter_resumes_after_its_message_is_handled() -> None:
    async def test(harness: HostHarness) -> None:
        handled: list[int] = []

        async def listen(seen: int) -> None:
            await harness.host.until_message(seen)
            handled.append(harness.script.events.count(PROPOSAL))

        async with trio.open_nursery() as nursery:
            for seen in (0, 0, 1):
                nursery.start_soon(listen, seen)
            await harness.host.post(LinkUp(2, HELLO, frozenset(), False))
            for expected in ([], [1, 1]):
                await wait_all_tasks_blocked()
                assert handled == expected
                await harness.host.post(PROPOSAL)
        await listen(1)  # what came before the wait counts
        assert handled == [1, 1, 2, 2]

    run_with_host(test)


def test_the_node_of_an_engine_sleeps_until_drafts_come() -> None:
    published: list[int] = []

    class Steps(trio.abc.Instrument):
        count = 0

        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            self.count += 1

    async def test() -> None:
        harness, steps = HostHarness(), Steps()
        service = SimpleNamespace(sessions={0: b""}, publish=lambda machine: published.append(harness.host.messages))
        async with trio.open_nursery() as nursery:
            await nursery.start(harness.host.run)
            await harness.up()
            nursery.start_soon(process._publish_drafts, service, SimpleNamespace(host=harness.host))
            for _ in range(3):
                await harness.host.post(PROPOSAL)
                await trio.sleep(process.POLL_INTERVAL_S / 4)
            assert published == [1]
            await trio.sleep(2 * process.POLL_INTERVAL_S)
            assert published == [1, 3]  # once for all that came meanwhile
            trio.lowlevel.add_instrument(steps)
            await trio.sleep(1.0)
            assert steps.count == 1  # this task's own
            nursery.cancel_scope.cancel()

    trio.run(test, clock=MockClock(autojump_threshold=0))


def test_timers_replace_cancel_and_fire_in_order() -> None:
    async def test() -> None:
        harness = HostHarness()
        start = trio.current_time()

        def set_timers(event: Any) -> list[Effect]:
            return [
                SetTimer("b", start + 2),
                SetTimer("a", start + 1),
                SetTimer("c", start + 3),
                SetTimer("a", start + 4),
                CancelTimer("c"),
            ]

        harness.script.answers[LinkUp] = lambda event: set_timers(event) if event.link == 1 else []
        harness.script.answers[TimerFired] = lambda event: [Deliver((event.key, trio.current_time() - start))]
        async with trio.open_nursery() as nursery:
            await nursery.start(harness.host.run)
            await harness.up()
            fired = await harness.until(2)
            nursery.cancel_scope.cancel()
        assert [key for key, _ in fired] == ["b", "a"]
        assert [at for _, at in fired] == [pytest.approx(2), pytest.approx(4)]

    trio.run(test, clock=MockClock(autojump_threshold=0))


def test_messages_that_come_together_are_taken_before_a_timer_that_the_first_sets() -> None:
    """This lets a verifier batch a VERIFY with the preceding FOLLOW."""

    async def test(harness: HostHarness) -> None:
        harness.script.answers[Received] = lambda event: [SetTimer("now", trio.current_time()), Deliver("message")]
        harness.script.answers[TimerFired] = lambda event: [Deliver("timer")]
        await wait_all_tasks_blocked()
        events: deque[Any] = deque([PROPOSAL, PROPOSAL])
        assert harness.host.take(events) and not events
        assert await harness.until(3) == ["message", "message", "timer"]

    run_with_host(test)


def test_old_deadlines_do_not_pile_up() -> None:
    timers = Timers()
    for at in range(10_000):
        timers.set("one", 1e9 + at)
        timers.set("two", 2e9 + at)
    assert len(timers._heap) < 100 and len(timers) == 2
    assert timers.due(1e9 + 9999) == ["one"] and timers.next() == 2e9 + 9999


@pytest.mark.parametrize("inline", [False, True])
def test_compute_comes_back_as_computed(inline: bool) -> None:
    work = Work(lambda number: 100 // number, inline)

    async def test(harness: HostHarness) -> None:
        harness.script.answers[Received] = lambda event: [Compute(7, 5), Deliver("after")]
        harness.script.answers[Computed] = lambda event: [Deliver((event.job, event.result, event.error))]
        await harness.host.post(PROPOSAL)
        assert await harness.until(2) == ["after", (7, 20, None)]
        harness.script.answers[Received] = lambda event: [Compute(8, 0)]
        await harness.host.post(PROPOSAL)
        (*_, (job, result, error)) = await harness.until(3)
        assert (job, result) == (8, None) and "ZeroDivisionError" in error
        assert (threading.get_ident() in work.threads) is inline

    run_with_host(test, executors={ROLE: work})


def test_the_core_task_runs_on_while_a_job_computes() -> None:
    release = threading.Event()

    async def test(harness: HostHarness) -> None:
        harness.script.answers[Received] = lambda event: [Compute(1, None)]
        harness.script.answers[Computed] = lambda event: [Deliver("computed")]
        harness.script.answers[LinkDown] = lambda event: [Deliver("meanwhile")]
        await harness.host.post(PROPOSAL)
        await harness.host.post(LinkDown(1, "gone"))
        assert await harness.until(1) == ["meanwhile"]
        release.set()
        assert await harness.until(2) == ["meanwhile", "computed"]

    run_with_host(test, executors={ROLE: Work(lambda work: release.wait(60))})


def test_side_job_runs_concurrently() -> None:
    release = threading.Event()

    async def test(harness: HostHarness) -> None:
        harness.script.answers[Received] = lambda event: [Compute(1, "long"), Compute(2, "next"), Compute(3, "", True)]
        harness.script.answers[Computed] = lambda event: [Deliver(event.job)]
        await harness.host.post(PROPOSAL)
        assert await harness.until(1) == [3]
        release.set()
        assert await harness.until(3) == [3, 1, 2]

    run_with_host(test, executors={ROLE: Work(lambda work: work and release.wait(60))})


def test_job_without_an_executor_fails() -> None:
    async def test(harness: HostHarness) -> None:
        harness.script.answers[Received] = lambda event: [Compute(1, None)]
        harness.script.answers[Computed] = lambda event: [Deliver(event.error)]
        await harness.host.post(PROPOSAL)
        assert "no executor" in (await harness.until(1))[0]

    run_with_host(test)


@dataclass
class Disk:
    """A slow journal that writes in a thread."""

    immediate: bool = False
    batches: list[list[Record]] = field(default_factory=list)
    gate: threading.Event = field(default_factory=threading.Event)
    fault: Exception | None = None

    def append(self, records: Sequence[Record]) -> None:
        self.gate.wait(60)
        if self.fault is not None:
            raise self.fault
        self.batches.append(list(records))


def test_nothing_that_waits_for_a_record_happens_before_it_is_stored() -> None:
    disk = Disk()

    async def test(harness: HostHarness) -> None:
        count = iter(range(100))
        harness.script.answers[Received] = lambda event: [
            Persist(number := next(count), (Deliver(f"stored {number}"),)),
            Deliver(f"at once {number}"),
        ]
        for _ in range(3):
            await harness.host.post(PROPOSAL)
            await trio.lowlevel.checkpoint()
        assert await harness.until(3) == ["at once 0", "at once 1", "at once 2"]
        assert disk.batches == []
        disk.gate.set()
        assert (await harness.until(6))[3:] == ["stored 0", "stored 1", "stored 2"]
        assert [record for batch in disk.batches for record in batch] == [(ROLE, 0), (ROLE, 1), (ROLE, 2)]
        # The first record was written alone, and those that arrived meanwhile as one batch.
        assert len(disk.batches) == 2

    run_with_host(test, journal=disk)


def test_a_memory_journal_stores_at_once() -> None:
    journal = MemoryJournal(keep=2)

    async def test(harness: HostHarness) -> None:
        harness.script.answers[Received] = lambda event: [Persist("x", (Deliver("stored"),)), Deliver("next")]
        await harness.host.post(PROPOSAL)
        assert await harness.until(2) == ["stored", "next"]
        assert (journal.stored, list(journal.recent)) == (1, [(ROLE, "x")])

    run_with_host(test, journal=journal)


def test_the_next_job_starts_before_a_stored_block_is_delivered() -> None:
    async def test(harness: HostHarness) -> None:
        harness.host.executors = {ROLE: Work(harness.items.append, inline=True)}
        effects = [Deliver("first"), Persist("x", (Deliver("stored"),)), Deliver("last"), Compute(1, "job")]
        harness.script.answers[Received] = lambda event: effects
        await harness.host.post(PROPOSAL)
        assert await harness.until(4) == ["first", "job", "stored", "last"]

    run_with_host(test)


def test_a_journal_that_cannot_store_ends_the_node() -> None:
    disk = Disk(fault=OSError(28, "No space left on device"))
    disk.gate.set()

    async def test(harness: HostHarness) -> None:
        harness.script.answers[Received] = lambda event: [Persist("x", (Deliver("never"),))]
        await harness.host.post(PROPOSAL)

    error = run_until_failure(test, journal=disk)
    assert "No space left" in str(error) and isinstance(error.__cause__, OSError)


def test_a_bug_in_a_machine_ends_the_node_loudly(caplog: pytest.LogCaptureFixture) -> None:
    def bug(event: Any) -> list[Effect]:
        raise KeyError("oops")

    async def test(harness: HostHarness) -> None:
        harness.script.answers[Received] = bug
        await harness.host.post(PROPOSAL)

    error = run_until_failure(test)
    assert "KeyError" in str(error) and isinstance(error.__cause__, KeyError)
    assert "Propose" in caplog.text and "Traceback" in caplog.text


def test_shutdown_releases_all_waiters() -> None:
    def bug(event: Any) -> list[Effect]:
        raise KeyError("oops")

    async def test(harness: HostHarness) -> None:
        harness.script.answers[Received] = bug
        await harness.host.post(PROPOSAL)
        with pytest.raises(trio.BrokenResourceError):
            for _ in range(10_000):
                await harness.host.post(PROPOSAL)

    run_until_failure(test, mailbox=4)


def test_uncaught_peer_error_affects_only_that_peer() -> None:
    def fault(event: Any) -> list[Effect]:
        raise PeerError(ErrorCode.PROPOSAL_INVALID, "D-4", "nonsense")

    async def test(harness: HostHarness) -> None:
        harness.script.answers[Received] = fault
        await harness.host.post(PROPOSAL)
        await harness.host.call(lambda machine, now: [])
        assert harness.port.done == [("refuse", 2, ErrorCode.PROPOSAL_INVALID)]

    run_with_host(test)


def test_a_callers_mistake_comes_back_to_the_caller() -> None:
    def mistake(machine: NodeMachine, now: float) -> list[Effect]:
        raise LocalError("not like that")

    async def test(harness: HostHarness) -> None:
        with pytest.raises(LocalError, match="not like that"):
            await harness.host.call(mistake)
        await harness.host.call(lambda machine, now: [Deliver("still here")])
        assert harness.items == ["still here"]

    run_with_host(test)


def test_the_mailbox_is_bounded() -> None:
    """While the host is blocked, senders wait at the limit and nothing is lost."""

    async def test() -> None:
        harness = HostHarness(mailbox=3)
        put = 0

        async def putter() -> None:
            nonlocal put
            for _ in range(10):
                await harness.host.post(PROPOSAL)
                put += 1

        harness.script.answers[Received] = lambda event: [Deliver("x")]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(putter)
            await wait_all_tasks_blocked()
            assert (put, harness.host.waiting) == (3, 3)
            await nursery.start(harness.host.run)
            await harness.until(10)
            nursery.cancel_scope.cancel()

    trio.run(test)


@pytest.mark.parametrize("path", ["inline", "mailbox", "timer"])
def test_ctrl_c_is_raised_only_after_the_handler_has_finished(path):
    finished = []

    def handle(item):
        signal.raise_signal(signal.SIGINT)
        finished.append(item)

    async def main():
        actor = Actor(handle, handle)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(actor.run)
            if path != "mailbox":
                await wait_all_tasks_blocked()
            if path == "timer":
                actor.timers.set(path, trio.current_time())
                actor.catch_up()
            else:
                await actor.put(path)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(BaseExceptionGroup) as caught:
            trio.run(main)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert caught.group_contains(KeyboardInterrupt)
    assert finished == [path]
