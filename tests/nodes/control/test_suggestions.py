"""The suggested models agree with the facts about published files, and fit the machines."""

import math
from dataclasses import asdict

import pytest
from gguf import GGML_QUANT_SIZES, GGMLQuantizationType
from hypothesis import given
from hypothesis import strategies as st

from dsdplab.bench._published import Header, by_tensor, read_entries
from dsdpmodels._gpu.detection import Card
from dsdpmodels._head_selection import PUBLISHED
from dsdpmodels._memory_check import BYTES_4BIT, BYTES_16BIT
from dsdpmodels.compute import NO_GPU, Compute
from dsdpmodels.files._companion_names import GGUF_ARCHITECTURES
from dsdpmodels.files._hub.cache import DEFAULT_QUANTIZATION
from dsdpmodels.files._model_name import ModelName
from reference_nodes._display.status_view import StatusView
from reference_nodes.cli import _suggested_models
from reference_nodes.control import _model_advice
from reference_nodes.control._suggestions import DRAFT_HEAD, IMAGES, MIN_TOKENS_PER_S, MODELS, Hardware, suggest
from reference_nodes.draft_models.sizes import size_of_config

GB = 1e9
MACHINES = st.builds(Hardware, st.floats(0, 64 * GB), st.floats(1, 100 * GB), st.sampled_from([0, 0, 8 * GB]))


def sizes(model):
    return pytest.approx((model.parameters, model.download_bytes, model.token_bytes), rel=0.01)


@pytest.mark.parametrize("model", [each for each in MODELS if each.tested], ids=lambda each: each.name)
def test_folder_facts_match_the_corpus(model):
    entry = read_entries("folders.jsonl")[ModelName.parse(model.name).hub.repository]
    assert entry["source"].startswith("its Hugging Face repository")
    size = size_of_config(entry["config"])
    assert (size.parameters, size.parameters * BYTES_16BIT, size.active * BYTES_4BIT) == sizes(model)
    assert (IMAGES in model.features) == ("vision_config" in entry["config"])
    assert model.splits and DRAFT_HEAD not in model.features


@pytest.mark.parametrize("model", [each for each in MODELS if not each.tested], ids=lambda each: each.name)
def test_gguf_facts_match_the_corpus(model):
    hub = ModelName.parse(model.name).hub
    publisher, name = hub.repository.lower().removesuffix("-gguf").split("/")
    entries = read_entries("gguf.jsonl")
    entry = entries.get(f"{publisher}:{name}") or entries[name.removesuffix("-it")]
    (types,) = (
        by_tensor(each) for key, each in entry["types"].items() if key.endswith(hub.file or DEFAULT_QUANTIZATION)
    )
    keys, shapes = entry["keys"], Header.published(entry["name"]).shapes()
    lookup_tables = {"per_layer_token_embd.weight", *["token_embd.weight"] * ("output.weight" in shapes)}
    stored = read = 0
    for tensor, shape in shapes.items():
        block, size = GGML_QUANT_SIZES[GGMLQuantizationType[types.get(tensor, "F32")]]
        size *= math.prod(shape) / block
        stored += size
        if tensor not in lookup_tables:
            read += size * (keys["expert_used_count"] / keys["expert_count"] if "_exps" in tensor else 1)
    assert (sum(map(math.prod, shapes.values())), stored, read) == sizes(model)
    is_unified = entry["name"] == "gemma-4-12b"  # Its image input differs from the rest of its family's.
    assert (IMAGES in model.features) == (entry["architecture"] in GGUF_ARCHITECTURES and not is_unified)
    assert (DRAFT_HEAD in model.features) == (name in map(str.lower, PUBLISHED))
    assert model.splits == (not keys.get("attention.shared_kv_layers"))


@given(st.lists(MACHINES, max_size=4))
def test_suggestions_are_few_and_fit(machines):
    found = suggest(machines)
    assert found == suggest(machines[::-1]) == sorted(found, key=lambda each: -each.model.parameters)
    assert len(found) <= 7 and (not found or any(each.model.tested for each in found))
    largest = sorted((each.memory_bytes for each in machines), reverse=True)
    for each in found:
        needed, count = each.model.memory_bytes, each.num_machines
        if each.tokens_per_s is None:
            assert needed <= max(machine.gpu_bytes for machine in machines)
        else:
            assert sum(largest[: count - 1]) - 1 < needed <= sum(largest[:count]) + 1
            assert each.tokens_per_s >= MIN_TOKENS_PER_S and (count == 1 or each.model.splits)


def test_a_split_model_takes_the_time_of_all_its_parts():
    model = MODELS[0]
    halves = [Hardware(model.memory_bytes / 2, rate * model.token_bytes) for rate in (10, 40)]
    assert suggest(halves[:1])[0].model != model
    first = suggest(halves)[0]
    assert (first.model, first.num_machines, first.tokens_per_s) == (model, 2, pytest.approx(16))


def test_only_valid_reports_of_unrestricted_nodes_count():
    good = asdict(Hardware(GB, 2 * GB, 3 * GB))
    reports = [good, None, "text", *(good | {"bytes_per_s": each} for each in (0, -1, math.nan, "fast"))]
    documents = [{"node": str(number), "up": {"hardware": each}} for number, each in enumerate(reports)]
    documents += [documents[0], documents[0] | {"node": "limited", "certified_roles": ["verifier"]}, {}]
    assert _model_advice.reported_hardware(map(StatusView, documents)) == [Hardware(**good)]


@pytest.mark.parametrize(
    ("name", "shared", "device", "expected"),
    [
        ("CUDA0", False, "auto", 850),
        ("Metal", True, "auto", 600),
        ("Iris", True, "auto", 0),
        ("CUDA0", False, "cpu", 0),
    ],
)
def test_a_gpu_counts_if_it_would_be_used(monkeypatch, name, shared, device, expected):
    monkeypatch.delenv(NO_GPU)
    monkeypatch.setattr(_model_advice, "BANDWIDTH_PROBE_VALUES", 1 << 16)
    monkeypatch.setattr(_model_advice, "llama_cpp_finds_gpu", lambda: True)
    monkeypatch.setattr(_model_advice, "llama_cpp_card", lambda _: Card(name, 1000, shared, ""))
    assert _model_advice.local_hardware(Compute(device=device)).gpu_bytes == expected


def test_the_table_fits_a_terminal(monkeypatch, capsys, tmp_path):
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    monkeypatch.setattr(_suggested_models, "_cluster_hardware", lambda: [Hardware(4 * GB, 20 * GB, 2 * GB)] * 2)
    monkeypatch.setattr(_suggested_models, "is_here", "smollm2-1.7b:q4".__eq__)
    _suggested_models.print_suggestions([], Compute())
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 80
    assert {
        "HuggingFaceTB/SmolLM3-3B:q4 * 6.2 GB ~10 yes - -",
        "unsloth/Qwen3.5-4B-GGUF:UD-Q4_K_XL 2.9 GB ~7 yes yes -",
        "smollm2-1.7b:q4 * done GPU - - -",
        "ibm-granite/granite-3.3-8b-instruct:q4 would be split across 2 machines.",
    } <= {" ".join(line.split()) for line in lines}
