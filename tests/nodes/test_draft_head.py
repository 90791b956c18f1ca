"""A model with a draft head drafts for itself in both engines, and matches target-only decoding."""

from __future__ import annotations

from pathlib import Path

import pytest

from dsdplab.bench._random_families import Widths, write_qwen
from dsdpmodels.compute import Compute
from dsdproto.registry import Role
from dsdproto.sampling import SamplingParameters
from reference_nodes._display.overview import Overview
from reference_nodes.client import make_contract
from reference_nodes.node import open_node
from reference_nodes.status import status_document
from reference_nodes.text.generation import generate
from tests.support.live_nodes import LiveCluster, in_trio, vocabulary

TINY = Widths(4, 256, 2, 1, 1, 2, 256, 1024)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["auto", pytest.param("llama.cpp", marks=pytest.mark.slow)])
@in_trio
async def test_a_node_uses_the_head_of_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, engine: str) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    model = str(write_qwen(tmp_path / "tiny.gguf", TINY, head=True))
    roles, compute = (Role.CLIENT, Role.LEADER, Role.VERIFIER), Compute(engine, "cpu", 1, 1024, 512)
    contract = make_contract(vocabulary(model), (300, 301), max_tokens=60, sampling=SamplingParameters.from_floats(0.7))
    async with open_node(LiveCluster.create(tmp_path).config(*roles, target=model, compute=compute)) as node:
        drafted, alone = [await generate(node, contract, max_drafters=drafters) for drafters in (8, 0)]
        (summary,) = Overview([status_document(node)]).parts().values()
    assert "drafts with its draft head: " in summary
    assert drafted.tokens == alone.tokens and len(alone.tokens) == 60 and not any(alone.origins)
    assert [entry.model for entry in drafted.drafters.values()] == ["draft head"]
