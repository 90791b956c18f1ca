"""While the event loop sleeps, a worker thread handles its own result and starts the next job."""

import random
import threading

import pytest
import trio

from dsdproto.effects import CancelTimer, Compute, Computed, Deliver, Received, Send, SetTimer, TimerFired
from reference_nodes.runtime._idle_lock import IdleLock
from tests.test_host import GO, ROLE, Work, failing, rigged


class SleepingLoop(trio.abc.Instrument):
    """Tells worker threads when the loop sleeps. Add it after the lock, so that it is called after the lock."""

    def __init__(self):
        self._asleep = threading.Event()

    def before_io_wait(self, timeout):
        if timeout > 0:
            self._asleep.set()

    def after_io_wait(self, timeout):
        self._asleep.clear()

    def wait(self, work=None):
        assert self._asleep.wait(60)


async def start_job(rig, answer):
    """Start job 0. It and all later jobs end while the loop sleeps."""
    await trio.testing.wait_all_tasks_blocked()
    loop = SleepingLoop()
    trio.lowlevel.add_instrument(loop)
    rig.host.executors[ROLE] = Work(loop.wait)
    rig.script.answers[Received] = lambda event: [Compute(0, None)]
    rig.script.answers[Computed] = answer
    await rig.host.post(GO)


def test_a_chain_of_jobs_needs_the_event_loop_only_for_its_last_effect():
    threads = []

    def answer(event):
        threads.append(threading.get_ident())
        return [CancelTimer("step"), Compute(event.job + 1, None) if event.job < 4 else Deliver("done")]

    async def test(rig):
        await start_job(rig, answer)
        assert await rig.until(1) == ["done"]
        assert len(threads) == 5
        assert threads == rig.host.executors[ROLE].threads

    rigged(test)


def test_a_message_is_sent_before_the_job_that_follows_it_starts():
    async def test(rig):
        rig.port.send = lambda channel, message: rig.items.append(rig.host.computes(ROLE))
        first = [Send(1, 2, GO.message), Compute(1, None)]
        await start_job(rig, lambda event: [Deliver("done")] if event.job else first)
        assert await rig.until(2) == [False, "done"]

    rigged(test)


def test_a_timer_set_in_a_worker_thread_fires():
    async def test(rig):
        now = trio.current_time()
        rig.script.answers[TimerFired] = lambda event: [Deliver(event.key)]
        await start_job(rig, lambda event: [SetTimer("due", now)])
        with trio.fail_after(60):
            assert await rig.until(1) == ["due"]

    rigged(test)


@pytest.mark.parametrize("executors", [{}, {ROLE: Work(str, inline=True)}], ids=["missing", "inline"])
def test_a_next_job_without_a_thread_gets_its_result(executors):
    async def test(rig):
        def answer(event):
            rig.host.executors = executors
            return [Deliver(event.result)] if event.job else [Compute(1, 7)]

        await start_job(rig, answer)
        with trio.fail_after(60):
            assert await rig.until(1) == ["7" if executors else None]

    rigged(test)


@pytest.mark.parametrize("where", ["machine", "effect"])
def test_a_bug_while_a_result_is_handled_ends_the_host(where):
    def bug(*arguments):
        raise KeyError(where)

    async def test(rig):
        rig.host._deliver = bug
        await start_job(rig, bug if where == "machine" else lambda event: [Deliver("item")])

    assert isinstance(failing(test).__cause__, KeyError)


def test_no_task_or_other_thread_runs_between_a_function_and_its_continuation():
    lock = IdleLock()
    loop = SleepingLoop()
    log = []

    def work(token):
        def function():
            token.run_sync_soon(log.append, "task")
            log.append(lock.try_run(pytest.fail))
            return lambda: log.append(trio.lowlevel.current_trio_token() is token)

        loop.wait()
        return lock.try_run(function)

    async def main():
        await trio.testing.wait_all_tasks_blocked()
        with lock:
            trio.lowlevel.add_instrument(loop)
            assert not lock.try_run(pytest.fail)
            assert await trio.to_thread.run_sync(work, trio.lowlevel.current_trio_token())
        assert not await trio.to_thread.run_sync(lock.try_run, pytest.fail)

    trio.run(main)
    assert log == [False, True, "task"]


@pytest.mark.parametrize("seed", range(5))
def test_tasks_see_all_effects_of_every_handled_event_in_order(seed):
    rng = random.Random(seed)
    expected = []

    def answer(event):
        effects = []
        if isinstance(event, Computed):
            effects.append(Compute(event.job, None, beside=bool(event.job)))
        if rng.random() < 0.5:
            expected.append(len(expected))
            effects.insert(rng.randrange(2), Deliver(expected[-1]))
        return effects

    async def test(rig):
        rig.script.answers = {Computed: answer, Received: answer}
        await rig.host.call(lambda machine, now: [Compute((ROLE, lane), None, bool(lane)) for lane in range(2)])
        while len(rig.items) < 500:
            await trio.to_thread.run_sync(int)
            assert rig.items == expected
            await rig.host.post(GO)

    rigged(test, executors={ROLE: Work(str)})
