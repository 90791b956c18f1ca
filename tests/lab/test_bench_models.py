"""``dsdp bench models`` on one family, and its batch invariance check."""

from __future__ import annotations

import json
from collections.abc import Sequence

import numpy as np
import pytest

from dsdplab.bench.models import models_text
from dsdplab.bench.path_identity import decode, identical_positions
from dsdpmodels.base import Rows, TreeRequest
from dsdpmodels.tm1 import tm1_target
from reference_nodes.cli.main import main


@pytest.mark.slow
def test_one_family_through_its_engines(capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("transformers")
    pytest.importorskip("xllamacpp")
    assert main(["bench", "models", "--only", "gemma2", "--tokens", "6", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    builtin, llama_cpp, torch = found["models"]
    assert "gemma2" in builtin["refused"].lower()
    for item in (llama_cpp, torch):
        assert item["promised"] and item["identical"] == item["positions"] == 24
        assert item["as_transformers"] >= 22  # llama.cpp keeps its cache in float16
    assert torch["as_transformers"] == 24
    lines = models_text(found).splitlines()
    assert lines[0] == "| model | own | llama.cpp | torch |" and lines[2].startswith("| gemma2 | - | ")
    assert lines[2].endswith(" 100 % | 100 %, 100 % |")


def test_unknown_names_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "models", "--only", "qwen2,what"]) == 2
    assert "choose from smollm2, llama" in capsys.readouterr().err


def test_the_check_finds_bits_that_depend_on_the_batch() -> None:
    target = tm1_target("v=64")
    prompts = np.random.default_rng(1).integers(0, 64, (4, 20)).tolist()
    baselines = [decode(target, prompt, 10) for prompt in prompts]
    assert identical_positions(target, baselines) == 40
    original_score = target.score

    class Off:
        """The last bits of a row change with the number of nodes."""

        def __init__(self, rows: Rows) -> None:
            self._rows = rows

        def row(self, node: int) -> np.ndarray:
            return self._rows.row(node) + np.float32(len(self._rows) > 4) * np.float32(1e-3)

    def perturbed_score(requests: Sequence[TreeRequest]) -> list[Off]:
        return [Off(rows) for rows in original_score(requests)]

    target.score = perturbed_score  # type: ignore[method-assign, assignment]
    assert identical_positions(target, baselines) < 20
