"""Who is blamed when a leader times out on one of the suite's voters."""

import sys
from types import SimpleNamespace

import pytest
import trio

from conformance.case import load
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.live._kit.voter import MockVoter
from conformance.runner import Options, Runner
from conformance.trial import Trial
from conformance.verdict import Failed, Inconclusive, Verdict
from dsdproto.registry import DismissReason, ErrorCode
from dsdproto.wire.messages import Dismiss, Error

TIMEOUT = Error(code=int(ErrorCode.COMPUTE_FAILED), clause="Q-44", text="no answer in 2 s")


@pytest.mark.parametrize("message", [TIMEOUT, Dismiss(reason=DismissReason.RESIGNED)])
@pytest.mark.parametrize("delay", [None, "stalled", "starved"])
def test_the_suite_blames_itself_only_for_a_measured_delay(message, delay):
    """The leader never sends COMMIT, and drops the voter after 2 s. The machine is busy in every case."""
    # In seconds: the time, the suite's event loop stalls, and its waits for a CPU.
    meters = {"clock": 50.0, "stalled": 20.0, "starved": 30.0}

    async def receive_any(*_):
        meters["clock"] += 2.0
        if delay:
            meters[delay] += 1.8
        return SimpleNamespace(message=message)

    readers = {name: lambda name=name: meters[name] for name in meters}
    trial = Trial(load()["leader/quorum-voter-returns"], seed=1, slowness=lambda: 8.0, **readers)
    peer = SimpleNamespace(name="voter", trial=trial, anything=receive_any, check_channel=lambda channel: None)
    voter = MockVoter(None, peer, None)
    voter.accept(2, None, None)
    with pytest.raises(Inconclusive if delay else Failed) as caught:
        trio.run(voter.wait_for_commit, 1, "Q-39")
    if delay:
        assert "delayed by 1.8 s" in str(caught.value)
    else:
        assert (caught.value.finding.clause, caught.value.finding.timed) == ("Q-39", True)


# An implementation that blocks for 2.2 s the first time that it takes over a long log.
SLOW_READER = """
import time
from conformance.examples.python import __main__
from dsdproto.roles.leader import opening
take_over, delays = opening.take_over, [2.2]
def slow(leader, event, now):
    if len(event.committed) > 100_000 and delays:
        time.sleep(delays.pop())
    take_over(leader, event, now)
opening.take_over = slow
__main__.main()
"""


@pytest.mark.slow
def test_a_leader_that_times_out_while_it_reads_a_long_log_may_try_again():
    with ExecAdapter([sys.executable, "-c", SLOW_READER]) as adapter:
        (result,) = Runner(adapter, Options(seed=1)).run([load()["voter/takeover-long-log"]])
    assert (result.outcome.verdict, result.again) == (Verdict.PASS, ""), result.outcome
