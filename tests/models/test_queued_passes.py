"""Passes that are prepared or started ahead of their call change no bit. Their queue computes on the CPU here."""

from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pytest

from dsdpmodels.base import BadRequest, ContextFull, Draws, ExpectedChain, ModelError, PassSampling, TreeRequest
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.loading import load_draft, load_target
from dsdpmodels.own.backend import PassQueue
from dsdpmodels.own.cpu.linear import CpuLinear
from dsdpmodels.parts.paths import Paths
from dsdproto._scheduler.runs import NO_DRAFTS, RunPlan, Source
from dsdproto._testing import contract
from dsdproto.roles._run_events import Run, RunRequest
from dsdproto.roles.work import DraftWork, ExpandItem, PrefillItem, ScoreItem, VerifyWork
from reference_nodes.runtime.executors import DraftExecutor, VerifyExecutor
from tests.support.tiny_llama import SMALL, write_model

SAMPLING = contract((1,), 1, (1, bytes(32)), temperature=0.9, top_k=20, top_p=0.9, seed=3).sampling
FIRST = ScoreItem("s", (1, 2, 3), (), (), SAMPLING, (), 40)
PASS_S = 1.0
STALL_S = 50.0


class HostQueue(PassQueue):
    """Computes a pass only in `wait`, so that a missing one shows. Each takes `PASS_S` from its start."""

    max_rows = 16

    def __init__(self, head, runner, norm, embed):
        self.head, self.runner, self.norm, self.embed = head, runner, norm, embed
        self.running, self.calls, self.now, self.on_wait = None, [], 0.0, lambda: None

    def exclusive(self):
        return nullcontext()

    def prepare(self, rows):
        self.calls.append("prepare")
        paths = rows.paths
        self.rows = rows._replace(paths=Paths([*map(np.copy, paths.chains)], paths.chain, paths.shared, paths.tails))

    def start(self, tokens):
        assert self.running is None
        self.calls.append("start")
        self.running, self.ends_at = (self.embed(np.array(tokens)), self.rows), self.now + PASS_S

    def sample(self, draws, width):
        self.sampling = draws, width

    def wait(self):
        self.calls.append("wait")
        running, self.running, self.now = self.running, None, max(self.now, self.ends_at)
        self.on_wait()
        if running is not None:
            self.hidden = self.runner.run(*running, norm=self.norm)
        return self.hidden

    def samples(self):
        return self.head.sample(self.hidden, *self.sampling)


@pytest.fixture
def files(tmp_path):
    return ModelFiles("llama", "model", write_model(tmp_path, SMALL))


@pytest.fixture
def load(files, monkeypatch):
    """Return a function that loads a target with a queue, and one without."""

    def load(cache_tokens=2048, **options):
        with monkeypatch.context() as patch:
            patch.setattr(CpuLinear, "samples_on_device", True)
            patch.setattr(CpuLinear, "pass_queue", lambda *arguments: HostQueue(*arguments))
            queued = load_target(files, cache_tokens=cache_tokens, **options)
        return queued, queued._engine.queue, load_target(files, cache_tokens=2048, **options)

    return load


def sample(target, requests, goes_on=None):
    positions = [len(each.prefix) + node for each in requests for node in range(len(each.tokens) + 1)]
    draws = Draws(target.vocab_size, np.array([(65536, 20, 65536, 0, 7, at) for at in positions], np.uint64))
    return target.score_and_sample(requests, PassSampling(lambda: draws, 2, goes_on=goes_on))


@pytest.mark.parametrize("seed", range(4))
def test_right_and_wrong_forecasts_give_the_same_logits_and_leak_no_slot(load, seed):
    print("seed", seed)
    (queued, queue, plain), rng = load(), np.random.default_rng(seed)
    texts, early = {key: [1, 2, 3 + key] for key in range(3)}, []

    def rarely():
        return rng.random() < 0.04

    for _ in range(100):
        depth = int(rng.choice(3, p=[0.7, 0.15, 0.15]))
        drafts = {key: tuple(rng.integers(20, size=depth).tolist()) for key in texts if not key or not rarely()}
        parents = [0] * depth if rarely() else range(depth)
        requests = [TreeRequest(key, tuple(texts[key]), tokens, parents) for key, tokens in drafts.items()]
        if depth:
            queued.expect([ExpectedChain(each.key, each.prefix, depth + rarely()) for each in requests])
        ours, best = sample(queued, requests, lambda tokens: early.append(not rarely()) or early[-1])
        theirs, expected = sample(plain, requests)
        np.testing.assert_array_equal(best, expected)
        for index, (key, tokens) in enumerate(drafts.items()):
            assert ours[index].row(depth).tobytes() == theirs[index].row(depth).tobytes()
            accepted = int(rng.integers(depth + 1))
            texts[key] += [*tokens[:accepted], int(best[index * (depth + 1) + accepted, 0, 1])]
            if rarely():
                texts[key][-1 - rng.integers(3)] = 9
    assert sum(early) > 10
    assert queue.calls.count("prepare") > queue.calls.count("start") > 30
    queued.settle()
    for key in texts:
        queued.release(key)
    assert queued.free_slots == queued.capacity


def test_bad_tokens_and_long_texts_are_still_refused(load):
    target, queue, _ = load(max_context=4)
    sample(target, [TreeRequest("s", (1, 2, 3))])
    bad = target.vocab_size
    for requests in ([TreeRequest("s", (1, 2, 3, bad))], [TreeRequest("s", (1, 2, 3, 4))] * 2):
        with pytest.raises(BadRequest):
            sample(target, requests)
    with pytest.raises(BadRequest):
        sample(target, [TreeRequest("s", (1, 2, 3, 4), (bad,), (0,))])
    with pytest.raises(ContextFull):
        sample(target, [TreeRequest("s", (1, 2, 3, 4), (5,), (0,))])
    sample(target, [TreeRequest("s", (1, 2, 3, 4))], lambda tokens: True)
    assert queue.calls == ["prepare", "start", "wait"]
    with pytest.raises(ContextFull):
        sample(target, [TreeRequest("s", (1, 2, 3, 4, 5))])


def test_a_prepared_pass_that_never_starts_returns_its_slots(load):
    target, queue, _ = load()
    target.prefill("s", (1, 2, 3), 3)
    free_slots = target.free_slots
    target.expect([ExpectedChain("s", (1, 2, 3, 4), 2)])
    assert queue.calls == ["prepare"] and target.free_slots == free_slots - 3
    target.settle()
    assert target.free_slots == free_slots


def test_no_session_is_evicted_for_a_pass_that_nobody_asked_for(load):
    target, queue, _ = load(cache_tokens=64, max_context=64)
    target.prefill("other", [1] * 60, 60)
    target.prefill("s", (1, 2, 3), 3)
    sample(target, [TreeRequest("s", (1, 2, 3, 4))], lambda tokens: True)
    assert queue.calls == ["prepare", "start", "wait"]
    assert target.cached("other", [1] * 60) == 60


@pytest.mark.parametrize("settles", [False, True])
def test_a_failed_pass_leaves_nothing_cached(load, settles):
    target, queue, _ = load()
    target.prefill("s", (1, 2), 2)
    _, best = sample(target, [TreeRequest("s", (1, 2, 3))], lambda tokens: True)

    def fail():
        raise ModelError("lost")

    queue.on_wait = fail
    with pytest.raises(ModelError):
        target.settle() if settles else sample(target, [TreeRequest("s", (1, 2, 3, int(best[0, 0, 1])))], bool)
    assert target.free_slots == target.capacity


def single_passes(target, item):
    executor = VerifyExecutor(target)
    while item.limit:
        item = item.after(executor.run(VerifyWork((item,), None, ())).walks[0].tokens)
    return item.prefix


def run_of(item, plan=NO_DRAFTS, loan=None, seconds=1000.0):
    return VerifyWork((item,), None, (), run=Run((RunRequest(0, plan, loan),), seconds, max_tokens=64))


def executor_of(target, queue):
    target.prefill("s", FIRST.prefix, 2)
    return VerifyExecutor(target, clock=lambda: queue.now)


@pytest.mark.parametrize("plan", [NO_DRAFTS, RunPlan(Source.MODEL, 2)], ids=["no drafts", "no loan yet"])
def test_a_run_prepares_each_pass_during_the_previous_one_and_ends_with_its_text(load, plan):
    target, queue, plain = load()
    expected = single_passes(plain, FIRST)
    done = executor_of(target, queue).run(run_of(FIRST, plan))
    assert FIRST.prefix + done.walks[0].tokens == expected
    assert queue.calls == ["prepare", "start"] + ["prepare", "wait", "start"] * 39 + ["wait"]
    assert {cycle.seconds for cycle in done.run.cycles} == {PASS_S}

    stop = expected[10]
    done = executor_of(target, queue).run(run_of(replace(FIRST, stop_tokens=(stop,))))
    assert FIRST.prefix + done.walks[0].tokens == expected[: expected.index(stop, 3) + 1]


def test_no_pass_starts_after_an_interruption(load):
    target, queue, _ = load()
    work = run_of(FIRST)
    queue.on_wait = lambda: setattr(work.run, "interrupted", queue.now == 3 * PASS_S)
    assert len(executor_of(target, queue).run(work).walks[0].tokens) == queue.calls.count("start") == 3


@pytest.mark.parametrize("between", ["nothing", "pause", "prefill", "release"])
def test_a_pass_that_started_between_two_jobs_is_used_or_completed(load, between):
    target, queue, plain = load()
    executor, item, times = executor_of(target, queue), FIRST, set()
    while item.limit:
        work = run_of(item, seconds=4 * PASS_S)
        done = executor.run(replace(work, release=("s",)) if between == "release" and queue.running else work)
        item = item.after(done.walks[0].tokens)
        times |= {cycle.seconds for cycle in done.run.cycles}
        if done.afterwards is not None:
            done.afterwards(lambda: None, lambda: None if between == "pause" else run_of(FIRST))
        if between == "pause":
            queue.now += 100 * PASS_S
        elif between == "prefill":
            executor.run(VerifyWork((), PrefillItem("other", item.prefix, 8), ()))
            assert queue.running is None
    assert item.prefix == single_passes(plain, FIRST)
    assert max(times) == PASS_S
    assert between == "release" or target.counters.rows == len(item.prefix) - 1 + target.cached("other", item.prefix)


def pass_times_with_a_stall(load, stalls_at, run_s, loop_s):
    """Return the reported times of each block's passes. The event loop sends each job `loop_s` too late."""
    target, queue, _ = load()
    executor, item, blocks = executor_of(target, queue), FIRST, []

    def stall():
        queue.now += STALL_S * (queue.calls.count("wait") == stalls_at)

    queue.on_wait = stall
    while item.limit:
        done = executor.run(run_of(item, seconds=run_s))
        item = item.after(done.walks[0].tokens)
        blocks.append([cycle.seconds for cycle in done.run.cycles])
        if done.afterwards is not None:
            done.afterwards(lambda: None, lambda: None)
        queue.now += loop_s
    return blocks


@pytest.mark.parametrize("stalls_at", range(3, 12))
def test_a_stall_shortens_only_its_own_run(load, stalls_at):
    blocks = pass_times_with_a_stall(load, stalls_at, run_s=4 * PASS_S, loop_s=2 * PASS_S)
    assert max(map(max, blocks)) >= STALL_S
    assert sum(len(block) < 5 for block in blocks[:-1]) <= 1
    assert blocks[-3:-1] == [[PASS_S] * 5] * 2


def test_runs_of_one_pass_report_a_stall_at_most_twice(load):
    blocks = pass_times_with_a_stall(load, 5, run_s=PASS_S / 4, loop_s=0)
    assert blocks == [[PASS_S]] * 4 + [[STALL_S + PASS_S]] * 2 + [[PASS_S]] * 34


def test_the_pass_for_drafts_is_prepared_while_they_are_computed(load, files, monkeypatch):
    target, queue, plain = load()
    monkeypatch.setattr(CpuLinear, "samples_on_device", True)
    drafter = DraftExecutor(load_draft(files, files))
    chains = drafter.backend.chains

    def noted_chains(requests, settings, depth, before_wait):
        before_wait()
        queue.calls.append("drafts")
        return chains(requests, settings, depth)

    ((_, loan),) = drafter.run(DraftWork((), (), lend=(ExpandItem("d", (1, 2, 3), (), (), (0,), SAMPLING, 1),))).loans
    monkeypatch.setattr(drafter.backend, "chains", noted_chains)
    done = executor_of(target, queue).run(run_of(FIRST, RunPlan(Source.MODEL, 3), loan))
    assert FIRST.prefix + done.walks[0].tokens == single_passes(plain, FIRST)
    # The model drafts for itself, one step at a time, so every draft is accepted.
    assert queue.calls == ["prepare", "drafts", "drafts", "drafts", "start", "wait"] * 10
