"""``dsdp bench receipts``: valid receipts verify, and a changed token, seed, parameter or weight is detected."""

from __future__ import annotations

import argparse
from pathlib import Path

import pytest
import trio

from dsdplab.bench.receipts import bench_receipts, receipts_text
from tests.support.tiny_hf import write_folder

pytestmark = pytest.mark.slow


def test_each_change_is_found(tmp_path: Path) -> None:
    model = str(write_folder(tmp_path / "tiny", max_position_embeddings=2048))
    args = argparse.Namespace(model=model, answers=4, max_tokens=24, tries=50, alone=True, seed=1, drafters="0")
    found = trio.run(bench_receipts, args, tmp_path)
    assert (found["answers"], found["same_fraction"]) == (4, 1.0)
    tried = {what: counts["tried"] for what, counts in found["tries"].items()}
    assert tried == {"token": 12, "token, signed anew": 12, "seed": 12, "parameter": 12, "weight": 2}
    assert {what: counts["found"] for what, counts in found["tries"].items()} == tried
    assert "100 % check" in receipts_text(found)
