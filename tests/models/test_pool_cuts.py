"""The graph check accepts a cut only if the split model computes the same as the whole."""

import numpy as np
import pytest

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.llamacpp._pool.check import find_cuts
from dsdpmodels.llamacpp._pool.graph import GraphCheck
from dsdpmodels.llamacpp._pool.view import ViewSource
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
    derived,
    popular_gguf,
)
from tests.models.shared_context import last_logits, open_shared, tokens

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


@pytest.mark.usual("gemma-3-27b")
@pytest.mark.parametrize("name", ["gemma-4-e4b", "qwen3.8-flash-next", "gemma-3-27b"])
def test_models_without_a_cut_say_why(tmp_path, name):
    # llama.cpp knows the attention scale of Gemma 3 27B by its 62 layers.
    deep = derived("gemma-3-12b", "gemma3", [*range(48), *range(14)], {"attention.head_count": 2})
    path = popular_gguf(tmp_path, name, "Q8_0", LAYOUTS.get(name, deep))
    source = ViewSource(path)
    cuts = find_cuts(source)
    assert not cuts.starts and "cannot run alone" in cuts.why_not
    with pytest.raises(UnsupportedModel, match="cannot run alone"):
        open_part(path, range(source.layers // 2))


@pytest.mark.parametrize(("name", "cut"), [("gpt-oss-20b", 5), ("gemma-3-12b", 7), ("smollm3-3b", 6)])
def test_a_view_whose_pattern_of_layers_is_shifted_is_refused(tmp_path, monkeypatch, name, cut):
    """llama.cpp loads these without an error, and computes other logits."""
    monkeypatch.setattr(ViewSource, "_shifted_keys", lambda *_: {})
    source = ViewSource(deep_gguf(tmp_path, name))
    with pytest.raises(UnsupportedModel, match="differently"):
        GraphCheck(source.path).ports(range(cut, source.layers))
