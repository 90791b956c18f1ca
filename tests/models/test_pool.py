"""llama.cpp runs ranges of a model's layers, with the logits of the whole model."""

import random
import sys
import tempfile
from contextlib import suppress
from dataclasses import replace
from itertools import product

import numpy as np
import pytest

from dsdpmodels.base import BackendError, TreeRequest
from dsdpmodels.files._heads import HeadFile, HeadKind
from dsdpmodels.llamacpp._pool import model as pool_model
from dsdpmodels.llamacpp._pool import stream, tap
from dsdpmodels.llamacpp._pool.check import find_cuts
from dsdpmodels.llamacpp._pool.view import ViewSource
from dsdpmodels.llamacpp._probe import ProbeResult
from dsdpmodels.parts.split import PartMissing
from dsdproto._sequences import SequenceTable, num_rows, runs_of
from dsdproto.roles._pool_stages import PoolGroup
from dsdproto.roles.work import PrefillItem, VerifyWork
from dsdproto.wire.messages import ImagePart, SequenceLimits, Step
from reference_nodes.runtime.verify_executor import VerifyExecutor
from tests.models import head_models
from tests.models.architectures import tiny_gguf
from tests.models.pools import DEEP, deep_gguf, open_part, open_pool, write_shards
from tests.models.shared_context import FAST, TOLERANCE, RandomSessions, error, image, last_logits, open_shared, tokens
from tests.support.mock_gpu import GIB, MockGpu, install
from tests.support.steps import Texts, valid_step

pytest.importorskip("xllamacpp")
DENSE, WINDOWED, RECURRENT, MIXTURE = KINDS = "llama-3.1-8b", "gpt-oss-20b", "qwen3.8-27b", "qwen3-coder-30b"
ON_GPU = replace(FAST, device="cuda")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pool")
    return lambda name: (deep_gguf if name in DEEP else tiny_gguf)(folder, name)


@pytest.mark.usual(*(f"{name}-1" for name in KINDS))
@pytest.mark.parametrize(("name", "seed"), [*product(DEEP, [1]), *product(KINDS, [2, 3, 4])])
def test_random_cuts_trees_rollbacks_and_evictions_match_the_whole_model(model, name, seed):
    path, rng = model(name), random.Random(f"{name} {seed}")
    cuts = find_cuts(ViewSource(path))
    first, second = sorted(rng.sample(cuts.starts, 2))
    target, pool = open_pool(
        path, [first, second] if second - first >= cuts.min_layers else [first], swap_positions=192
    )
    sessions = RandomSessions(target, seed, reference=open_shared(path))
    errors = sessions.run(6 if seed == 1 else 20)
    assert len(errors) > 40 and errors.max() < TOLERANCE
    assert sessions.events["swapped"] and not pool.refusals
    assert target.counters.evictions or seed == 1


@pytest.mark.parametrize("name", [DENSE, RECURRENT])
def test_a_pass_costs_one_round_trip_per_stage_whatever_its_shape(model, name):
    target, pool = open_pool(model(name), [4, 8])
    texts = {key: tokens(20 + key, key) for key in range(4)}
    for key, text in texts.items():
        target.prefill(key, text, 100)
    pool.steps.clear()
    before = target.counters.forwards
    for round_, parents in enumerate([[], [0, 1, 2], [0, 0, 1, 2, 2], [0], []]):
        keys = [*texts][: 1 + round_]  # The last round also starts a chat, which swaps an idle one out.
        texts |= {key: texts[key] + tokens(1, round_) for key in keys}
        target.score([TreeRequest(key, texts[key], tokens(len(parents)), parents) for key in keys])
    target.mark_idle(0)
    target.share("fork", 1, 20)
    last_logits(target, "fork", texts[1][:20] + tokens(3))
    assert [*pool.steps.values()] == [target.counters.forwards - before] * 2


@pytest.mark.usual(WINDOWED)
@pytest.mark.parametrize("name", KINDS)
def test_the_stage_runs_ahead_through_a_chunk_that_is_longer_than_a_batch(model, name, monkeypatch):
    (target, _), text = open_pool(model(name), [6], cells=1024), tokens(700)
    asked, wanted = [], PoolGroup.wanted
    monkeypatch.setattr(PoolGroup, "wanted", lambda *given: (asked.append(len(given[2].steps)), wanted(*given)))
    target.prefill("a", text, target.prefill_chunk)
    assert max(asked) > 512 // 64
    whole = open_shared(model(name), cells=1024)
    assert error(last_logits(target, "a", text), last_logits(whole, "a", text)) < TOLERANCE


@pytest.mark.usual(f"{DENSE}-lost", f"{RECURRENT}-preempted", f"{WINDOWED}-whole")
@pytest.mark.parametrize(("name", "event"), [*product(KINDS, ["whole", "preempted", "lost"])])
def test_an_open_ended_prefill_keeps_passes_in_flight_and_matches_the_whole_model(model, name, event, monkeypatch):
    path, text = model(name), tokens(700)
    (target, pool), asked = open_pool(path, [6], cells=1024), []
    (stage,), wanted, answer = pool.stages, PoolGroup.wanted, PoolGroup._answer
    pool.add(open_part(path, range(6), cells=1024))

    def ask(group, job, request, now):
        asked.append(request)
        if event == "lost" and len(asked) == 9:
            pool.remove(stage)
        wanted(group, job, request, now)

    def reply(group, given):
        answer(group, replace(given, pass_rows=0 if event == "preempted" and len(asked) >= 9 else 16))

    monkeypatch.setattr(PoolGroup, "wanted", ask)
    monkeypatch.setattr(PoolGroup, "_answer", reply)
    computed = target.stream_prefill("a", text)
    assert computed == target.cached("a", text) == {"whole": 700, "preempted": 13 * 32, "lost": 2 * 32}[event]
    assert len(asked[0].steps) == 4 and all(each.appends for each in asked[1:9])
    whole = open_shared(path, cells=1024)
    assert error(last_logits(target, "a", text), last_logits(whole, "a", text)) < TOLERANCE


def test_python_runs_for_three_nodes_of_a_stage_and_one_of_the_verifier(model, monkeypatch):
    visits, visit = [], tap.Tap._visit
    monkeypatch.setattr(tap.Tap, "_visit", lambda *arguments: (visits.append(1), visit(*arguments))[1])
    target, _ = open_pool(model(DENSE), [6])
    visits.clear()
    last_logits(target, "a", tokens(5))
    assert len(visits) == 4


def test_a_pass_may_use_every_sequence_that_a_stage_offers(model):
    stage = open_part(model(DENSE), range(6))
    limits, text = SequenceLimits(sequences=stage.held.sequences), tokens(stage.held.sequences)
    stage.open_sequences(256, limits)
    rows = stage.step(Step(job=0, runs=runs_of([(each,) for each in range(len(text))]), tokens=text))
    assert error(np.frombuffer(rows, "<f4")[-256:], _last_row(stage, limits, text[-1:])) < TOLERANCE


@pytest.mark.usual(RECURRENT, "deepseek4")
@pytest.mark.parametrize("name", [RECURRENT, "deepseek4", "minimax-m3", "qwen4exp"])
def test_logits_on_gpus_are_identical(model, name, monkeypatch):
    (gpu,) = install(monkeypatch, MockGpu(4 * GIB))
    whole, (target, _) = open_shared(model(name), compute=ON_GPU), open_pool(model(name), [5], ON_GPU)
    expected, before = last_logits(whole, "a", tokens(200)), gpu.passes
    assert last_logits(target, "a", tokens(200)).tobytes() == expected.tobytes()
    assert gpu.passes - before == 2 * target.counters.forwards


@pytest.mark.usual(RECURRENT)
@pytest.mark.parametrize("name", [DENSE, RECURRENT, "gemma-3-12b", "gemma-4-31b"])
def test_images_match_the_whole_model(model, name):
    text = tokens(5) + image(9, 10) + tokens(7)  # more rows than a micro-batch
    target, _ = open_pool(model(name), [7], max_payload=1 << 16)
    assert error(last_logits(target, "a", text), last_logits(open_shared(model(name)), "a", text)) < TOLERANCE


@pytest.mark.usual("qwen-mtp", "gemma-31b")
@pytest.mark.parametrize(("name", "kind"), [
    pytest.param(name, kind, id=name)
    for name, kind in (("qwen-mtp", None), ("qwen-moe-mtp", HeadKind.MTP), ("gemma-31b", HeadKind.ASSISTANT))
])  # fmt: skip
def test_draft_heads_match_transformers(tmp_path, name, kind):
    pair = head_models.pairs_in(tmp_path)[name]
    path = pair.target if kind else pair.tiny.gguf().gguf
    target, _ = open_pool(path, [2], cells=1024, head=kind and HeadFile(pair.head(), kind))
    errors, _ = head_models.walk(target, pair, head_models.STEPS[:7])
    assert max(errors) < head_models.TOLERANCE


def test_a_sharded_model_is_loaded_with_and_without_a_temporary_copy(model, tmp_path, monkeypatch):
    first, expected = write_shards(model(DENSE), tmp_path), last_logits(open_shared(model(DENSE)), "a", tokens(9))
    for platform in (sys.platform, "darwin"):
        monkeypatch.setattr(stream, "sys", type("sys", (), {"platform": platform}))
        assert last_logits(open_pool(first, [5])[0], "a", tokens(9)).tobytes() == expected.tobytes()


@pytest.mark.parametrize("name", [DENSE, RECURRENT])
def test_sessions_continue_on_a_spare(model, name):
    path = model(name)
    (target, pool), whole = open_pool(path, [4, 8], swap_positions=320), open_shared(path)
    sessions = RandomSessions(target, seed=3, reference=whole)
    sessions.run(3)
    assert sessions.events["swapped"]  # Their copies are lost too.
    victim = max(pool.stages)
    pool.add(open_part(path, range(4, 8)))
    pool.before_step = lambda link: link == victim and pool.remove(link)
    assert sessions.run(3).max() < TOLERANCE
    assert victim not in pool.stages and not pool.refusals


def test_a_pool_without_a_spare_fails_its_pass_and_recovers_when_the_stage_returns(model):
    path, text = model(DENSE), tokens(30)
    target, pool = open_pool(path, [6])
    expected = last_logits(target, "a", text)
    pool.remove(*pool.stages)
    with pytest.raises(PartMissing, match="layers 0 to 5"):
        last_logits(target, "b", text)
    pool.now += 60
    pool.add(open_part(path, range(6)))
    assert last_logits(target, "a", text).tobytes() == expected.tobytes()


@pytest.mark.parametrize("name", [DENSE, RECURRENT])
def test_prefixes_that_are_lost_with_a_stage_do_not_count_as_cached(model, name):
    path, texts = model(name), {"swapped": tokens(150), "resident": tokens(30, 2)}
    target, pool = open_pool(path, [6])
    for key, text in texts.items():
        last_logits(target, key, text)
        target.mark_idle(key)
    assert target._engine._sessions.swapped_bytes and target.pop_lost() == set()
    pool.add(open_part(path, range(6)))
    pool.remove(min(pool.stages))
    executor = VerifyExecutor(target)
    for key in ("resident", "swapped"):
        for more, cached in ((1, 0), (2, len(texts[key]) + 1)):
            prefill = PrefillItem(key, texts[key] + (7,) * more, 512)
            assert executor.run(VerifyWork((), prefill, ())).had == {key: cached}


@pytest.mark.usual(f"{RECURRENT}-stage")
@pytest.mark.parametrize("failing", ["stage", "verifier"])
@pytest.mark.parametrize("name", [RECURRENT, "lfm2-window"])
def test_members_whose_rollback_probes_differ_match_the_whole_model(model, name, failing, monkeypatch):
    results = iter([failing != "stage", failing != "verifier"])
    monkeypatch.setattr(pool_model, "probe_rollback", lambda *_: ProbeResult(None, next(results), ""))
    target, pool = open_pool(model(name), [6])
    errors = RandomSessions(target, 1, reference=open_shared(model(name))).run(6)
    assert len(errors) > 40 and errors.max() < TOLERANCE and not pool.refusals


@pytest.mark.skipif(sys.platform != "linux", reason="other systems load a temporary copy")
def test_layers_load_without_a_writable_disk(model, monkeypatch):
    path = model(DENSE)
    install(monkeypatch, MockGpu(4 * GIB))
    monkeypatch.setattr(tempfile, "tempdir", str(path))  # It is not a folder.
    assert open_part(path, range(6), ON_GPU).placement


@pytest.mark.usual(*(f"{name}-None" for name in KINDS[:3]), f"{RECURRENT}-9")
@pytest.mark.parametrize(("name", "rollback"), [
    *product([*KINDS, "gemma-4-31b", "nemotron-3-nano", "lfm2-window", "mamba2"], [None]),
    *product(["deepseek4", "minimax-m3", "plamo2"], [None]),
    *product([RECURRENT, "lfm2-window", "mamba2"], [9]),  # More than llama.cpp has snapshots for.
])  # fmt: skip
def test_fuzzed_passes_that_the_table_accepts_are_computed_exactly_or_refused(model, name, rollback):
    """llama.cpp would end this process on a request that it cannot handle."""
    path, seed = model(name), 5
    print("seed", seed)
    rng, source = random.Random(seed), ViewSource(path)
    layers = range(source.layers // 2)
    stage, fresh = open_part(path, layers), open_part(path, layers)
    limits = replace(open_part(path, range(layers.stop, source.layers)).limits, sequences=3)
    limits = replace(limits, rollback=rollback or limits.rollback)
    compared = 0
    for _ in range(4):
        table, texts = SequenceTable(limits, 256), Texts(3)
        stage.open_sequences(256, limits)
        for _ in range(25):
            step = valid_step(rng, table, source.vocab_size)
            try:
                rows = np.frombuffer(stage.step(step), "<f4").reshape(-1, source.row_width)
            except BackendError:  # The cache is full.
                assert sum(map(table.length, range(3))) > 256
                break
            for text, row in [*zip(texts.apply(step), rows)][-1:]:
                assert error(row, _last_row(fresh, limits, text)) < TOLERANCE
                compared += 1
    assert compared > 30


def _last_row(stage, limits, text):
    stage.open_sequences(256, limits)
    rows = stage.step(Step(job=0, runs=runs_of([(0,)] * len(text)), tokens=text))
    return np.frombuffer(rows, "<f4").reshape(len(text), -1)[-1]


@pytest.mark.usual(RECURRENT)
@pytest.mark.parametrize("name", [DENSE, RECURRENT, "gemma-4-31b"])
def test_fuzzed_rows_images_and_seats_end_at_most_the_seat(model, name):
    path, seed = model(name), 7
    print("seed", seed)
    rng, stage, outcomes = random.Random(seed), open_part(path, range(1, 7)), set()
    for _ in range(60):
        limits = SequenceLimits(
            sequences=rng.choice([1, 2, 5]),
            rollback=rng.choice([None, 0, 3, 3, 512]),
            window=rng.choice([None] * 4 + [32, 99]),
        )
        slots = rng.choice([40, 300])
        table = SequenceTable(limits, slots)
        try:
            stage.open_sequences(slots, limits)
            for _ in range(8):
                step = valid_step(rng, table, 1)
                if count := num_rows(step):
                    rows = np.full(
                        (count, rng.choice([256] * 20 + [3])), rng.choice([0, 1, 1, 3e38] * 5 + [np.nan]), "<f4"
                    )
                    height, width = rng.choice([(1, count), (count, 64), (64, 64)])
                    part = ImagePart(height=height, width=width, index=rng.choice([0, height * width - count]))
                    is_image = len(step.runs) == 1 and rng.random() < 0.5
                    step = replace(step, tokens=None, rows=rows.tobytes(), image=part if is_image else None)
                assert len(stage.step(step)) == 4 * 256 * count
                outcomes.add("computed")
        except BackendError:
            outcomes.add("refused")
    assert outcomes == {"computed", "refused"}


@pytest.mark.parametrize("name", [DENSE, RECURRENT])
def test_no_draft_takes_a_stage_beyond_the_context_of_its_seat(model, name):
    target, pool = open_pool(model(name), [6], cells=256)
    text, fitting = tokens(target.max_context - 2), []
    for count in range(6):
        with suppress(BackendError):
            target.score([TreeRequest("a", text, tokens(count), [*range(count)])])
            fitting.append(count)
    assert fitting == [0, 1, 2] and not pool.refusals
