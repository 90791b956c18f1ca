"""State machines and user code run only on the event loop, whichever thread produced their event."""

import asyncio
import signal
import threading

import pytest
import trio

from dsdproto.effects import Compute, Computed, Deliver, Received
from tests.nodes.runtime.harness import PROPOSAL, ROLE, HostHarness, Work, run_until_failure, run_with_host

JOBS = 50


async def start_jobs(harness, on_result):
    """Start a chain of jobs in worker threads. The loop has nothing else to do, so it sleeps during each."""

    def on_computed(event):
        on_result()
        return [Compute(event.job + 1, None) if event.job + 1 < JOBS else Deliver("done")]

    harness.script.answers = {Received: lambda event: [Compute(0, None)], Computed: on_computed}
    harness.host.executors[ROLE] = Work(str)
    await harness.host.post(PROPOSAL)


async def run_jobs(harness, on_result):
    await start_jobs(harness, on_result)
    await harness.until(1)


def test_a_state_machine_can_call_trio_for_every_job_result():
    times = []

    async def test(harness):
        await run_jobs(harness, lambda: times.append(trio.current_time()))
        assert threading.get_ident() not in harness.host.executors[ROLE].threads

    run_with_host(test)
    assert len(times) == JOBS


def test_guest_mode_stays_on_the_host_loops_thread():
    threads = []

    async def guest():
        harness = HostHarness()
        async with trio.open_nursery() as nursery:
            await nursery.start(harness.host.run)
            await harness.up()
            await run_jobs(harness, lambda: threads.append(threading.get_ident()))
            nursery.cancel_scope.cancel()

    async def main():
        loop = asyncio.get_running_loop()
        done = loop.create_future()
        trio.lowlevel.start_guest_run(
            guest, run_sync_soon_threadsafe=loop.call_soon_threadsafe, done_callback=done.set_result
        )
        (await done).unwrap()

    asyncio.run(main())
    assert threads == [threading.get_ident()] * JOBS


@pytest.mark.skipif(not hasattr(signal, "SIGUSR1"), reason="needs POSIX signals")
def test_sys_exit_in_a_signal_handler_ends_the_program():
    def leave(*_):
        raise SystemExit(3)

    async def test(harness):
        await run_jobs(harness, lambda: signal.raise_signal(signal.SIGUSR1))

    previous = signal.signal(signal.SIGUSR1, leave)
    try:
        with pytest.raises(BaseExceptionGroup) as ended:
            run_with_host(test)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert ended.group_contains(SystemExit)


@pytest.mark.parametrize("where", ["machine", "effect"])
def test_a_bug_while_a_result_is_handled_ends_the_host(where):
    def bug(*arguments):
        raise KeyError(where)

    async def test(harness):
        harness.host._deliver = bug
        await start_jobs(harness, bug if where == "machine" else list)

    assert isinstance(run_until_failure(test).__cause__, KeyError)
