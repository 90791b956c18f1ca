"""Recurrent layers and sliding windows in llama.cpp: with any drafts, logits are bit-identical to a plain pass."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from dsdpmodels import memory
from dsdpmodels.base import CacheFull, ExpandRequest, TreeRequest, shares_prefixes
from dsdpmodels.compute import Compute
from dsdpmodels.llamacpp import open_draft, open_target
from dsdpmodels.llamacpp._chains import CHECKPOINT_INTERVAL
from dsdpmodels.llamacpp._checkpoints import DIVERGENCE_MARGIN
from dsdpmodels.llamacpp._footprint import MAX_SAVED_STATES, MIN_SAVED_STATES
from dsdpmodels.llamacpp._probe import ProbeResult
from dsdpmodels.llamacpp.devices import PROCESSOR
from dsdpmodels.llamacpp.library import load_library
from dsdpmodels.llamacpp.model import Context, Model, Row
from dsdpmodels.llamacpp.target import ChainTarget, LlamaCppTarget
from tests.models.popular_gguf import LAYOUTS, RECURRENT, SLIDING, VOCAB_SIZE, popular_gguf

pytest.importorskip("xllamacpp")
QWEN, GRANITE, GEMMA = "qwen3.8-27b", "granite-4.0-h", "gemma-4-31b"
"""With snapshots, without them, and with a sliding window."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("popular")


def target_of(path: Path, threads: int = 1, sessions: int | None = None, context: int = 4096) -> LlamaCppTarget:
    """Load a target. `sessions` sizes its state memory for that many, with the fewest snapshots and checkpoints."""
    with pytest.MonkeyPatch.context() as patch:
        if sessions is not None:
            model = Model(load_library(), path, PROCESSOR)
            each = model.footprint().session(*MIN_SAVED_STATES)
            kv_bytes = 8192 * max(1, model.footprint().whole)
            share = max(2 * (sessions - 0.9) * each, kv_bytes + (sessions - 0.9) * each)
            patch.setattr(memory, "free_bytes", lambda: model.size + each + int(share / memory.CACHE_SHARE))
        return open_target(path, path.stem, Compute(threads=threads), 8192, context)


def tokens(count: int, seed: int = 1) -> list[int]:
    return np.random.default_rng(seed).integers(0, VOCAB_SIZE, count).tolist()


def prefill(target: LlamaCppTarget, key: str, text: Sequence[int], chunk: int = 100) -> int:
    """Prefill all but the last token, as a verifier does. Return the number of rows computed."""
    before = target.counters.rows
    while target.prefill(key, text[:-1], chunk) < len(text) - 1:
        pass
    return target.counters.rows - before


def decode_rounds(target: LlamaCppTarget, key: str, text: list[int], rounds: int) -> list[int]:
    """Rounds of five drafts, of which none to all are accepted."""
    for number in range(rounds):
        drafts = tokens(6, len(text))
        (rows,) = target.score([TreeRequest(key, text, drafts[:5], range(5))])
        for node in range(number % 6 + 1):
            rows.row(node)
        text = [*text, *drafts[: number % 6], (drafts[number % 6] + 1) % VOCAB_SIZE]
    return text


class ReferenceDecoder:
    """The reference: llama.cpp itself, which computes each text from the start without rollbacks."""

    def __init__(self, path: Path) -> None:
        self._context = Model(load_library(), path, PROCESSOR).open(2048, 1, 31)
        self._recorded: dict[tuple[int, ...], np.ndarray] = {}
        self.compared = 0

    def logits(self, text: Sequence[int]) -> np.ndarray:
        """Return the logits after each token."""
        self._context.clear()
        found = []
        for start in range(0, len(text), 16):
            chunk = [*text[start : start + 16], 0, 0, 0][:16]
            self._context.decode([Row(token, start + at, (0,), True) for at, token in enumerate(chunk)])
            found += [self._context.logits(at) for at in range(len(chunk))]
        return np.stack(found[: len(text)])

    def record(self, path: Sequence[int], row: np.ndarray) -> None:
        assert self._recorded.setdefault(tuple(path), row).tobytes() == row.tobytes(), len(path)

    def check(self) -> None:
        """Check all recorded rows along a text with one reference pass."""
        for text in sorted(self._recorded, key=len, reverse=True):
            if text in self._recorded:
                for end, row in enumerate(self.logits(text), 1):
                    recorded = self._recorded.pop(text[:end], None)
                    if recorded is not None:
                        assert recorded.tobytes() == row.tobytes(), f"position {end}: {abs(recorded - row).max()}"
                        self.compared += 1


def run_random_sessions(
    targets: Sequence[LlamaCppTarget], reference: ReferenceDecoder, seed: int, rows: int, longest: int
) -> None:
    """Three sessions verify chains and trees, roll back, fork, and migrate between the targets."""
    rng = np.random.default_rng(seed)
    print("seed", seed)

    def random_tokens(low: int, high: int) -> list[int]:
        return rng.integers(0, VOCAB_SIZE, rng.integers(low, high + 1)).tolist()

    texts, recorded = {key: random_tokens(longest // 2, longest - 40) for key in "abc"}, 0
    serving = dict.fromkeys(texts, 0)
    while reference.compared < rows:
        key, other = rng.permutation(list(texts))[:2].tolist()
        target, draw = targets[serving[key]], rng.random()
        if draw < 0.06 or len(texts[key]) > longest:  # a new turn that diverges near the end, or anywhere
            back = rng.integers(0, rng.choice([min(20, len(texts[key])), len(texts[key])]))
            texts[key] = texts[key][: len(texts[key]) - back] + random_tokens(0, 20)
        elif draw < 0.08 and isinstance(target, ChainTarget):
            length = int(rng.integers(1, len(texts[other]) + 1))
            target.share(key, other, length)
            texts[key] = texts[other][:length] + random_tokens(0, 3)
        elif draw < 0.09:
            target.rename(other, key)
            texts[key] = texts[other] + random_tokens(1, 3)
        elif draw < 0.25:  # a follower catches up
            follower = targets[(serving[key] + 1) % len(targets)]
            have, budget = follower.cached(key, texts[key]), int(rng.choice([1, 7, 40, longest]))
            now = follower.prefill(key, texts[key], budget)
            assert now == min(have + budget, len(texts[key])) == follower.cached(key, texts[key])
        elif draw < 0.30:  # and takes over
            serving[key] = (serving[key] + 1) % len(targets)
        target, requests = targets[serving[key]], []
        for each in [key, other][: 1 + (serving[key] == serving[other] and rng.random() < 0.3)]:
            count, tree = int(rng.integers(0, rng.choice([4, 13, 40], p=[0.3, 0.65, 0.05]))), rng.random() < 0.4
            parents = [int(rng.integers(max(0, at - 2), at + 1)) if tree else at for at in range(count)]
            requests.append(TreeRequest(each, texts[each], rng.permutation(VOCAB_SIZE)[:count].tolist(), parents))
        max_rows = sum(len(r.prefix) - target.cached(r.key, r.prefix[:-1]) + len(r.tokens) + 1 for r in requests)
        before, evictions = target.counters.rows, target.counters.evictions
        scored = target.score(requests)
        assert target.counters.rows - before <= max_rows or target.counters.evictions > evictions
        for request, found in zip(requests, scored):
            node, path = 0, list(request.prefix)
            while True:
                reference.record(path, found.row(node))
                recorded += 1
                children = [at + 1 for at, parent in enumerate(request.parents) if parent == node]
                if not children or rng.random() < 0.15:
                    break
                node = int(rng.choice(children))
                path.append(request.tokens[node - 1])
            ending = rng.random()  # mostly the target's own token; or none; or the same prefix is asked for again
            texts[request.key] = (
                path + random_tokens(1, 1) if ending < 0.9 else path if ending < 0.97 else texts[request.key]
            )
        if recorded >= min(rows - reference.compared, 500):
            reference.check()
            recorded = 0


def check_model(folder: Path, name: str, kind: str, threads: int, rows: int, longest: int) -> None:
    path = popular_gguf(folder, name, kind)
    roomy = target_of(path, threads)
    tight = target_of(path, sessions=2) if isinstance(roomy, ChainTarget) else target_of(path)
    assert roomy.profile.identical and roomy.profile == tight.profile
    run_random_sessions([roomy, tight], ReferenceDecoder(path), seed=threads + len(kind), rows=rows, longest=longest)


@pytest.mark.parametrize("name", [QWEN, "mamba2"])
def test_every_row_matches_the_reference(folder: Path, name: str) -> None:
    check_model(folder, name, "Q4_K", 1, rows=100, longest=90)


@pytest.mark.parametrize(("name", "rows"), [("gemma-4-26b-a4b", 2), (GEMMA, 1)])
def test_a_single_row_is_padded_where_a_router_has_float_weights(
    folder: Path, monkeypatch: pytest.MonkeyPatch, name: str, rows: int
) -> None:
    """Also where the probe saw no difference, as on AMD's Zen 1."""
    monkeypatch.setattr("dsdpmodels.llamacpp.loading.probe", lambda *_: ProbeResult(1, False, "any"))
    target, text, sizes = target_of(popular_gguf(folder, name, "Q4_K")), tokens(20), list[int]()
    prefill(target, "s", text)
    decode = Context.decode
    monkeypatch.setattr(Context, "decode", lambda self, rows: (sizes.append(len(rows)), decode(self, rows)))
    target.score([TreeRequest("s", text)])
    assert sizes == [rows]


@pytest.mark.slow
@pytest.mark.parametrize("name", LAYOUTS)
def test_every_row_of_every_architecture(folder: Path, name: str) -> None:
    check_model(folder, name, "Q4_K", 1, rows=400, longest=600)


@pytest.mark.campaign
@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("kind", ["F32", "Q4_K"])
@pytest.mark.parametrize("name", [*RECURRENT, *SLIDING])
def test_every_row_at_length(folder: Path, name: str, kind: str, threads: int) -> None:
    """10,000 rows for each architecture."""
    check_model(folder, name, kind, threads, rows=2500, longest=700)


@pytest.mark.usual("short cache")
@pytest.mark.parametrize("context", [2048, 800], ids=["short cache", "whole cache"])
def test_sliding_window_rolls_back_after_its_cache_has_grown(folder: Path, context: int) -> None:
    path, text = popular_gguf(folder, GEMMA), tokens(530)
    target, expected = target_of(path, context=context), ReferenceDecoder(path).logits(text)
    assert isinstance(target, ChainTarget) == (context == 2048)
    prefill(target, "s", text[:500])
    target.score([TreeRequest("s", text[:500], tokens(9, 2), range(9))])
    for end in (501, 520, 530, 470, 471):
        (rows,) = target.score([TreeRequest("s", text[:end], tokens(20, 2), range(20))])
        assert rows.row(0).tobytes() == expected[end - 1].tobytes(), end


@pytest.mark.usual("qwen3.8-27b-1.0-6.0")
@pytest.mark.parametrize(
    ("name", "forwards", "rows"), [(QWEN, 1.0, 6.0), (GEMMA, 1.0, 6.0), pytest.param(GRANITE, 1.4, 11.0)]
)
def test_passes_and_rows_per_round_are_bounded(folder: Path, name: str, forwards: float, rows: float) -> None:
    target, text = target_of(popular_gguf(folder, name)), tokens(20)
    prefill(target, "s", text)
    before = target.counters.forwards, target.counters.rows
    decode_rounds(target, "s", text, 12)
    assert target.counters.forwards - before[0] <= 12 * forwards and target.counters.rows - before[1] <= 12 * rows


@pytest.fixture(scope="module")
def mamba(folder: Path) -> ChainTarget:
    """The cheapest, and without snapshots."""
    target = target_of(popular_gguf(folder, "mamba2"))
    assert isinstance(target, ChainTarget) and shares_prefixes(target) and not target.trees
    return target


def test_side_branch_is_computed_on_demand(folder: Path) -> None:
    target, text = target_of(popular_gguf(folder, QWEN)), tokens(20)
    before = prefill(target, "s", text)
    (rows,) = target.score([TreeRequest("s", text, tokens(14, 2), [0, 0, 1, *range(3, 14)])])
    assert len(rows) == 15 and target.counters.rows - before == 1 + MAX_SAVED_STATES[0]  # the snapshots' rollback depth
    rows.row(2)
    assert target.counters.rows - before == 1 + MAX_SAVED_STATES[0] + 1


@pytest.mark.parametrize("kept", [None, -4], ids=["full history is kept", "reasoning is dropped"])
def test_second_turn_prefills_only_new_tokens(mamba: ChainTarget, kept: int | None) -> None:
    prompt = tokens(100)
    prefill(mamba, "first", prompt)
    history = decode_rounds(mamba, "first", prompt, 12)
    mamba.rename("first", "second")
    old = history if kept is None else prompt[:kept]
    recomputed = len(old) - mamba.cached("second", [*old, *tokens(30, 2)])
    assert recomputed <= DIVERGENCE_MARGIN and prefill(mamba, "second", [*old, *tokens(30, 2)]) == recomputed + 29
    mamba.release("second")


def test_rename_with_a_length_shrinks_the_cache(mamba: ChainTarget) -> None:
    prompt = tokens(600)
    prefill(mamba, "long", prompt, chunk=32)
    free = mamba.free_slots
    mamba.rename("long", "long", 300)
    assert 0 < mamba.cached("long", prompt) <= 300 and mamba.free_slots > free
    (kept,), (alone,) = (mamba.score([TreeRequest(key, prompt[:310])]) for key in ("long", "alone"))
    assert kept.row(0).tobytes() == alone.row(0).tobytes()
    mamba.release("long")
    mamba.release("alone")


def test_checkpoint_is_saved_where_prompts_diverge(mamba: ChainTarget) -> None:
    system, rows = tokens(CHECKPOINT_INTERVAL + 150), []
    for question in range(3):
        mamba.rename(question - 1, question)
        rows.append(prefill(mamba, question, [*system, *tokens(41, 2 + question)], chunk=32))
    assert rows == [len(system) + 40, 150 + 40, DIVERGENCE_MARGIN + 40]
    mamba.share("beside", 2, len(system))
    assert prefill(mamba, "beside", [*system, *tokens(41, 9)]) == DIVERGENCE_MARGIN + 40
    assert mamba.cached(2, [*system, *tokens(40, 4)]) == len(system) + 40
    mamba.release(2)
    mamba.release("beside")


def test_states_are_limited_by_memory(folder: Path) -> None:
    target = target_of(popular_gguf(folder, "mamba2"), sessions=2)
    assert isinstance(target, ChainTarget) and target.max_sessions == 2
    texts = {key: decode_rounds(target, key, tokens(10), 12) for key in "abc"}
    assert [key for key in "abc" if target.cached(key, texts[key])] == ["b", "c"] and target.counters.evictions == 1
    sessions = target._engine._sessions
    assert [len(sessions.get(key).marks.states) for key in "bc"] == [MIN_SAVED_STATES[1]] * 2 and not sessions._idle
    with pytest.raises(CacheFull, match="3 sessions, memory holds 2"):
        target.score([TreeRequest(key, tokens(10)) for key in "abc"])
    assert target.counters.evictions == 1


@pytest.mark.parametrize(
    "name", [QWEN, pytest.param(GRANITE, marks=pytest.mark.slow), pytest.param(GEMMA, marks=pytest.mark.slow)]
)
def test_a_drafter_goes_back_to_the_committed_text(folder: Path, name: str) -> None:
    path, text, rng = popular_gguf(folder, name, "F32"), tokens(60), np.random.default_rng(3)
    draft, reference = open_draft(path, "draft", Compute(threads=1), 4096, 2048), ReferenceDecoder(path)
    draft.expand([ExpandRequest("s", text)])
    for accepted in (0, 3, 1, 4, 2):
        before, drafts = draft.counters.rows, rng.permutation(VOCAB_SIZE)[:5].tolist()
        for depth in range(5):
            ((found,),) = draft.expand([ExpandRequest("s", text, drafts[:depth], range(depth), [depth])])
        assert np.allclose(found.logits, reference.logits([*text, *drafts[:4]])[-1], atol=0.05)
        assert draft.counters.rows - before <= 4 + 5  # its drafts, and once more what was accepted before
        text = [*text, *drafts[:accepted], (drafts[accepted] + 1) % VOCAB_SIZE]
    ((one, other),) = draft.expand([ExpandRequest("s", text[:-2], [5, 6], [0, 0], [1, 2])])
    for found, token in ((one, 5), (other, 6)):
        assert np.allclose(found.logits, reference.logits([*text[:-2], token])[-1], atol=0.05)
