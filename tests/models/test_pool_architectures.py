"""Every architecture of the pinned llama.cpp pools with the whole model's logits, or is refused before it is loaded.

llama.cpp would end this process on a view or a pass that it cannot handle.
"""

import numpy as np
import pytest

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.llamacpp._pool import model as pool_model
from dsdpmodels.llamacpp._pool.view import ViewSource
from dsdpmodels.llamacpp._support import refusal
from dsdpmodels.llamacpp.model import Row
from tests.models.architectures import NOT_SERVED, architectures, tiny_gguf
from tests.models.pools import one_checker, open_part, open_pool
from tests.models.shared_context import TOLERANCE, RandomSessions, error, last_logits, open_shared, tokens

pytest.importorskip("xllamacpp")

GENERATIVE = [family for family in architectures() if family not in NOT_SERVED]
WITHOUT_CUTS = {
    **dict.fromkeys(("arwkv7", "hrm_text", "kimi-k3", "rwkv7", "talkie"), "more of the earlier layers"),
    **dict.fromkeys(("baichuan", "minicpm3", "minimax-01"), "differently"),
    "gemma3n": "read the tokens",
    "graniteswitch": "lookup of token embeddings",
    "plamo3": "does not name its logits",
    "qwen3tts": "llama.cpp refuses it",
}
SPARSE = {
    **dict.fromkeys(("deepseek32", "dots3note", "glm-dsa", "glm5-next", "hy_v4", "qwen4exp"), 32),
    "deepseek4": 8,
    "minimax-m3": 2,
}
"""The positions or blocks that an indexer selects: far fewer than the texts have."""
FLASH_TOLERANCE = 0.01
"""Flash attention rounds differently."""


@pytest.mark.parametrize("family", NOT_SERVED)
def test_architectures_that_cannot_be_targets_are_refused_by_their_keys(family):
    keys = {f"{family}.{key}": value for key, value in NOT_SERVED[family].items()}
    assert family in architectures() and refusal({"general.architecture": family} | keys)


def _plain_logits(model, text):
    """Return the last logits with llama.cpp's own defaults: one sequence, and flash attention."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(model, "batch_invariant", True)
        context = model.open(512, 1, len(text), snapshots=0)
    context.decode([Row(token, at, (0,), True) for at, token in enumerate(text)])
    return context.logits(len(text) - 1)


@pytest.mark.usual("glm4", "deepseek4", "minimax-m3", "qwen4exp", "kimi-k3")
@pytest.mark.parametrize("family", GENERATIVE)
def test_an_architecture_pools_exactly_or_is_refused(tmp_path, monkeypatch, family):
    path, text = tiny_gguf(tmp_path, family), tokens(100)
    source, whole = ViewSource(path), open_shared(path)
    expected = last_logits(whole, "a", text[:60])  # One micro-batch, so that the bits are the same.
    assert not refusal({"general.architecture": family}) and np.isfinite(expected).all() and expected.std() > 0.01
    assert error(last_logits(whole, "b", text), _plain_logits(whole._engine.shared.model, text)) < FLASH_TOLERANCE
    with one_checker(source) as checker:
        cuts = checker.cuts()
        if family in WITHOUT_CUTS:
            assert not cuts.starts and WITHOUT_CUTS[family] in cuts.why_not
            monkeypatch.delattr(pool_model, "load_view")
            with pytest.raises(UnsupportedModel, match="It cannot be pooled"):
                open_part(path, range(source.layers // 2))
            target = whole  # It must still serve several sessions on one machine.
        else:
            assert cuts.starts, cuts.why_not
            for cut in cuts.starts:
                assert last_logits(open_pool(path, [cut])[0], "a", text[:60]).tobytes() == expected.tobytes(), cut
            first = cuts.starts[0]
            shortest_middle = [cut for cut in cuts.starts if cut >= first + cuts.min_layers][:1]
            target, _ = open_pool(path, [first, *shortest_middle], swap_positions=192)
    target.image_hidden = None  # The random images have another width.
    errors = RandomSessions(target, 1, longest=120, reference=whole).run(3)
    tolerance = FLASH_TOLERANCE if whole._engine.shared.model.separate_caches else TOLERANCE
    assert len(errors) > 20 and errors.max() < tolerance and not target.pop_lost()


@pytest.mark.usual("minimax-m3-alone", "minimax-m3-pooled")
@pytest.mark.parametrize("mode", ["alone", "pooled"])
@pytest.mark.parametrize("family", SPARSE)
def test_sparse_attention_selects_the_positions_that_a_single_sequence_would(tmp_path, family, mode):
    path, text = tiny_gguf(tmp_path, family, {"attention.indexer.top_k": SPARSE[family]}, "sparse"), tokens(120)
    whole, dense = open_shared(path), open_shared(tiny_gguf(tmp_path, family))
    target = whole if mode == "alone" else open_pool(path, [4])[0]
    assert error(last_logits(target, "z", text), last_logits(dense, "z", text)) > FLASH_TOLERANCE
    errors = RandomSessions(target, 1, longest=160, reference=whole).run(6)
    assert np.quantile(errors, 0.75) < TOLERANCE  # Rounding changes a few selections.


@pytest.mark.usual("lfm2")
@pytest.mark.parametrize("family", ["lfm2", "deepseek4"])
def test_uneven_passes_keep_the_window_of_a_recurrent_model(tmp_path, family):
    """Without snapshots, the sessions of a pass are not filled to the same length."""
    target = open_shared(tiny_gguf(tmp_path, family, {"attention.sliding_window": 32}), snapshots=0)
    errors = RandomSessions(target, 2, reference=target).run(25)
    assert errors.max() < TOLERANCE


def test_default_settings_compute_sparse_attention(tmp_path):
    path, text = tiny_gguf(tmp_path, "minimax-m3", {"attention.indexer.top_k": 2}), tokens(120)
    target = open_shared(path, compute=Compute("llama.cpp", "cpu", 1))
    assert error(last_logits(target, "a", text), _plain_logits(target._engine.shared.model, text)) < FLASH_TOLERANCE
