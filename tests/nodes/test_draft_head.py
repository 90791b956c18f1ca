"""A model with a draft head drafts for itself in both engines, and matches target-only decoding."""

from __future__ import annotations

from pathlib import Path

import pytest

from dsdplab.bench._random_families import Widths, write_qwen
from dsdpmodels.compute import Compute
from dsdproto.registry import Role
from dsdproto.sampling import SamplingParameters
from reference_nodes.client import make_contract
from reference_nodes.control.assignment import gains_of
from reference_nodes.control.benchmark import combine_costs
from reference_nodes.control.cluster_load import ClusterLoad
from reference_nodes.display.overview import Overview
from reference_nodes.draft_models import Forward, Tried, usual
from reference_nodes.node import open_node
from reference_nodes.status import status_document
from reference_nodes.text.response.generation import generate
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


@in_trio
async def test_status_shows_a_paused_head(tmp_path):
    model = "tm-1:a=0"
    config = LiveCluster.create(tmp_path).config(Role.CLIENT, Role.LEADER, Role.VERIFIER, target=model)
    async with open_node(config) as node:
        await generate(node, make_contract(vocabulary(model), (1, 2), max_tokens=80))
        (summary,) = Overview([status_document(node)]).parts().values()
    assert "its draft head is paused" in summary


@pytest.mark.parametrize("target", ["unsloth/gemma-4-31B-it-GGUF:Q4_K_M", "ggml-org/Qwen3.8-27B-GGUF:Q4_K_M"])
def test_no_draft_model_is_downloaded_beside_a_head(target):
    assert usual(target)[0] != usual(target, head=True)[0] == "ngram"


def test_joining_drafter_must_beat_the_head():
    tried = [Tried("small", 0.005, (True, True, False))]
    costs = [combine_costs(0.1, Forward(0.1, ()), tried, ClusterLoad(draft_head=head)) for head in (False, True)]
    assert gains_of(costs[0])["small"] > 1.3 and gains_of(costs[1])["small"] < 1
