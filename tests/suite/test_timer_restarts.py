"""The `*-timer-restarts` cases tell a periodic check from a timer that does not restart."""

import math
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from conformance.live._generated.transitions.timers import timeout_restarts
from conformance.verdict import Failed

TIMEOUT_S = 2.0


def judge(first_s, after_outage):
    """Run the case on a model of a node. ``after_outage`` maps an outage's length to the next timeout."""

    async def outage(_, outage_s):
        return first_s if outage_s is None else after_outage(outage_s)

    harness = SimpleNamespace(forget_own_model=lambda: None)
    trio.run(partial(timeout_restarts, harness, outage=outage, clause="Q-43"))


def periodic_timeout(failed_at):
    """The reference leader resigns at its first check after the timeout, and checks once per timeout."""
    return TIMEOUT_S * math.ceil(failed_at / TIMEOUT_S + 1) - failed_at


@pytest.mark.parametrize("recovery_s", [0.05, 0.3, 0.5, 0.8])
def test_periodic_check_passes_after_a_slow_recovery(recovery_s):
    judge(periodic_timeout(0.01), lambda outage_s: periodic_timeout(1.5 * outage_s + recovery_s))


@pytest.mark.parametrize("elapsed", [1.0, 1.5], ids=["paused", "never cancelled"])
def test_timer_that_does_not_restart_fails(elapsed):
    with pytest.raises(Failed) as caught:
        judge(TIMEOUT_S, lambda outage_s: TIMEOUT_S - elapsed * outage_s)
    assert caught.value.finding.clause == "Q-43"
