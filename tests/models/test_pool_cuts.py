"""The graph check accepts a cut only if the split model computes the same as the whole."""

import hashlib
import shutil
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from dsdplab.bench._gguf_writer import write_file
from dsdpmodels._pooling import check_pool_layers, estimate_pool
from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.files._gguf.tensor_types import tensor_types
from dsdpmodels.files.models_store import locate
from dsdpmodels.llamacpp._pool import stream, view
from dsdpmodels.llamacpp._pool.check import Cuts, find_cuts
from dsdpmodels.llamacpp._pool.graph import GraphCheck
from dsdpmodels.llamacpp._pool.view import EMBEDDINGS, ViewSource
from dsdpmodels.llamacpp.library import library_version
from tests.models.architectures import WIDTH, tiny_gguf
from tests.models.pools import deep_gguf, open_part, open_pool
from tests.models.popular_gguf import (
    ATTENTION,
    DENSE,
    EXPERTS,
    HEAD_NORMS,
    LAYOUTS,
    MIXTURE,
    NORMS,
    SANDWICH,
    SHARED,
    WINDOW,
    Layout,
    contents_of,
    popular_gguf,
)
from tests.models.shared_context import FAST, TOLERANCE, error, last_logits, open_shared, tokens

pytest.importorskip("xllamacpp")

TIED = "token_embd.:512x256 output_norm.:256 "
LAYER_NORM = {"attention.layer_norm_epsilon": 1e-5}
POST_NORMS = "post_attention_norm.:256 post_ffw_norm.:256 "
GPT = (
    NORMS + "attn_norm.bias:256 ffn_norm.bias:256 attn_qkv.:768x256 attn_qkv.bias:768 attn_output.:256x256 "
    "attn_output.bias:256 ffn_up.:256x256 ffn_up.bias:256 ffn_down.:256x256 ffn_down.bias:256"
)
ALL_HEADS = {"attention.head_count_kv": 4}
COHERE = LAYER_NORM | {"logit_scale": 0.5}
PARALLEL = "attn_norm.:256 " + ATTENTION + DENSE
BIASED = TIED + "output_norm.bias:256 "
OLMO = "attn_q_norm.:256 attn_k_norm.:"
ANY = [*range(1, 8)]


def family(name, splitter, keys, layers, *top):
    return Layout(name, splitter, keys, (layers * 8)[:8], *top)


# fmt: off
OTHER_FAMILIES = {each.family: (each, cuts) for each, cuts in [
    (family("gemma2", "gemma3", WINDOW, [SANDWICH + ATTENTION + DENSE], TIED), [2, 3, 4, 5, 6]),
    (family("olmo2", "olmo", {}, [POST_NORMS + ATTENTION + DENSE + OLMO + "128"]), ANY),
    (family("exaone4", "exaone4", WINDOW, [POST_NORMS + ATTENTION + HEAD_NORMS + DENSE]), ANY),
    (family("command-r", "command-r", COHERE, [PARALLEL], TIED), ANY),
    (family("cohere2", "command-r", COHERE | WINDOW, [PARALLEL], TIED), [4, 5, 6]),
    (family("minicpm", "default", {}, [NORMS + ATTENTION + DENSE]), []),  # Its residual scale depends on the depth.
    (family("gpt2", "gpt-2", LAYER_NORM | ALL_HEADS, [GPT], BIASED + "position_embd.:4096x256"), ANY),
    (family("bloom", "bloom", LAYER_NORM | ALL_HEADS, [GPT],
            BIASED + "token_embd_norm.:256 token_embd_norm.bias:256"), ANY),
    (family("olmoe", "olmo", MIXTURE | ALL_HEADS,
            [NORMS + ATTENTION.replace(":128x", ":256x") + EXPERTS + OLMO + "256"]), ANY),
    (family("llama4", "llama4", MIXTURE | {"interleave_moe_layer_step": 2, "expert_count": 16},
            [NORMS + ATTENTION + part for part in (DENSE, EXPERTS.replace(":4x", ":16x") + SHARED)]), [4]),
]}
"""Families that the check was not developed with, each with the cuts that it accepts."""
# fmt: on


@pytest.mark.usual("minicpm", "gpt2")
@pytest.mark.parametrize("name", OTHER_FAMILIES)
def test_accepted_cuts_of_other_families_give_identical_logits(tmp_path, name):
    layout, expected = OTHER_FAMILIES[name]
    path, text = popular_gguf(tmp_path, name, "F32", layout), tokens(48)  # more than a window
    cuts, whole = find_cuts(ViewSource(path)), last_logits(open_shared(path), "a", text)
    assert cuts.starts == expected and np.isfinite(whole).all()
    for cut in cuts.starts[::2]:
        assert last_logits(open_pool(path, [cut])[0], "a", text).tobytes() == whole.tobytes(), cut


def test_a_model_with_per_layer_embeddings_is_refused_with_the_reason(tmp_path):
    path = popular_gguf(tmp_path, "gemma-4-e4b", "Q8_0")
    assert not find_cuts(ViewSource(path)).starts
    with pytest.raises(UnsupportedModel, match=r"its layers read the tokens.*It cannot be pooled"):
        open_part(path, range(2))


@pytest.mark.parametrize(("family", "first"), [("deepseek4", 2), ("qwen4exp", 3)])
def test_layers_that_read_tokens_stay_on_the_first_stage(tmp_path, family, first):
    check = GraphCheck(tiny_gguf(tmp_path, family))
    assert check.ports(range(first + 1)).entry == "" and check.ports(range(first, 8)).entry == "hc_init"
    with pytest.raises(UnsupportedModel, match=f"layer {first - 1} reads the tokens"):
        check.ports(range(first - 1, 8))


@pytest.mark.parametrize("family", ["deepseek4", "qwen4exp"])
def test_the_graph_reveals_layers_that_read_tokens_if_the_keys_do_not(tmp_path, monkeypatch, family):
    monkeypatch.setattr(ViewSource, "_shifted_keys", lambda *_: {})
    monkeypatch.setattr(view, "token_layers", lambda _: frozenset())
    with pytest.raises(UnsupportedModel, match="read the tokens"):
        GraphCheck(tiny_gguf(tmp_path, family))


def test_gemma_3_27b_keeps_its_attention_scale_in_a_pool(tmp_path, monkeypatch):
    """llama.cpp knows that scale by the model's 62 layers."""
    keys = {"block_count": 62, "attention.key_length": 32, "attention.value_length": 32}
    path, text = tiny_gguf(tmp_path, "gemma3", keys), tokens(48)
    target, _ = open_pool(path, [20, 41])
    assert error(last_logits(target, "a", text), last_logits(open_shared(path), "a", text)) < TOLERANCE
    right = ViewSource._factors
    for wrong in (lambda *_: {}, lambda *given: dict.fromkeys(right(*given), 0.5)):
        monkeypatch.setattr(ViewSource, "_factors", wrong)
        with pytest.raises(UnsupportedModel, match="differently"):
            GraphCheck(path).ports(range(20))


@pytest.mark.usual("Q2_0")
@pytest.mark.parametrize("name", ["Q1_0", "Q2_0", "Q4_K", "Q6_K", "IQ4_XS", "F16", "BF16"])
def test_the_first_stage_reads_embeddings_of_any_type(tmp_path, name):
    import gguf

    kind, *sizes = next(each for each in tensor_types().values() if each.kind.name == name)
    with pytest.MonkeyPatch.context() as writing:  # The package lacks Q2_0.
        writing.setattr(gguf, "GGMLQuantizationType", {name: kind})
        writing.setitem(gguf.GGML_QUANT_SIZES, kind, tuple(sizes))
        path = write_file(tmp_path / "model.gguf", *contents_of(LAYOUTS["qwen3-8b"]), {EMBEDDINGS: name})
    expected = last_logits(open_shared(path), "a", tokens(20))
    assert last_logits(open_pool(path, [2])[0], "a", tokens(20)).tobytes() == expected.tobytes()


def test_cuts_that_0_10_0_stored_are_found_again(tmp_path, monkeypatch):
    source = ViewSource(tiny_gguf(tmp_path, "mimo2"))
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    header = hashlib.sha256(source.view(range(source.layers)).header).hexdigest()
    stored = tmp_path / "probes" / hashlib.sha256(f"cuts 1 {library_version()} True {header}".encode()).hexdigest()[:32]
    stored.parent.mkdir()
    stored.write_text('{"starts": [], "min_layers": 2, "why_not": "its graph has 0 nodes named l_out-3"}')
    assert find_cuts(source) == Cuts([2, 3, 4, 5, 6], 2)


def test_a_machine_learns_the_size_of_a_row_and_whether_it_can_load_a_range(tmp_path, monkeypatch):
    files = locate(str(tiny_gguf(tmp_path, "deepseek4")))
    assert estimate_pool(files, FAST).row_bytes == 4 * 4 * WIDTH
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    with pytest.raises(UnsupportedModel, match="can begin at layer 0, 3, 4, 5"):
        check_pool_layers(files, range(1, 8), FAST)
    if sys.platform == "linux":
        check_pool_layers(files, range(4), FAST)
    monkeypatch.setattr(stream, "sys", SimpleNamespace(platform="darwin"))
    with pytest.raises(ModelError, match="temporary copy"):
        check_pool_layers(files, range(4), FAST)


@pytest.mark.parametrize(("name", "cut"), [("gpt-oss-20b", 5), ("gemma-3-12b", 7), ("smollm3-3b", 6)])
def test_a_view_whose_pattern_of_layers_is_shifted_is_refused(tmp_path, monkeypatch, name, cut):
    """llama.cpp loads these without an error, and computes other logits."""
    monkeypatch.setattr(ViewSource, "_shifted_keys", lambda *_: {})
    source = ViewSource(deep_gguf(tmp_path, name))
    with pytest.raises(UnsupportedModel, match="differently"):
        GraphCheck(source.path).ports(range(cut, source.layers))
