"""A setting that changes the output is applied or refused, whichever engine runs the model."""

import json

import numpy as np
import pytest
import torch

from dsdplab.bench._published import read_entries
from dsdplab.bench.random_models import VOCABULARY, random_model, write_folder
from dsdpmodels.base import TreeRequest, UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.files.gguf_files import GgufFile
from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import Text, vocabulary
from dsdpmodels.llamacpp._support import ARCHITECTURE_KEYS
from dsdpmodels.llamacpp.library import load_library, pop_errors
from dsdpmodels.loading import load_target
from tests.models.block_families import FILES, LONGROPE, TEXT
from tests.models.popular_gguf import contents_of, derived
from tests.models.random_folders import write_random_model
from tests.models.stacks import logits_of, relative_error, target_of
from tests.support.tiny_gguf import write_contents

LONG_FACTORS = np.minimum(1.25 ** np.arange(24), 32).astype(np.float32)


def gguf_with(path, name, keys, tensors=()):
    usual_keys, usual_tensors = contents_of(FILES[name])
    return locate(str(write_contents(path, usual_keys | keys, usual_tensors | dict(tensors))))


def with_limit(files, engine, max_context):
    return load_target(files, 4096, max_context, compute=Compute(engine, "cpu", 1))


@pytest.mark.parametrize("engine", ["own", "llama.cpp", "torch"])
def test_suppressed_tokens_are_never_generated(tmp_path, engine):
    def load(name, ids):
        if engine != "torch":
            files = gguf_with(tmp_path / f"{name}.gguf", "granite", {"tokenizer.ggml.suppress_tokens": ids})
            return target_of(files, engine=engine)
        folder = write_random_model("llama", tmp_path / name)
        (folder / "generation_config.json").write_text(json.dumps({"suppress_tokens": ids}))
        return target_of(locate(str(folder)), engine=engine)

    plain = load("plain", None)
    suppressing = load("suppressing", [300, 7])
    expected = logits_of(plain, TEXT[:8])
    expected[:, [7, 300]] = -np.inf
    assert np.array_equal(logits_of(suppressing, TEXT[:8]), expected)
    assert suppressing.profile != plain.profile
    if engine == "own":  # With a grammar, it computes only some logits.
        (rows,) = suppressing.score([TreeRequest("a", TEXT[:8])])
        assert np.array_equal(rows.masked(0, np.arange(VOCABULARY) < 9)[:9], expected[-1, :9])


def test_malformed_suppressed_tokens_are_refused(tmp_path):
    with pytest.raises(UnsupportedModel, match="list of token ids"):
        target_of(gguf_with(tmp_path / "m.gguf", "granite", {"tokenizer.ggml.suppress_tokens": ["a"]}))


def test_llama_cpp_takes_over_only_for_keys_that_it_knows(tmp_path):
    known = gguf_with(tmp_path / "known.gguf", "granite", {"granite.rope.scaling.attn_factor": 1.5})
    assert "llama.cpp" in target_of(known, engine="auto").profile.kernels
    with pytest.raises(UnsupportedModel, match=r"rope\.future_factor"):
        target_of(gguf_with(tmp_path / "unknown.gguf", "granite", {"granite.rope.future_factor": 2.0}), engine="auto")


def test_llama_cpp_does_not_take_over_for_a_key_of_another_architecture(tmp_path):
    with pytest.raises(UnsupportedModel, match="final_logit_softcapping"):
        target_of(gguf_with(tmp_path / "cap.gguf", "granite", {"granite.final_logit_softcapping": 2.0}), engine="auto")
    no_effect = gguf_with(tmp_path / "window.gguf", "granite", {"granite.attention.sliding_window": 4096})
    assert "llama.cpp" in target_of(no_effect, engine="auto").profile.kernels


@pytest.mark.slow
def test_table_of_architecture_keys_matches_llama_cpp(tmp_path):
    """llama.cpp fails to load a file if it reads a key and finds the wrong type."""
    library = load_library()
    for architecture, name in {entry["architecture"]: n for n, entry in read_entries("gguf.jsonl").items()}.items():
        keys, tensors = contents_of(derived(name, "qwen2", range(6)))
        for key, readers in ARCHITECTURE_KEYS.items():
            path = write_contents(tmp_path / "m.gguf", keys | {f"{architecture}.{key}": "text"}, tensors)
            model = library.llama_model_load_from_file(bytes(path), library.llama_model_default_params())
            library.llama_model_free(model)
            errors = pop_errors()
            assert bool(model) != (architecture in readers), (architecture, key, errors)


@pytest.mark.parametrize("engine", ["own", "torch"])
def test_the_context_limit_chooses_a_folders_longrope_factors(tmp_path, engine):
    rope = LONGROPE | {"long_factor": LONG_FACTORS.tolist()}
    model = random_model("phi3", rope_parameters=rope, original_max_position_embeddings=64)
    write_folder(model, tmp_path)
    profiles = set()
    for limit in (64, 65):  # transformers chooses by the length of the whole text.
        with torch.inference_mode():
            expected = model(input_ids=torch.tensor([TEXT[:limit]])).logits[0, :30].numpy()
        target = with_limit(locate(str(tmp_path)), engine, limit)
        assert target.max_context == limit
        assert relative_error(logits_of(target, TEXT[:30]), expected) < 3e-3
        profiles.add(target.profile)
    assert len(profiles) == 2


@pytest.mark.parametrize(("original", "limit"), [(100, 100), (600, 2000)])
def test_llama_cpp_chooses_longrope_factors_regardless_of_its_cache_size(tmp_path, original, limit):
    """Its first cache has 256 or 512 cells, which is on the other side of `original`."""
    keys = {"phi3.rope.scaling.original_context_length": original}
    files = gguf_with(tmp_path / "m.gguf", "phi-4-mini", keys, {"rope_factors_long.weight": LONG_FACTORS})
    expected = logits_of(with_limit(files, "own", limit))
    assert relative_error(logits_of(with_limit(files, "llama.cpp", limit)), expected) < 0.025


def test_a_header_without_its_rope_factors_is_accepted(tmp_path):
    files = gguf_with(tmp_path / "m.gguf", "gemma-4-31b", {}, {"rope_freqs.weight": np.zeros(64, np.float32)})
    assert "must be positive" in files.refusal
    assert GgufFile(files.gguf, alone=True).refusal == ""


@pytest.mark.parametrize("engine", ["own", "torch"])
def test_an_added_token_without_an_embedding_is_plain_text(tmp_path, engine):
    folder = write_random_model("llama", tmp_path)
    token = "<image_soft_token>"
    expected = vocabulary(folder), Text(folder).encode(token)
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    tokenizer["added_tokens"].append(tokenizer["added_tokens"][0] | {"id": VOCABULARY, "content": token})
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    assert (vocabulary(folder), Text(folder).encode(token)) == expected
    assert target_of(locate(str(folder)), engine=engine).vocab_size == VOCABULARY
    (folder / "chat_template.jinja").write_text(token)
    with pytest.raises(UnsupportedModel, match="don't belong together"):
        target_of(locate(str(folder)), engine=engine)


@pytest.mark.parametrize(("name", "strips"), [("Gemma", False), ("Phi3", True), ("phi-3.5-mini", True)])
def test_phi_3_control_tokens_swallow_whitespace(tmp_path, name, strips):
    text = Text(gguf_with(tmp_path / "m.gguf", "gemma-3", {"general.name": name}).path)
    assert (text.encode("<eos>\n the") == text.encode("<eos>the")) == strips
