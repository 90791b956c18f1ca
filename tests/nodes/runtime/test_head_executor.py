"""Pipeline-parallel executors: the head waits for its stages' activations, and results match the unsplit model."""

from __future__ import annotations

import threading
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.files.models_store import ModelFiles, locate
from dsdpmodels.loading import load_head, load_stage, load_target
from dsdproto.roles.work import (
    GrammarWork,
    LayersDone,
    LayersWork,
    PrefillItem,
    RowsGiven,
    RowsWanted,
    ScoreItem,
    SeatWork,
    VacateWork,
    VerifyDone,
    VerifyWork,
)
from dsdproto.wire.messages import Sampling
from reference_nodes.runtime.executors import VerifyExecutor
from reference_nodes.runtime.head_executor import HeadExecutor
from reference_nodes.runtime.stage_executor import StageExecutor
from tests.support.tiny_llama import SMALL, write_model

SAMPLING = Sampling(method=0, temperature=52429, top_k=40, top_p=62259, seed=42)
SLOTS_AND_CONTEXT = 2000, 1000  # KV cache size and context length, in tokens.


@pytest.fixture
def pipeline() -> tuple[HeadExecutor, list[StageExecutor]]:
    """The 16-layer test model, split into a head and two stages."""
    files = locate("tm-1:s=5")
    return build_pipeline(files, 5, range(5, 6), range(6, 16))


def build_pipeline(
    files: ModelFiles, head_layers: int, *stage_ranges: range, cache_limits: tuple[int, int] = SLOTS_AND_CONTEXT
) -> tuple[HeadExecutor, list[StageExecutor]]:
    """Load the first stage, which also computes the logits, and the later stages. Allocate their KV caches."""
    head = HeadExecutor(load_head(files, head_layers, ONE_THREAD))
    stages = [StageExecutor(load_stage(files, layers, ONE_THREAD)) for layers in stage_ranges]
    for stage, layers in zip(stages, stage_ranges):
        assert stage.run(SeatWork(layers.start, layers.stop, *cache_limits)) is None
    digests = [digest for stage in stages for digest in stage.backend.held.digests]
    head.assemble(digests, len(stage_ranges), *cache_limits)
    return head, stages


def verify_item(session: str, prefix: tuple[int, ...], *draft: int) -> ScoreItem:
    return ScoreItem(session, prefix, draft, tuple(range(len(draft))), SAMPLING, (0,), 1000)


def run_to_completion(head: HeadExecutor, stages: list[StageExecutor], work: VerifyWork) -> tuple[VerifyDone, int]:
    """Relay activations between the stages until the job ends. Return its result and the number of stage calls."""
    result, num_waits = head.run(work), 0
    while isinstance(result, RowsWanted):
        done, num_waits = stages[result.part].run(result.work), num_waits + 1
        assert isinstance(done, LayersDone)
        result = head.run(RowsGiven(done.rows, forward=result.forward))
    return result, num_waits


def without_times(done: VerifyDone) -> Any:
    """Return a job's deterministic results: verified tokens per session, prefill progress and row count."""
    return done.walks, done.prefilled, done.rows


def test_results_match_the_unsplit_model(pipeline: tuple[HeadExecutor, list[StageExecutor]]) -> None:
    unsplit = VerifyExecutor(load_target(locate("tm-1:s=5")))
    stream: tuple[int, ...] = (7, 8, 9)
    for turn in range(6):
        prefill = PrefillItem("late", tuple(range(1, 80)), 30) if turn < 3 else None
        work = VerifyWork((verify_item("a", stream, 5, 6), verify_item("b", stream[:2])), prefill, ())
        done, num_waits = run_to_completion(*pipeline, work)
        assert without_times(done) == without_times(unsplit.run(work)) and num_waits == (4 if prefill else 2)
        stream += done.walks[0].tokens  # type: ignore[union-attr]
    assert pipeline[0].backend is not None and pipeline[0].backend.profile == unsplit.backend.profile


@pytest.mark.slow
def test_a_real_model(tmp_path: Path) -> None:
    files = ModelFiles("llama", "random", write_model(tmp_path, SMALL))
    work = VerifyWork((verify_item("a", (1, 2, 3), 4, 5),), None, ())
    done, _ = run_to_completion(*build_pipeline(files, 2, range(2, 4)), work)
    assert without_times(done) == without_times(VerifyExecutor(load_target(files)).run(work))


@pytest.mark.parametrize("seed", range(3))
def test_forwards_that_overlap(tmp_path: Path, seed: int) -> None:
    """Results are bit-identical in any interleaving. The cache is too small for all, but running passes keep their
    slots.
    """
    rng, longest, drafts = Random(seed), 40, 5
    files = ModelFiles("llama", "random", write_model(tmp_path, SMALL))
    head, stages = build_pipeline(files, 2, range(2, 4), cache_limits=(2 * (longest + drafts), 100))
    unsplit = VerifyExecutor(load_target(files))
    streams, running = {key: (ord(key), 2, 3) for key in "abc"}, dict[str, tuple[VerifyWork, RowsWanted]]()
    while any(len(stream) < longest - drafts for stream in streams.values()):
        idle = [key for key, stream in streams.items() if key not in running and len(stream) < longest - drafts]
        if idle and (not running or (len(running) < 2 and rng.random() < 0.8)):
            key = rng.choice(idle)
            work = VerifyWork((verify_item(key, streams[key], *[rng.randrange(9) for _ in range(drafts)]),), None, ())
            result = head.run(work)
        else:
            key = rng.choice(list(running))
            work, stage_call = running.pop(key)
            done = stages[stage_call.part].run(stage_call.work)
            assert isinstance(done, LayersDone)
            result = head.run(RowsGiven(done.rows, forward=stage_call.forward))
        if isinstance(result, RowsWanted):
            running[key] = work, result
        else:
            assert without_times(result)[0] == without_times(unsplit.run(work))[0]
            streams[key] += result.walks[0].tokens  # type: ignore[union-attr]
    assert head.backend is not None and head.backend.counters.evictions


def test_lost_stage_is_called_once_per_job(pipeline: tuple[HeadExecutor, list[StageExecutor]]) -> None:
    head, stages = pipeline
    work = VerifyWork((verify_item("a", (1, 2)), verify_item("b", (3, 4))), PrefillItem("c", (5, 6), 9), ())
    assert isinstance(head.run(work), RowsWanted)
    done = head.run(RowsGiven(b"", error="layers 5 to 6 lay on paul, which is gone", forward=1))
    assert isinstance(done, VerifyDone)
    assert all("lay on paul" in str(each) for each in (*done.walks, done.prefilled)) and len(done.walks) == 2
    assert not isinstance(run_to_completion(head, stages, work)[0].walks[0], str), "the next job asks again"


def test_abandoned_job_ends(pipeline: tuple[HeadExecutor, list[StageExecutor]]) -> None:
    head, _ = pipeline
    of_other_tests = set(threading.enumerate())
    for number, session in enumerate("ab", start=1):
        stage_call = head.run(VerifyWork((verify_item(session, (1, 2)),), None, ()))
        assert isinstance(stage_call, RowsWanted) and stage_call.forward == number
    jobs = [thread for thread in set(threading.enumerate()) - of_other_tests if thread.name == "dsdp-head"]
    head.close()
    assert [job.is_alive() for job in jobs] == [False, False]


def test_grammar_job_runs_while_waiting_for_a_stage(pipeline: tuple[HeadExecutor, list[StageExecutor]]) -> None:
    head, _ = pipeline
    assert isinstance(head.run(VerifyWork((verify_item("a", (1, 2)),), None, ())), RowsWanted)
    assert "table" in head.run(GrammarWork("table/1", 0, b"no table", ())).error
    head.close()


def test_stage_reports_errors(pipeline: tuple[HeadExecutor, list[StageExecutor]]) -> None:
    """A stage rejects activations of the wrong size, and slots outside its KV cache, which shrinks when released."""
    stage = pipeline[1][0]
    assert "outside 0 to 1999" in str(stage.run(LayersWork((2000,), (2000,), bytes(8))))
    assert "7 bytes for 1 rows, which take 8" in str(stage.run(LayersWork((1,), (1,), bytes(7))))
    assert isinstance(stage.run(LayersWork((1999,), (1999,), bytes(8))), LayersDone)
    assert stage.run(VacateWork()) is None
    assert "outside 0 to 255" in str(stage.run(LayersWork((1999,), (1999,), bytes(8))))
