"""Draft model selection: finding candidates locally, in the target's family or on a hub, and benchmarking them."""

from __future__ import annotations

import json
import re
import shutil
from contextlib import AsyncExitStack
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from huggingface_hub import constants

from dsdpmodels import memory
from dsdpmodels._download import obtain
from dsdpmodels._memory_check import estimate_from_headers
from dsdpmodels.compute import ONE_THREAD, Compute
from dsdpmodels.files.models_store import ModelError, locate, locate_text
from dsdpmodels.files.tokens import vocabulary_of
from dsdproto.registry import Role
from dsdproto.wire.messages import LeaderLoad, ModelName
from reference_nodes.client import open_session
from reference_nodes.control import probing
from reference_nodes.control.assignment import decide
from reference_nodes.control.benchmark import combine_costs
from reference_nodes.control.cluster_load import ClusterLoad, _from_load
from reference_nodes.control.probing import explore, first_draft
from reference_nodes.draft_models import benchmark as trials
from reference_nodes.draft_models import candidates, forecast, size_of, size_of_files, speedup, survey, usual
from reference_nodes.draft_models import families as table
from reference_nodes.draft_models.benchmark import SampleResponse, Tried
from reference_nodes.draft_models.estimates import MEASURED_ACCEPTANCE
from reference_nodes.draft_models.families import Family, Member, family_of
from reference_nodes.draft_models.gains import MAX_DRAFTS, DraftCost
from reference_nodes.draft_models.local_files import canonical_name
from reference_nodes.draft_models.sizes import size_of_config
from reference_nodes.draft_models.survey import worth_fetching
from reference_nodes.node import open_node
from reference_nodes.runtime.offers import load_drafter
from tests.support.hub_server import allow_only, serve_hub
from tests.support.live_nodes import TARGET, LiveCluster, VerdictGate, drafter, in_trio
from tests.support.tiny_hf import config_json, tokenizer_json, write_folder

NO_EOS = {"eos_token_id": None}
"""Keeps random models from ending a response early."""
LARGER_FALLBACK = "HuggingFaceTB/SmolLM2-360M-Instruct:q4"
GRANITE = "ibm-granite/granite-3.3-8b-instruct"
GRANITE_MIXTURE = "ibm-granite/granite-3.1-1b-a400m-instruct:q4"
GRANITE_CURVE = tuple(ms / 355 for ms in (355, 355, 369, 439, 539, 639, 739, 839, 939))
"""Its pass times in Q4_K_M on a Zen 3."""


@pytest.fixture(autouse=True)
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine without models."""
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    return tmp_path


def cache_model(name: str, **fields: Any) -> Path:
    """A tiny Llama in the cache of the hub, as if it had been fetched."""
    folder = Path(constants.HF_HUB_CACHE) / f"models--{name.replace('/', '--')}"
    (folder / "refs").mkdir(parents=True)
    (folder / "refs" / "main").write_text("c")
    return write_folder(folder / "snapshots" / "c", **fields)


# ---------------------------------------------------------------- sizes and names


def test_size_from_config() -> None:
    known = size_of("smollm2")
    assert known is not None and known.parameters == pytest.approx(134_515_008, rel=0.001)
    quantized = size_of("smollm2:q4")
    assert quantized is not None and quantized.read == pytest.approx(known.read * 4.5 / 16)  # Bytes read per token.
    # Mixtral 8x7B has 46.7 billion parameters, of which 12.9 billion are active per token.
    mixture = size_of_config(
        {"num_hidden_layers": 32, "hidden_size": 4096, "vocab_size": 32000, "num_attention_heads": 32,
         "num_key_value_heads": 8, "intermediate_size": 14336, "num_local_experts": 8, "num_experts_per_tok": 2}
    )  # fmt: skip
    assert mixture is not None
    assert (mixture.parameters, mixture.active) == (pytest.approx(46.7e9, rel=0.01), pytest.approx(12.8e9, rel=0.01))
    assert size_of_config({"vocab_size": 5}) is None


@pytest.mark.parametrize(
    ("name", "billions", "bits"),
    [("Qwen/Qwen3-8B", 8, 16), ("a/Llama-3.1-70B-GGUF:Q4_K_M", 70, 4.5), ("b/x-360M-it", 0.36, 16), ("b/phi-4", 0, 0)],
)
def test_size_from_name(name: str, billions: float, bits: float) -> None:
    found = size_of(name)
    parsed = (0, 0) if found is None else (found.parameters / 1e9, found.bits)
    assert parsed == (billions, bits)


def test_size_of_an_interrupted_download():
    folder = cache_model("acme/sharded")
    expected = size_of("acme/sharded")
    (folder / "model.safetensors").unlink()
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"a": "model-1.safetensors"}}))
    assert size_of("acme/sharded") == expected


def test_families_by_name_or_by_vocabulary() -> None:
    for name, member in {
        "HuggingFaceTB/SmolLM2-1.7B-Instruct": "smollm2:q4",
        "meta-llama/Llama-3.3-70B-Instruct": "unsloth/Llama-3.2-1B-Instruct:q4",
        "Qwen/Qwen2.5-14B-Instruct": "Qwen/Qwen2.5-0.5B-Instruct:q4",
        "Qwen/Qwen2.5-Coder-14B-Instruct": "Qwen/Qwen2.5-Coder-0.5B-Instruct:q4",
        "unsloth/Qwen3-30B-A3B-GGUF:Q8_0": "Qwen/Qwen3-0.6B:q4",
        "ollama:qwen3.6:35b": "Qwen/Qwen3.5-0.8B:q4",
        "google/gemma-3-27b-it": "unsloth/gemma-3-270m-it",
        "ollama:granite4:tiny-h": "ibm-granite/granite-4.0-350m",
    }.items():
        family = family_of(name)
        assert family is not None and family.members[-1].name == member
    assert family_of("google/gemma-3n-E4B-it") is None
    for vocab_size, member in ((128256, "unsloth/Llama-3.2-1B-Instruct:q4"), (248320, "Qwen/Qwen3.5-0.8B:q4")):
        # A match by vocabulary size does not prove that the vocabularies are equal.
        assert [(each.name, each.same_words) for each in family_of("my-finetune", vocab_size).members] == [
            (member, False)
        ]
    assert family_of("NVIDIA-Nemotron-3-Nano-30B-A3B", 131072) != family_of("Devstral-Small-2"), "other special tokens"


def test_a_mixture_gets_no_drafter_that_is_as_slow_as_itself() -> None:
    large = "unsloth/gemma-4-E2B-it-GGUF:Q4_K_M"
    for size, suits in (("31B", True), ("26B-A4B", False), ("E4B", False)):
        assert (large in [each.name for each in candidates(f"a/gemma-4-{size}-it-GGUF:Q4_K_M")]) == suits


def test_draft_format_matches_the_installed_engines(monkeypatch: pytest.MonkeyPatch) -> None:
    file, folder = "unsloth/Qwen3.5-0.8B-GGUF:Q4_K_M", "Qwen/Qwen3.5-0.8B:q4"
    targets = "Qwen/Qwen3.8-27B", "a/Qwen3.8-27B-GGUF", "ollama:qwen3.8:27b", "Qwen3.8-27B-UD-Q4_K_XL"
    for missing, names in (("", [folder, *[file] * 3]), ("torch", [file] * 4), ("xllamacpp", [folder] * 4)):
        monkeypatch.setattr("dsdpmodels._engine_selection.find_spec", missing.__ne__)
        assert [candidates(target)[0].name for target in targets] == names


# ---------------------------------------------------------------- candidates


def test_small_relatives_on_this_machine_come_first(machine: Path) -> None:
    cache_model("acme/small", seed=1)
    cache_model("acme/other", vocab_size=900)
    other = locate("acme/other").path
    assert other is not None
    text = tokenizer_json()
    text["model"]["vocab"]["extra"] = len(text["model"]["vocab"])
    (other / "tokenizer.json").write_text(json.dumps(text))
    target = write_folder(machine / "big", num_hidden_layers=2)
    found = candidates(str(target))
    assert [each.name for each in found] == [f"{target}:q4", "acme/small:q4", "ngram", "ngram:3-1"]
    assert all(each.fetched and each.same_words for each in found)


def test_any_target_with_a_tokenizer_has_a_mapped_drafter(machine: Path) -> None:
    names = {each.name: each for each in candidates("acme/Unknown-3B-chat")}
    assert list(names) == ["smollm2:q4", "ngram", "ngram:3-1"]
    assert not names["smollm2:q4"].fetched and not names["smollm2:q4"].same_words
    assert [each.name for each in candidates(str(machine / "nothing.gguf"))] == ["ngram", "ngram:3-1"]


def test_gated_model_is_never_a_default(monkeypatch: pytest.MonkeyPatch) -> None:
    assert usual("Qwen/Qwen3-8B")[0] == "Qwen/Qwen3-0.6B:q4"
    family = Family(re.compile("Qwen3"), frozenset(), (Member("Qwen/Qwen3-0.6B:q4", 596_049_920, gated=True),))
    monkeypatch.setattr(table, "FAMILIES", (family,))
    assert candidates("Qwen/Qwen3-8B")[0].name == "Qwen/Qwen3-0.6B:q4" and usual("Qwen/Qwen3-8B")[0] == "smollm2:q4"


def test_falls_back_to_the_next_candidate(
    machine: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The best one cannot be downloaded, or does not fit in memory together with the target."""
    monkeypatch.setattr(import_module("reference_nodes.draft_models.estimates"), "MIN_SECONDS", 0.0)
    target = str(write_folder(machine / "big"))
    family = Family(re.compile("big"), frozenset(), (Member("acme/away", 1000),))
    monkeypatch.setattr(table, "FAMILIES", (family,))
    assert usual(target)[0] == "acme/away" and first_draft(target)[0] == f"{target}:q4"
    assert "note: no drafts from acme/away: " in capsys.readouterr().err
    for name in ("free_bytes", "reachable_bytes"):
        monkeypatch.setattr(memory, name, lambda: estimate_from_headers(locate(target), target).bytes() + 1)
    assert first_draft(target)[0] == "ngram" and "of memory" in capsys.readouterr().err


def test_a_q4_drafter_runs_beside_a_target_in_another_engine(machine, monkeypatch):
    monkeypatch.setattr(import_module("reference_nodes.draft_models.estimates"), "MIN_SECONDS", 0.0)
    target = str(write_folder(machine / "big"))
    compute = Compute("llama.cpp", threads=1)
    draft = first_draft(target, compute=compute)[0]
    assert draft == f"{target}:q4"
    assert type(load_drafter(draft, target, compute=compute).backend) is type(load_drafter(draft, target).backend)


def test_dedicated_machine_drafts_with_a_larger_model(monkeypatch: pytest.MonkeyPatch) -> None:
    """On the target's machine, the two models compete for compute."""
    monkeypatch.setattr(import_module("reference_nodes.draft_models.candidates"), "is_here", lambda name: True)
    target = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
    assert usual(target)[0] == "smollm2:q4"
    assert usual(target, apart=True)[0] == "HuggingFaceTB/SmolLM2-360M-Instruct:q4"


def test_a_small_target_is_not_drafted_by_its_own_copy_on_its_own_machine() -> None:
    assert usual("smollm2-360m")[0] == "smollm2:q4"


def test_four_bit_target_has_a_lower_expected_speedup() -> None:
    """Its extra rows cost more, so the estimate must not rely on the published name, which is the same."""
    whole, four = (max(each.expected for each in candidates(f"smollm2-1.7b{kind}")) for kind in ("", ":q4"))
    assert four < 0.75 * whole


@pytest.mark.parametrize(
    ("target", "name", "gain", "measured"),
    [
        ("smollm2", "smollm2:q4", 1.9, True),
        ("HuggingFaceTB/SmolLM2-360M-Instruct", "smollm2:q4", 2.0, True),
        ("HuggingFaceTB/SmolLM2-1.7B-Instruct", "HuggingFaceTB/SmolLM2-360M-Instruct:q4", 2.5, True),
        ("meta-llama/Llama-3.2-3B-Instruct", "unsloth/Llama-3.2-1B-Instruct:q4", 2.2, False),
        ("meta-llama/Llama-3.1-8B-Instruct", "unsloth/Llama-3.2-1B-Instruct:q4", 2.4, False),
        ("Qwen/Qwen2.5-7B-Instruct", "Qwen/Qwen2.5-0.5B-Instruct:q4", 2.4, False),
        ("Qwen/Qwen3-8B", "Qwen/Qwen3-0.6B:q4", 2.4, False),
        ("Qwen/Qwen3.8-27B", "Qwen/Qwen3.5-0.8B:q4", 2.4, False),
        ("unsloth/Qwen3.6-35B-A3B-GGUF:Q4_K_M", "unsloth/Qwen3.5-0.8B-GGUF:Q4_K_M", 1.4, False),
        ("google/gemma-3-4b-it", "unsloth/gemma-3-270m-it", 2.1, False),
        ("mistralai/Mistral-7B-Instruct-v0.3", "HuggingFaceTB/SmolLM2-360M-Instruct:q4", 1.7, False),
        ("mistralai/Mistral-Small-3.2-24B-Instruct-2506", "alamios/Mistral-Small-3.1-DRAFT-0.5B", 2.2, False),
    ],
)
def test_popular_targets_get_the_documented_drafter(target, name, gain, measured):
    first = max(candidates(target), key=lambda each: each.expected)
    assert (first.name, round(first.expected, 1)) == (name, gain)
    assert measured == ((canonical_name(target), name) in MEASURED_ACCEPTANCE)
    assert f"`{name}`" in (Path(__file__).parents[2] / "docs/reference/drafting.md").read_text("utf-8")


def test_a_round_bounds_the_speedup() -> None:
    """In the best case, all drafts are accepted and cost nothing."""
    assert speedup(DraftCost(1.0, 0.0), 1.0, 0.0) == MAX_DRAFTS + 1
    assert speedup(DraftCost(0.5, 0.0), 1.0, 0.0) <= 2.0
    slow = DraftCost(0.9, 0.5)
    assert speedup(slow, 1.0, 0.0, shared=True) < speedup(slow, 1.0, 0.0)
    assert speedup(slow, 1.0, (1.0, 50.0)) == 1.0


# ---------------------------------------------------------------- without the target's weights


def test_a_target_is_timed_before_it_is_fetched(machine: Path) -> None:
    target = write_folder(machine / "big")
    (target / "model.safetensors").unlink()
    files = locate_text(str(target))
    found = forecast(files, size_of_files(files), ONE_THREAD)
    assert found.seconds > 0 and len(found.rows) == MAX_DRAFTS + 1
    assert list(found.rows) == sorted(found.rows) and found.rows[0] == 1.0
    with pytest.raises(ModelError, match="cannot determine the model's size"):
        forecast(files, None, ONE_THREAD)


@in_trio
async def test_a_drafter_needs_no_weights_of_its_target(tmp_path: Path) -> None:
    whole, testbed = write_folder(tmp_path / "whole", **NO_EOS), LiveCluster.create(tmp_path / "testbed")
    (cache_model("acme/served") / "model.safetensors").unlink()  # as a client leaves it
    loaded = load_drafter("ngram", "acme/served")
    assert (loaded.offer.vocabulary_size, loaded.offer.vocabulary_digest) == vocabulary_of(locate(str(whole)))
    async with AsyncExitStack() as stack:
        roles = (Role.LEADER, Role.VERIFIER, Role.CLIENT)
        leader = await stack.enter_async_context(
            open_node(testbed.config(*roles, target=str(whole), compute=ONE_THREAD))
        )
        VerdictGate(leader)
        mine = testbed.config(
            Role.DRAFTER, draft=f"{whole}:q4", draft_for="acme/served", host=None, peers=(str(leader.address),)
        )
        await stack.enter_async_context(open_node(mine))
        await leader.wait_for(Role.DRAFTER)
        contract = _contract(whole, 40)
        async with open_session(leader, contract) as session:
            async for _ in session:
                pass
        assert session.result is not None and session.result.stats is not None
        assert session.result.stats.accepted > 0


def _contract(folder: Path, tokens: int) -> Any:
    from reference_nodes.client import make_contract

    return make_contract(vocabulary_of(locate(str(folder))), (5, 9, 200), max_tokens=tokens)


# ---------------------------------------------------------------- selection by benchmark


@pytest.fixture
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give all draft tokens the same latency, so that only acceptance decides."""
    monkeypatch.setattr(trials, "time", SimpleNamespace(perf_counter=lambda: 0.0))


@pytest.mark.usefixtures("at_once")
@in_trio
async def test_in_a_cluster_of_the_test_model_the_best_drafter_wins(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path / "testbed")
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader:
        peers = (str(leader.address),)
        assignment, found = await explore(testbed.identity(), peers, None, None, None, ONE_THREAD, drafts_only=True)
    assert (assignment.model, assignment.draft_model) == (TARGET, drafter(1, 0.8))
    assert found is not None and [draft.name for draft in found.drafts] == [
        drafter(1, 0.8), drafter(2, 0.6), drafter(3, 0.0)
    ]  # fmt: skip


@pytest.mark.slow
@pytest.mark.usefixtures("at_once")
@in_trio
async def test_accurate_related_model_wins(tmp_path: Path) -> None:
    """Only the leader has the target's files, so a model with the same vocabulary supplies the tokenizer."""
    testbed, target = (
        LiveCluster.create(tmp_path / "testbed"),
        write_folder(tmp_path / "of-the-leader", seed=7, **NO_EOS),
    )
    cache_model("acme/wrong", seed=1, **NO_EOS)
    cache_model("acme/right", seed=7, num_hidden_layers=2, rms_norm_eps=1.1e-5, **NO_EOS)
    config = testbed.config(Role.LEADER, Role.VERIFIER, target=str(target), compute=ONE_THREAD)
    async with open_node(config) as leader:
        shutil.move(target, tmp_path / "gone")
        assignment, found = await explore(
            testbed.identity(), (str(leader.address),), None, None, None, ONE_THREAD, drafts_only=True
        )
    assert assignment.draft_model == "acme/right:q4"
    assert found is not None and {draft.name for draft in found.drafts} >= {"acme/right:q4", "acme/wrong:q4"}


def test_related_model_with_higher_expected_speedup_is_downloaded(
    machine: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A gated model is skipped with a message."""
    hub = machine / "hub"
    for name in ("acme/gated-tiny", "acme/free-tiny"):
        write_folder(hub / name, seed=7, **NO_EOS)
    members = (Member("acme/gated-tiny", 400, gated=True), Member("acme/free-tiny", 500))
    family = Family(re.compile("acme-family"), frozenset(), members)
    monkeypatch.setattr(table, "FAMILIES", (family,))
    wide = {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32}
    target = write_folder(machine / "acme-family", **wide, **NO_EOS)
    (target / "model.safetensors").unlink()
    contract = SimpleNamespace(prompt=(5, 9), sampling=_contract(target, 5).sampling)
    output: list[str] = []
    with serve_hub(hub) as server:
        server.gated.add("acme/gated-tiny")
        allow_only(monkeypatch, server.url)
        tried = survey(str(target), SampleResponse(contract, (7, 8, 9, 10)), ONE_THREAD, output.append, obtain)  # type: ignore[arg-type]
    assert "acme/free-tiny:q4" in [each.name for each in tried]
    assert any("skipping acme/gated-tiny" in line and "accept its terms" in line for line in output), output


@pytest.mark.parametrize(
    ("name", "renamed", "same_words", "related"),
    [
        ("finetune", 0, True, True),
        ("finetune", 1, False, False),
        ("acme-family", 0, True, True),
        ("acme-family", 1, False, True),
        ("acme-family", 100, False, False),
    ],
)
def test_vocabularies_are_compared_before_weights_are_downloaded(
    machine: Path, monkeypatch: pytest.MonkeyPatch, name: str, renamed: int, same_words: bool, related: bool
) -> None:
    """The target matches the family by its row count or by its name, and has some tokens ``renamed``."""
    write_folder(machine / "hub" / "acme/tiny")
    family = Family(re.compile("acme-family"), frozenset({config_json()["vocab_size"]}), (Member("acme/tiny", 10**8),))
    monkeypatch.setattr(table, "FAMILIES", (family,))
    target = write_folder(machine / name, hidden_size=4096, intermediate_size=14336, num_hidden_layers=8)
    (target / "model.safetensors").unlink()
    tokenizer = tokenizer_json()
    entries = tokenizer["model"]["vocab"]
    for byte in range(renamed):
        entries[f"<reserved {byte}>"] = entries.pop(f"<0x{byte:02X}>")
    (target / "tokenizer.json").write_text(json.dumps(tokenizer))
    with serve_hub(machine / "hub") as server:
        allow_only(monkeypatch, server.url)
        contract = SimpleNamespace(prompt=(5, 9), sampling=_contract(machine / "hub" / "acme/tiny", 5).sampling)
        survey(str(target), SampleResponse(contract, (7, 8)), ONE_THREAD, print, fetch=lambda name: None)  # type: ignore[arg-type]
    member = next(each for each in candidates(str(target)) if each.name == "acme/tiny")
    assert (member.same_words, member.related, member.fetched) == (same_words, related, False)


def test_the_fallback_does_not_displace_a_better_relative(monkeypatch: pytest.MonkeyPatch) -> None:
    target, relative = "Qwen/Qwen3-8B:q4", "Qwen/Qwen3-0.6B:q4"
    for local in ("", "smollm2:q4"):
        monkeypatch.setattr(import_module("reference_nodes.draft_models.candidates"), "is_here", local.__eq__)
        assert usual(target)[0] == worth_fetching(candidates(target))[0].name == relative
        assert usual(target, without=[relative])[0] == "smollm2:q4"


def test_smollm3_is_drafted_by_smollm2() -> None:
    for target in ("HuggingFaceTB/SmolLM3-3B:q4", "ggml-org/SmolLM3-3B-GGUF:Q4_K_M", "HuggingFaceTB/SmolLM3-3B"):
        assert usual(target)[0] == "smollm2:q4"


@pytest.mark.parametrize("target", [f"{GRANITE}:q4", f"{GRANITE}-GGUF:Q4_K_M", "ollama:granite3.3:8b"])
@pytest.mark.parametrize("local", ["", "smollm2:q4", LARGER_FALLBACK])
def test_granite_is_drafted_by_its_small_mixture(monkeypatch, target, local):
    monkeypatch.setattr(import_module("reference_nodes.draft_models.candidates"), "is_here", local.__eq__)
    for rows in ((), GRANITE_CURVE):
        assert usual(target, rows=rows)[0] == usual(target, apart=True, rows=rows)[0] == GRANITE_MIXTURE


@pytest.mark.parametrize(
    ("rows", "expected"),
    [((1.0,) * 9, LARGER_FALLBACK), ((1.0, 1.0, 9.0), "smollm2:q4"), ((1.0, 9.0), "smollm2:q4")],
    ids=["cheap rows", "one cheap row", "a stall"],
)
def test_a_large_target_ranks_drafters_by_the_measured_curve(monkeypatch, rows, expected):
    monkeypatch.setattr(probing, "cost_curve_here", lambda *_: rows)
    monkeypatch.setattr(probing, "ensure_model", lambda *_, **__: locate("ngram"))
    assert first_draft("acme/Unknown-70B:q4", room=10**10)[0] == expected


@pytest.mark.parametrize(
    ("local", "seconds_here", "role", "reason"),
    [
        ("", 0.355, Role.DRAFTER, "as without any"),
        ("smollm2:q4", 0.355, Role.DRAFTER, "as with the current drafters"),
        (GRANITE_MIXTURE, 0.355, Role.VERIFIER, "no speedup over the cluster's own drafter"),
        (GRANITE_MIXTURE, float("inf"), Role.DRAFTER, "spare drafter"),
    ],
)
def test_a_joining_drafter_is_compared_with_the_clusters_own(local, seconds_here, role, reason):
    tried = [
        Tried(name, seconds, tuple(position < hits for position in range(100)))
        for name, seconds, hits in (("smollm2:q4", 0.007, 63), (GRANITE_MIXTURE, 0.007, 79))
    ]
    here = SimpleNamespace(seconds=seconds_here, rows=())
    cluster = ClusterLoad(rows=GRANITE_CURVE, local_drafter=local)
    assignment = decide(GRANITE, combine_costs(0.355, here, tried, cluster, candidates(f"{GRANITE}:q4")))
    assert assignment.roles == (role, Role.VOTER)
    assert reason in assignment.why


# ---------------------------------------------------------------- a third machine


def test_third_machine_takes_the_largest_gain() -> None:
    """``alike`` is best on its own, but duplicates the existing drafter's hits. ``else`` complements them."""
    half = tuple(number % 2 == 0 for number in range(30))
    tried = [
        Tried("there", 0.001, half),
        Tried("alike", 0.001, (*half[:28], True, True)),
        Tried("else", 0.001, tuple(number % 4 == 1 for number in range(30))),
    ]
    here = SimpleNamespace(seconds=0.1, rows=(1.0, 1.0))
    costs = combine_costs(0.1, here, tried, ClusterLoad(drafting=("there",)))  # type: ignore[arg-type]
    assert max(costs.added, key=lambda name: costs.added[name]) == "else" and "there" not in costs.added
    alone = combine_costs(0.1, here, tried, ClusterLoad())  # type: ignore[arg-type]
    assert not alone.added and alone.drafts["alike"].acceptance > alone.drafts["else"].acceptance


def test_leader_measurements_are_validated() -> None:
    forward_us = (100_000, 0, 0, 0, 120_000, 0, 0, 0, 180_000)
    cluster = _from_load(LeaderLoad(drafters=(ModelName(name="small"),), crowd=40, forward_us=forward_us), "big")
    assert (cluster.drafting, cluster.crowd) == (("small",), 0.4)
    assert cluster.rows == pytest.approx((1.0, 1.05, 1.1, 1.15, 1.2, 1.35, 1.5, 1.65, 1.8))
    cold = LeaderLoad(crowd=0, forward_us=(37_100, *[0] * 12, 644_500))
    assert _from_load(cold, "t").rows == (), "the warm-up pass is excluded from the row cost"
    assert _from_load(None, "big") == ClusterLoad()
