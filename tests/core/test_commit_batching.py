"""When a leader delays verified tokens to batch them into one PREPARE (clause Q-36)."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from functools import cache

import pytest

from dsdplab.simulator.network import Conditions
from dsdplab.simulator.runner import Outcome, run
from dsdplab.simulator.scenario import Fault, FaultKind, Scenario
from dsdproto.wire.messages import Block, Enlist, Enlisted, Prepare, Verdict

FORWARD_S = 0.01
TOKENS = 30


@cache
def simulate(**changed: object) -> Outcome:
    """Run three members without drafters, so that each round yields one token.

    Pass ``gather`` to set the maximum batching delay in seconds. Tests share the result and must not modify it.
    """
    conditions = Conditions(heartbeat=4.0)
    result = run(Scenario(**{"seed": 1, "tokens": TOKENS, "forward": FORWARD_S, "conditions": conditions} | changed))
    assert result.violation is None, result.violation
    return result


def arrived(result: Outcome, kind: type, receiver: str) -> Iterator[tuple[float, object]]:
    """Messages of one kind that arrived at ``receiver``, with their times."""
    arrivals = ((at, to, message) for at, how, _, to, message in result.trace if how == "recv")
    return ((at, message) for at, to, message in arrivals if to == receiver and type(message) is kind)


def tokens(result: Outcome, kind: type, receiver: str) -> list[int]:
    return [token for _, each in arrived(result, kind, receiver) for token in each.tokens]  # type: ignore[attr-defined]


def test_q36_batching_gives_the_same_stream_with_fewer_votes():
    unbatched, batched = simulate(gather=0.0), simulate(gather=0.1)
    assert tokens(unbatched, Block, "client") == tokens(batched, Block, "client")
    for result, prepares in ((unbatched, TOKENS), (batched, 5)):
        requests = [prepare for _, prepare in arrived(result, Prepare, "b")]
        assert tokens(result, Prepare, "b") == tokens(result, Block, "client")
        assert [prepare.height for prepare in requests] == list(range(1, len(requests) + 1)), "heights have no gap"
        assert len(requests) <= prepares
    assert len(list(arrived(unbatched, Prepare, "b"))) == TOKENS


def test_q36_batching_delay_is_bounded():
    result = simulate(gather=0.1)
    reads = [at for at, _ in arrived(result, Block, "client")]
    assert max(after - before for before, after in itertools.pairwise(reads)) < 0.1 + FORWARD_S


def test_q36_nothing_waits_for_a_round_that_will_be_too_late():
    """With 60 ms rounds, the second round after a PREPARE ends past 100 ms, so delaying the first gains nothing."""
    result = simulate(gather=0.1, forward=0.06, tokens=10)
    verdicts = [at for at, _ in arrived(result, Verdict, "a")]
    prepares = [at for at, _ in arrived(result, Prepare, "b")]
    assert not verdicts, "a leader and verifier on one node need no network"
    assert len(prepares) == 10


@pytest.mark.parametrize("max_delay_s", [0.1, 60.0])
def test_q36_neither_the_first_token_nor_the_end_waits(max_delay_s):
    eager, batched = simulate(gather=0.0), simulate(gather=max_delay_s)
    for which in (0, -1):
        at = [[at for at, _ in arrived(result, Block, "client")][which] for result in (eager, batched)]
        assert at[1] == pytest.approx(at[0], abs=FORWARD_S / 2), "first" if which == 0 else "last"


def test_q36_pending_block_is_proposed_to_a_joining_voter():
    """Member c dies and comes back while tokens wait: its first PREPARE reaches to the end of the leader's chain."""
    fault = Fault(at=0.1, kind=FaultKind.KILL, who="c", length=0.05)
    result = simulate(gather=60.0, faults=(fault,), chaos=0.5, tokens=60)
    enlisted = [at for at, _ in arrived(result, Enlist, "c")]
    assert len(enlisted) == 2, "once at the start, once after its return"
    at, first = next((at, prepare) for at, prepare in arrived(result, Prepare, "c") if at > enlisted[1])
    verified = int((at - 0.02) / FORWARD_S)
    assert len(first.tokens) > verified / 2, "the block includes pending tokens"
    (report,) = [report for when, report in arrived(result, Enlisted, "a") if enlisted[1] <= when <= at]
    assert first.position == report.committed, "caught up from its own commit position (Q-33)"
    assert tokens(result, Block, "client") == tokens(simulate(gather=0.0, tokens=60), Block, "client")


def test_q38_pending_block_is_proposed_before_close():
    result = simulate(gather=60.0, closes_after=1)
    requests = [prepare for _, prepare in arrived(result, Prepare, "b")]
    assert requests[-1].finish is not None and not requests[-1].tokens
    assert tokens(result, Prepare, "b") == tokens(result, Block, "client")
