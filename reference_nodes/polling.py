"""Timer coalescing for the tasks that poll for as long as a node runs.

Waking the event loop costs more than most polls do, and it interrupts a forward pass or an idle CPU's sleep. So polls
are due at multiples of their intervals, where several of them share one wake-up.
"""

from __future__ import annotations

import os
from pathlib import Path

import trio


def next_poll(interval_s: float) -> float:
    """Return the next multiple of ``interval_s``, which is positive, on Trio's clock."""
    now = trio.current_time()
    due = (now // interval_s + 1) * interval_s
    return due if due > now else due + interval_s  # The product may be rounded down to the present.


async def wait_for_file(path: Path, interval_s: float) -> None:
    """Return at the next poll that finds the file."""
    name = os.fsencode(path)
    while True:
        await trio.sleep_until(next_poll(interval_s))
        if os.access(name, os.F_OK):  # Unlike `exists`, this raises no exception internally.
            return
