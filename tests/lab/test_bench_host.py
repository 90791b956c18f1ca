"""`dsdp bench host` and its stand-in GPU."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from math import inf

import numpy as np
import pytest
import trio

from dsdplab.bench._host import DRAFTED, PLAIN, WIDTHS, bench_host, host_text
from dsdplab.bench._published import Header
from dsdplab.bench._stand_in_driver import CardSchedule, StandInDriver
from dsdplab.bench._stand_in_gpu import ACCEPTANCE, StandInGpu
from dsdplab.bench.gpu.model import PUBLISHED_MODEL, write_model
from dsdpmodels.compute import Compute
from dsdpmodels.engines import _own
from dsdpmodels.own import loader
from dsdproto._scheduler.runs import RunPlan, Source
from dsdproto._testing import contract
from dsdproto.roles._run_events import Run, RunRequest
from dsdproto.roles.work import DraftWork, ExpandItem, ScoreItem, VerifyWork
from reference_nodes.runtime.offers import load_drafter, load_verifier

SIZE = 4608
COMPUTE = Compute("own", "cpu", cache_tokens=1024, max_context=512)


@pytest.mark.slow
def test_the_stand_in_samples_what_its_logits_imply_and_its_drafter_agrees_at_the_stated_rate(monkeypatch, tmp_path):
    header, schedule = Header.published(PUBLISHED_MODEL), CardSchedule()
    path = str(write_model(tmp_path / "model.gguf", replace(header, layers=header.layers[:1]).resize(WIDTHS, SIZE)))
    monkeypatch.setattr(_own, "build", partial(loader.build, backend=StandInGpu(schedule, 0.0)))
    verifier = load_verifier(path, compute=COMPUTE).executor
    monkeypatch.setattr(_own, "build", partial(loader.build, backend=StandInGpu(schedule, 0.0, is_drafter=True)))
    drafter = load_drafter(path, path, compute=COMPUTE).executor
    sampling = contract((1,), 1, (1, bytes(32)), temperature=0.8, top_k=40, seed=1).sampling
    first = ScoreItem("drafted", (301, 302), (), (), sampling, (), 250)
    lend = ExpandItem("drafts", first.prefix, (), (), (0,), sampling, 1)
    ((_, loan),) = drafter.run(DraftWork((), (), lend=(lend,))).loans
    run = Run((RunRequest(0, RunPlan(Source.MODEL, 3), loan),), seconds=inf, max_tokens=300)
    done = verifier.run(VerifyWork((first,), None, (), run=run))
    item = replace(first, session="plain", logprobs=0)  # Logprobs need the logits on the host.
    while item.limit:
        item = item.after(verifier.run(VerifyWork((item,), None, ())).walks[0].tokens)
    assert first.prefix + done.walks[0].tokens == item.prefix
    drafts, accepted, _ = np.array(done.run.tokens[0][:-1]).T
    assert accepted.sum() / np.minimum(accepted + 1, drafts).sum() == pytest.approx(ACCEPTANCE, abs=0.07)


def test_the_stand_in_driver_waits_for_its_models_work_from_any_thread(monkeypatch):
    schedule, events = CardSchedule(), []
    driver, other = StandInDriver(schedule), StandInDriver(schedule)
    monkeypatch.setattr("time.perf_counter", lambda: 100.0)
    monkeypatch.setattr(driver, "_spin_until", events.append)
    other.occupy(4.0)
    other.defer(lambda: events.append("the other model's results"))
    driver.occupy(2.0)
    driver.defer(lambda: events.append("results"))
    driver.occupy(1.0)
    other.occupy(8.0)
    assert not events
    with ThreadPoolExecutor() as pool:
        pool.submit(driver.call, "cuStreamSynchronize", 0).result()
    assert events == ["results", 107 * 10**9]


@pytest.mark.slow
def test_both_nodes_serve_all_users(tmp_path):
    report = trio.run(bench_host, 1.0, 0.2, (1, 3), 1, tmp_path, SIZE)
    assert {name: [*speeds] for name, speeds in report["tokens_per_s"].items()} == {PLAIN: [1, 3], DRAFTED: [1, 3]}
    assert [line.split()[0] for line in host_text(report).splitlines()[1:]] == ["users", "1", "3"]
