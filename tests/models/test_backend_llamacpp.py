"""llama.cpp as a backend: small random models of several families, against one-token decoding and transformers."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import numpy as np
import pytest

from dsdplab.bench.random_models import VOCABULARY as VOCAB
from dsdplab.bench.random_models import random_model
from dsdpmodels.base import (
    BadRequest,
    CacheFull,
    ContextFull,
    ExpandRequest,
    TreeRequest,
    UnsupportedModel,
    keeps_prefixes,
)
from dsdpmodels.compute import Compute
from dsdpmodels.files._gguf.conversion_cache import sha256_of
from dsdpmodels.files._gguf.reader import read_gguf
from dsdpmodels.llamacpp import _probe, library, loading, open_draft, open_target, state_bytes
from dsdpmodels.llamacpp.devices import PROCESSOR
from dsdpmodels.llamacpp.model import Context, Model
from dsdpmodels.llamacpp.target import LlamaCppTarget
from tests.models.batch_invariance import check_batch_invariance

pytest.importorskip("xllamacpp")
ONE_THREAD, TWO_THREADS = Compute(threads=1), Compute(threads=2)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("gguf")


@pytest.fixture(autouse=True)
def probed_once(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Cache the probe's result, as for large models."""
    monkeypatch.setenv("DSDP_HOME", str(folder / "home"))
    monkeypatch.setattr(_probe, "MIN_CACHED_MODEL_BYTES", 0)


def write(folder: Path, family: str, kind: str) -> Path:
    """The random model of a family, written once."""
    from dsdplab.bench.hf_gguf import write_gguf_of

    path = folder / f"{family}-{kind}.gguf"
    if not path.exists():
        write_gguf_of(model_of(family), path, kind)
    return path


model_of = cache(random_model)


def target_of(
    path: Path, compute: Compute = ONE_THREAD, cells: int = 1 << 14, context: int = 1 << 13
) -> LlamaCppTarget:
    return open_target(path, path.stem, compute, cells, context)


def tokens(count: int, seed: int = 1) -> list[int]:
    return np.random.default_rng(seed).integers(0, VOCAB, count).tolist()


@pytest.mark.usual("qwen3_moe-Q4_K-threads4", "phi3-Q8_0-threads3")
@pytest.mark.parametrize(
    ("family", "kind", "threads"),
    [
        ("llama", "Q4_K", ONE_THREAD),
        ("qwen3", "F16", ONE_THREAD),
        ("gemma3_text", "BF16", ONE_THREAD),
        ("phi3", "Q8_0", ONE_THREAD),
        ("qwen3_moe", "Q4_K", ONE_THREAD),
        ("gpt_oss", "Q4_K", ONE_THREAD),
    ],
)
def test_logits_match_sequential_decoding(folder: Path, family: str, kind: str, threads: Compute) -> None:
    path = write(folder, family, kind)
    target = target_of(path, threads, cells=1536)  # room for three of four sessions
    assert check_batch_invariance(target, target_of(path), seed=1, rounds=5, longest=60) > 50
    assert target.counters.evictions > 0
    assert target.profile.identical


@pytest.mark.parametrize("family", ["llama", "qwen3", "phi3", "qwen3_moe"])
def test_cache_size_matches_its_estimate(folder: Path, family: str) -> None:
    """Qwen3 and gpt-oss have heads wider than their share of the embedding."""
    path = write(folder, family, "F16")
    each, session = state_bytes(read_gguf(path)[0])
    assert Model(library.load_library(), path, PROCESSOR).position_bytes == pytest.approx(each, abs=24) and not session


@pytest.mark.usual("llama", "qwen3_moe")
@pytest.mark.parametrize("family", ["llama", "qwen3", "gemma3_text", "phi3", "qwen3_moe"])
def test_tokens_match_transformers(folder: Path, family: str) -> None:
    import torch

    prompt = tokens(60)
    target = target_of(write(folder, family, "F32"))
    (rows,) = target.score([TreeRequest("s", prompt[:1], prompt[1:], range(len(prompt) - 1))])
    ours = np.stack([rows.row(node) for node in range(len(prompt))])
    with torch.no_grad():
        theirs = model_of(family)(torch.tensor([prompt])).logits[0].numpy()
    error = np.abs(ours - theirs).max(1)
    # The float16 cache occasionally flips a router's choice between nearly tied experts.
    assert np.median(error) < 0.02 and (error > 0.05).sum() <= (family == "qwen3_moe")
    first, second = np.sort(theirs)[:, :-3:-1].T
    clear = first - second > 2 * error
    assert clear.sum() > 50 and np.array_equal(ours.argmax(1)[clear], theirs.argmax(1)[clear])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "kind", "threads"),
    [("gemma3_text", "BF16", ONE_THREAD), ("phi3", "Q8_0", ONE_THREAD), ("phi3", "Q8_0", TWO_THREADS)],
)
def test_a_long_session_keeps_its_bits(folder: Path, family: str, kind: str, threads: Compute) -> None:
    """At 256 positions another attention takes over for single rows, at 512 the cache is moved."""
    target, prompt = target_of(write(folder, family, kind), threads), tokens(700)
    target.prefill("grows", prompt[:240], 300)
    plain = target_of(write(folder, family, kind))
    for end in (241, 256, 257, 258, 511, 512, 513, 700):
        (whole,) = plain.score([TreeRequest("whole", prompt[: end - 3], prompt[end - 3 : end], range(3))])
        (alone,) = target.score([TreeRequest("grows", prompt[:end])])
        assert alone.row(0).tobytes() == whole.row(3).tobytes(), end
    assert target.counters.rows == 700 and target.cached("grows", prompt) == 700
    assert target.profile == plain.profile


def test_committed_tokens_are_not_recomputed(folder: Path) -> None:
    target, prompt = target_of(write(folder, "llama", "Q4_K")), tokens(20)
    assert target.prefill("s", prompt, 8) == 8 and target.prefill("s", prompt, 100) == 20
    rows = target.counters.rows
    target.score([TreeRequest("s", prompt, [7, 8, 9, 10], [0, 0, 2, 3])])
    assert target.counters.rows == rows + 4  # the end of the prefix was asked for by the last prefill
    target.score([TreeRequest("s", [*prompt, 8, 9], [11], [0])])
    assert target.counters.rows == rows + 5  # the deepest branch stayed, with its logits


def test_session_forks_from_another(folder: Path) -> None:
    target, prompt = target_of(write(folder, "llama", "Q4_K")), tokens(60)
    target.prefill("old", prompt[:50], 50)
    target.prefill("new", tokens(20, 2), 20)
    free, rows = target.free_slots, target.counters.rows
    assert keeps_prefixes(target)
    target.rename("old", "new")
    target.rename("unknown", "other")
    assert (target.cached("old", prompt), target.cached("new", prompt)) == (0, 50) and target.free_slots > free
    (adopted,), (alone,) = (target.score([TreeRequest(key, prompt)]) for key in ("new", "alone"))
    assert target.counters.rows == rows + 10 + 60 and adopted.row(0).tobytes() == alone.row(0).tobytes()


def test_rename_with_a_length_shrinks_the_cache(folder: Path) -> None:
    target = target_of(write(folder, "llama", "Q4_K"))
    prompt = tokens(600)
    target.prefill("long", prompt, 600)
    free = target.free_slots
    target.rename("long", "long", 300)
    assert target.cached("long", prompt) == 300 and target.free_slots > free
    (kept,), (alone,) = (target.score([TreeRequest(key, prompt[:310])]) for key in ("long", "alone"))
    assert kept.row(0).tobytes() == alone.row(0).tobytes()


def test_a_tree_of_any_size(folder: Path) -> None:
    """More leaves than sequences, more rows than a forward."""
    target, prompt = target_of(write(folder, "qwen3", "F16")), tokens(9)
    drafts, parents = tokens(150, 2), [0] * 100 + list(range(30, 80))
    (rows,) = target.score([TreeRequest("s", prompt, drafts, parents)])
    assert len(rows) == 151
    alone = target_of(write(folder, "qwen3", "F16"))
    for node in (0, 1, 100, 101, 150):
        above = [drafts[parents[node - 1] - 1]] if node > 100 else []
        path = [*prompt, *above, *drafts[max(node - 1, 0) : node]]
        assert rows.row(node).tobytes() == alone.score([TreeRequest("s", path)])[0].row(0).tobytes()


def test_refusals_leave_everything_as_it_was(folder: Path) -> None:
    path = write(folder, "llama", "Q4_K")
    target, prompt = target_of(path, cells=1024, context=700), tokens(701)
    target.prefill("a", prompt[:600], 600)
    before = target.counters.rows
    with pytest.raises(ContextFull, match="701 positions exceeds max_context 700"):
        target.score([TreeRequest("a", prompt[:699], [1, 2], [0, 1])])
    with pytest.raises(ContextFull):
        target.prefill("a", prompt, 1)
    with pytest.raises(CacheFull, match="split the batch"):
        target.score([TreeRequest("a", prompt[:600]), TreeRequest("b", prompt[:600])])
    with pytest.raises(BadRequest, match="same session key"):
        target.score([TreeRequest("a", prompt[:600]), TreeRequest("a", prompt[:5])])
    with pytest.raises(BadRequest):
        target.score([TreeRequest("a", [VOCAB])])
    with pytest.raises(BadRequest, match="negative"):
        target.prefill("a", prompt[:700], -1)
    assert target.cached("a", prompt) == 600 and target.counters.rows == before and target.counters.evictions == 0
    assert target.cached("b", prompt) == 0


@pytest.mark.parametrize(("reference_kernels", "rows"), [(True, 1), (False, 2)])
def test_a_single_row_in_a_long_context_is_padded_only_without_reference_kernels(
    folder: Path, monkeypatch: pytest.MonkeyPatch, reference_kernels: bool, rows: int
) -> None:
    if not reference_kernels:
        monkeypatch.setattr(loading, "has_reference_kernels", lambda library: False)
    monkeypatch.setattr(loading, "thread_count", lambda compute: 2)
    target = target_of(write(folder, "llama", "Q4_K"))
    text = tokens(608)
    (batched,) = target.score([TreeRequest("batched", text[:600], text[600:], range(8))])
    target.prefill("single", text[:600], 600)
    sizes = []
    decode = Context.decode
    monkeypatch.setattr(Context, "decode", lambda context, batch: sizes.append(len(batch)) or decode(context, batch))
    for node in range(1, 9):
        (single,) = target.score([TreeRequest("single", text[: 600 + node])])
        assert single.row(0).tobytes() == batched.row(node).tobytes()
    assert sizes == [rows] * 8


def test_a_drafter_expands_the_nodes_it_is_asked_for(folder: Path) -> None:
    path, prompt = write(folder, "phi3", "F16"), tokens(30)
    draft, target = open_draft(path, "d", ONE_THREAD, 4096, 2048), target_of(path)
    request = ExpandRequest("s", prompt, [5, 6, 7, 8], [0, 1, 0, 3], [2, 3])
    ((two, three),) = draft.expand([request])
    assert two.ids is None and draft.counters.rows == 30 + 3  # node 4 is not an ancestor of a requested node
    (rows,) = target.score([TreeRequest("s", prompt, request.tokens, request.parents)])
    for found, node in ((two, 2), (three, 3)):
        assert np.allclose(found.logits, rows.row(node), atol=0.1)
    draft.expand([ExpandRequest("s", prompt, [5, 6, 9], [0, 1, 2], [3])])
    assert draft.counters.rows == 34
    draft.release("s")


def test_flash_attention_is_forced_only_for_batch_invariance(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, lib, settings = write(folder, "phi3", "Q8_0"), library.load_library(), []
    init = lib.llama_init_from_model
    monkeypatch.setattr(lib, "llama_init_from_model", lambda m, p: settings.append(p.flash_attn_type) or init(m, p))
    open_draft(path, "d", Compute(device="cpu", threads=1), 4096, 2048).expand([ExpandRequest("s", tokens(3))])
    assert set(settings) == {0}
    for floor, expected in ((2, 1), (None, 0)):
        monkeypatch.setattr(loading, "probe", lambda *_, floor=floor: _probe.ProbeResult(floor, False, "any"))
        target_of(path, Compute(device="cpu", threads=1)).score([TreeRequest("s", tokens(3))])
        assert settings[-1] == expected


def test_cache_budget_excludes_weights(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The system counts a mapped file as free memory."""
    path = write(folder, "llama", "F16")
    found = []
    monkeypatch.setattr(loading.memory, "free_bytes", lambda: 1 << 30)
    monkeypatch.setattr(loading.memory, "cache_tokens", lambda each, context, free=None: found.append(free) or 1024)
    open_draft(path, path.stem, ONE_THREAD, None, 256)
    assert 0.9 * path.stat().st_size < (1 << 30) - found[0] <= path.stat().st_size


def test_the_profile_names_what_the_bits_depend_on(folder: Path) -> None:
    path = write(folder, "llama", "Q4_K")
    one = target_of(path).profile
    assert one.weights == sha256_of(path)
    for part in ("xllamacpp 20", "GGML_CPU_TILED_MM=0", "2 to 32 rows", "flash attention", "answers "):
        assert part in one.kernels
    assert "llama" in one.dtype and "Q4_K" in one.dtype


def test_unsupported_model_is_rejected(tmp_path: Path, folder: Path) -> None:
    broken = tmp_path / "broken.gguf"
    broken.write_bytes(b"GGUF" + bytes(60))
    with pytest.raises(UnsupportedModel, match=r"can't load it: \w"):
        target_of(broken)
    with pytest.raises(library.LibraryError, match="no device 'cuda:1'; it was built for"):
        target_of(write(folder, "llama", "Q4_K"), Compute(device="cuda:1"))
    with pytest.raises(UnsupportedModel, match="600 entries but the model only 512"):
        open_target(write(folder, "llama", "Q4_K"), "m", ONE_THREAD, 512, 512, vocab_size=600)
