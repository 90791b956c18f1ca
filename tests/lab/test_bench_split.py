"""Small runs of `dsdp bench split`, without wall-clock checks."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from dsdplab.bench._stage_memory import measure_in_subprocess
from dsdplab.bench.split import STAGE_OVERHEAD_S, Plan, bench_split, common_layer_ranges, split_layers
from dsdplab.cli.split_command import split_text
from reference_nodes.text.prompt_files import Prompt
from tests.lab.scenarios import ticking_clock
from tests.support.live_nodes import TARGET, drafter
from tests.support.tiny_llama import SMALL, write_model

pytestmark = pytest.mark.slow


def test_each_stage_adds_compute_time_and_a_round_trip() -> None:
    """Run 1 and 3 stages at 0 and 20 ms RTT, with 8 undrafted tokens as the baseline. Replace a stage at token 600."""
    plan = Plan(TARGET, (drafter(1, 0.95),), (1, 3), (0.0, 20.0), max_tokens=24, few=8, lost=(600,))
    found = json.loads(json.dumps(bench_split(plan, [Prompt("one"), Prompt("two")], lambda *_: None, ticking_clock())))
    assert found["identical_fraction"] == 1.0
    token_ms = {(cell["parts"], cell["rtt_ms"]): 1000 / cell["alone_tokens_per_s"]["median"] for cell in found["cells"]}
    assert token_ms[1, 20] == pytest.approx(token_ms[1, 0], abs=0.1), "nothing crosses a link"
    # Each of the two extra stages adds a fixed node overhead, here converted to milliseconds.
    assert token_ms[3, 0] == pytest.approx(token_ms[1, 0] + 2000 * STAGE_OVERHEAD_S, abs=0.1)
    assert token_ms[3, 20] == pytest.approx(token_ms[3, 0] + 40, abs=0.1)
    far = found["cells"][-1]
    assert far["drafted_tokens_per_s"]["median"] > 1.5 * far["alone_tokens_per_s"]["median"], (
        "drafts offset the latency"
    )
    (failover,) = found["lost"]
    # The replay has three chunks of at most 256 rows, and each takes as long as one forward pass.
    assert failover["pause_s"] - failover["usual_s"] == pytest.approx(3 * STAGE_OVERHEAD_S, abs=0.002)
    assert "2 of 2" in split_text(found) and "600" in split_text(found) and found["memory"] == []


def test_layers_are_split_evenly() -> None:
    """Also checks the layer ranges from which the splits for 1, 2 and 3 machines can all be assembled."""
    assert split_layers(24, 1) == [range(24)]
    assert split_layers(16, 3) == [range(5), range(5, 11), range(11, 16)]
    assert common_layer_ranges(24, [1, 2, 3]) == [range(8), range(8, 12), range(12, 16), range(16, 24)]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not say it")
def test_stage_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    model = str(write_model(tmp_path / "model", SMALL))
    for layers, weights in ((range(1, 4), 1.1), (range(4), 1.6)):
        found = measure_in_subprocess(model, layers)
        assert found["layers"] == [layers.start, layers.stop] and found["weights_mb"] == weights
        assert 20 < found["memory_mb"] < found["peak_mb"] < 400  # nearly all of which is Python here
