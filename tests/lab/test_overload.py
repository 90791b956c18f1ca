"""An overloaded node keeps its throughput, and rejects excess requests immediately."""

from __future__ import annotations

from typing import Any

import pytest

from dsdplab.simulator.plan import parse, run
from dsdplab.simulator.plan.row import Row

MAX_WAIT_S, TTFT_SLO_S = 20.0, 40.0
"""Maximum seconds in the admission queue, and the time to first token that a user accepts."""


def outcome(rate: float) -> tuple[Any, list[Row]]:
    """Run an open-loop workload of ``rate`` requests per second."""
    rows: list[Row] = []
    scenario = {
        "name": "overload",
        "duration": 200.0,
        "warmup": 40.0,
        "device": {"cpu": {"kind": "affine", "base": 0.5, "per_row": 0.01}},
        "group": [
            {"name": "target", "count": 1, "roles": ["leader", "verifier"], "device": "cpu"},
            {"name": "home", "count": 10, "roles": ["client"]},
        ],
        "link": [{"between": ["home", "target"], "rtt": 0.01}],
        "workload": {"kind": "poisson", "rate": rate, "prompt": 32, "output": 40},
        "drafting": {"drafters": 0},
        "slo": {"ttft": TTFT_SLO_S},
        "verifying": {"kv_tokens": 4096, "max_wait": MAX_WAIT_S},
    }
    return run(parse(scenario), on_row=rows.append), rows


@pytest.mark.slow
def test_overload_does_not_reduce_throughput() -> None:
    """The node's capacity is about 0.8 requests per second. The second run offers six times that."""
    (full, _), (flooded, rows) = outcome(0.8), outcome(5.0)
    peak, goodput = (each["throughput.goodput_tokens_per_second"] for each in (full, flooded))
    assert len(rows) > 900 and goodput > 0.9 * peak
    assert flooded["requests.failed"] == 0 < flooded["requests.refused"]
    done = [row for row in rows if row.status == "done"]
    assert max(row.ttft for row in done if row.ttft is not None) < TTFT_SLO_S, "admitted requests are served in time"
