"""Wait for a condition that no event announces. The timeout detects a hang, and is no performance bound."""

import time

import trio

POLL_INTERVAL_S = 0.02
HANG_TIMEOUT_S = 240.0


async def until(condition, timeout_s=HANG_TIMEOUT_S):
    """Return the condition's first true value."""
    with trio.fail_after(timeout_s):
        while not (value := condition()):
            await trio.sleep(POLL_INTERVAL_S)
    return value


def block_until(condition, timeout_s=HANG_TIMEOUT_S, interval_s=POLL_INTERVAL_S, what="the condition holds"):
    """Like :func:`until`, outside Trio."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {timeout_s:g} s: {what}"
        time.sleep(interval_s)
    return value
