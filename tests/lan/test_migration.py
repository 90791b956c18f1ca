"""A long session's output is unchanged when its verifier crashes or transfers its KV state to another."""

from __future__ import annotations

from pathlib import Path

import pytest

from dsdproto.policy.batching import PREFILL_CHUNK
from dsdproto.registry import STATE_BLOCK
from tests.lan.lan import Delay, available_networks
from tests.lan.verifiers import FIRST, LEADER, PROMPT, SECOND, open_verifiers

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", available_networks())]

WARMUP_TOKENS = 10
"""tokens before anything happens"""
TOKENS = 300
SLOW_LINK = Delay(0.001, rate=10e6 / 8)


def test_verifier_crash_with_a_follower(kind: str, tmp_path: Path) -> None:
    with open_verifiers(kind, tmp_path) as cluster:
        stream = cluster.open(TOKENS, followers=1)
        stream.until(WARMUP_TOKENS)
        cluster.start(SECOND)
        while True:
            stream.more(WARMUP_TOKENS)
            (session,) = cluster.status(LEADER)["leader"]["sessions"]
            # Wait until the standby verifier is less than one KV block behind.
            if any(follower["lacks"] < STATE_BLOCK for follower in session["followers"]):
                break
        cluster.processes[FIRST].kill()
        stream.finish()
        assert cluster.status(LEADER)["leader"]["changeovers"] == 1
        verifier = cluster.status(SECOND)["verifier"]
        assert verifier["followed"] >= len(PROMPT)
        assert verifier["prefills"] <= 2, "the follower had already prefilled the text"


def test_verifier_crash_without_a_follower(kind: str, tmp_path: Path) -> None:
    with open_verifiers(kind, tmp_path) as cluster:
        stream = cluster.open(TOKENS // 2)
        stream.until(WARMUP_TOKENS)
        cluster.start(SECOND)
        stream.more(WARMUP_TOKENS)
        cluster.processes[FIRST].kill()
        stream.finish()
        assert cluster.status(LEADER)["leader"]["changeovers"] == 0
        assert cluster.status(SECOND)["verifier"]["prefills"] >= len(PROMPT) // PREFILL_CHUNK


def test_state_crosses_a_slow_link(kind: str, tmp_path: Path) -> None:
    """At 10 Mbit/s, the receiver prefills from the start while it fetches blocks from the end."""
    with open_verifiers(kind, tmp_path, SLOW_LINK) as cluster:
        stream = cluster.open(TOKENS)
        stream.until(WARMUP_TOKENS)
        cluster.start(SECOND)
        cluster.processes[FIRST].send_command(do="drain")
        cluster.processes[FIRST].expect("drained")
        cluster.processes[FIRST].kill()
        stream.finish()
        verifier = cluster.status(SECOND)["verifier"]
        assert verifier["verdicts"] > 0
        assert STATE_BLOCK <= verifier["state"]["adopted"] < len(PROMPT)
        assert verifier["state"]["refused"] == 0


@pytest.mark.alone
def test_source_sends_corrupt_state(kind: str, tmp_path: Path) -> None:
    """One wrong bit with a matching digest fails the check of the last position, so the prefix is recomputed."""
    with open_verifiers(kind, tmp_path, errs=True) as cluster:
        stream = cluster.open(TOKENS)
        stream.until(WARMUP_TOKENS)
        cluster.start(SECOND)
        cluster.processes[FIRST].send_command(do="drain")
        cluster.processes[FIRST].expect("drained")
        cluster.processes[FIRST].kill()
        stream.finish()
        state = cluster.status(SECOND)["verifier"]["state"]
        assert (state["adopted"], state["refused"]) == (0, 1)
