"""Background polls share their wake-ups."""

from unittest import mock

import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from reference_nodes.polling import next_poll, wait_for_file


@given(st.floats(0, 1e8), st.sampled_from([0.001, 0.02, 0.1, 0.25, 2.0, 30.0]))
def test_polls_advance_by_at_most_their_interval(now, interval_s):
    for _ in range(20):
        with mock.patch.object(trio, "current_time", return_value=now):
            due = next_poll(interval_s)
        assert now < due <= now + interval_s + 1e-7
        now = due


def test_tasks_that_start_at_different_times_wake_together():
    wakeups = []

    async def poll(start, interval_s):
        await trio.sleep(start)
        while trio.current_time() < 4:
            await trio.sleep_until(next_poll(interval_s))
            wakeups.append(trio.current_time())

    async def main():
        async with trio.open_nursery() as nursery:
            for start, interval_s in [(0.1, 0.5), (0.23, 1.0), (0.37, 2.0)]:
                nursery.start_soon(poll, start, interval_s)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(wakeups) == 8 + 4 + 2
    assert len(set(wakeups)) == 8


def test_a_file_is_found_at_the_first_poll_after_it_appears(tmp_path):
    path = tmp_path / "request"

    async def create():
        await trio.sleep(1.1)
        path.touch()

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(create)
            for expected in (1.5, 2.0):  # A file that cannot be deleted must not cause a busy loop.
                await wait_for_file(path, 0.5)
                assert trio.current_time() == expected

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
