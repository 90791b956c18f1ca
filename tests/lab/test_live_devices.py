"""Real models as devices of the planning simulator: whole runs in virtual time, on a clock that ticks evenly."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from dsdplab.bench._simulated_cluster import Machines, SimulatedCluster, StageError
from dsdplab.bench.alone import decode_alone
from dsdplab.simulator.plan import ScenarioError, parse, run
from dsdplab.simulator.plan.axes import axis_of
from dsdplab.simulator.plan.cache import Cache
from dsdplab.simulator.plan.contracts import TextContracts
from dsdplab.simulator.plan.live import LiveModels
from dsdplab.simulator.plan.scenario import Live
from dsdplab.simulator.plan.sweep import sweep
from dsdplab.simulator.plan.workload import Request
from dsdpmodels.base import BackendError
from dsdpmodels.compute import Compute
from dsdpmodels.tm1 import tm1_target
from reference_nodes.text.vocabulary import Vocabulary
from tests.lab.scenarios import FORWARD_S, small_scenario, ticking_clock
from tests.support.live_nodes import TARGET, drafter
from tests.support.tiny_llama import SMALL, write_model

pytestmark = pytest.mark.slow


def live_scenario(**changes: Any) -> dict[str, Any]:
    """The small scenario with the deterministic test model on both devices."""
    gpu = {"kind": "live", "model": TARGET, "overhead": 0.0, "per_session": 0.0, "per_message": 0.0}
    cpu = gpu | {"model": drafter(1, 0.9), "scale": 0.1}
    table = small_scenario(device={"gpu": gpu, "cpu": cpu}, duration=3.0)
    del table["acceptance"]
    return table | changes


# ---------------------------------------------------------------- whole runs


def test_clock_advances_by_real_forward_times() -> None:
    single_client = {"kind": "closed", "clients": 1, "prompt": 1, "output": 20}
    rows: list[Any] = []
    report = run(
        parse(live_scenario(workload=single_client, drafting={"drafters": 0})),
        on_row=rows.append,
        models=LiveModels(ticking_clock()),
    )
    # One forward pass per token plus one round trip. One-token prompts need no prefill.
    first = rows[0]
    assert (first.status, first.tokens, first.rounds) == ("done", 20, 20)
    assert first.tpot == pytest.approx(FORWARD_S)
    assert first.ttft == pytest.approx(FORWARD_S + 0.01)
    assert report["verifiers.rows_per_forward"] == 1.0


def test_runs_with_the_same_clock_are_identical() -> None:
    first, again = (run(parse(live_scenario()), models=LiveModels(ticking_clock())) for _ in range(2))
    assert first.figures == again.figures
    assert first["requests.done"] > 0 and first["speculation.acceptance"] > 0.5
    assert first["speculation.tokens_per_round"] > 1.5
    assert first["drafters.expanded"] > 0 and 0.0 < first["drafters.utilisation"] <= 1.0


def test_device_scale_multiplies_time_per_token() -> None:
    table = live_scenario(drafting={"drafters": 0}, duration=8.0)
    usual = run(parse(table), models=LiveModels(ticking_clock()))
    slow = run(parse(table, ["device.gpu.scale=3"]), models=LiveModels(ticking_clock()))
    assert slow["latency.tpot.mean"] == pytest.approx(3 * usual["latency.tpot.mean"], rel=0.02)


def prefilled_positions(report: Any) -> int:
    """Return the number of prefilled positions."""
    return report["verifiers.prefilled_positions"] + report["verifiers.prefix_positions_in_scores"]


def test_nodes_share_a_model_and_not_their_sessions() -> None:
    # Each target has a local leader, so both use the same session keys.
    workload = {"kind": "closed", "clients": 4, "prompt": 24, "output": 30}
    table = live_scenario(workload=workload, duration=1.0, drain=9.0, drafting={"drafters": 0})
    table["group"][0]["count"] = table["group"][1]["count"] = 2
    report = run(parse(table), models=LiveModels(ticking_clock()))
    assert report["requests.done"] == report["requests.arrived"] >= 8
    # The last position of a prompt belongs to the first score.
    assert prefilled_positions(report) == 23 * report["requests.arrived"]


def test_model_state_is_cleared_between_runs(tmp_path: Path) -> None:
    model = str(write_model(tmp_path / "model", SMALL))
    models = LiveModels(ticking_clock())
    run(
        parse(
            live_scenario(duration=0.3, drafting={"drafters": 0}),
            [f"device.gpu.model={model}", "device.cpu.model=ngram"],
        ),
        models=models,
    )
    backend: Any = models.target(Live(model), "here").backend
    left = backend.free_slots
    models.clear()
    assert left < backend.free_slots == backend.capacity


def test_a_node_comes_back_with_an_empty_memory() -> None:
    table = live_scenario(
        fault=[{"kind": "kill", "who": "target-0", "at": 0.5, "length": 0.2}], patience={"retries": 8}
    )
    report = run(parse(table), models=LiveModels(ticking_clock()), paired=False)
    assert report["faults.strikes"] == {"kill": 1}
    assert report["requests.done"] > 0


def test_live_sweeps_are_not_cached(tmp_path: Path) -> None:
    path = tmp_path / "live.toml"
    path.write_text(
        f"""
duration = 0.2
workload = {{kind = "closed", clients = 1, prompt = 4, output = 4}}
device.gpu = {{kind = "live", model = "{TARGET}"}}
link = [{{between = ["edge", "target"], rtt = 0.01}}]
[[group]]
name = "target"
count = 1
roles = ["leader", "verifier"]
device = "gpu"
[[group]]
name = "edge"
count = 1
roles = ["client"]
"""
    )
    cache = Cache(tmp_path / "cache")
    found = sweep(path, [axis_of("link.rtt=0.01,0.02")], jobs=2, cache=cache)
    assert [run.figures["requests"]["done"] > 0 for point in found.points for run in point.runs] == [True, True]
    assert not list(tmp_path.glob("cache/**/*.json"))


# ---------------------------------------------------------------- requests


def test_questions_of_a_file_are_asked_in_turn(tmp_path: Path) -> None:
    (tmp_path / "questions.jsonl").write_text('{"prompt": "one"}\n{"prompt": "four"}\n')
    prompt = {"kind": "prompts", "file": "questions.jsonl"}
    table = live_scenario(workload={"kind": "closed", "clients": 1, "prompt": prompt, "output": 5}, duration=0.5)
    rows: list[Any] = []
    run(parse(table, folder=str(tmp_path)), on_row=rows.append, models=LiveModels(ticking_clock()))
    assert [row.prompt for row in rows[:4]] == [3, 4, 3, 4]


def test_response_matches_target_with_any_drafter() -> None:
    vocabulary = Vocabulary(TARGET)
    contracts = TextContracts(
        (vocabulary.size, vocabulary.digest), vocabulary.stop_tokens, [(3, 1, 4, 1, 5), (9, 2, 6)]
    )
    stage = SimulatedCluster(
        Machines(TARGET, (drafter(1), drafter(2)), 1, 0.002), LiveModels(ticking_clock()), contracts
    )
    for prompt in (0, 1, 0):
        contract = contracts.of(Request(prompt, 0.0, 0, 1, 40), False)
        whole = decode_alone(tm1_target(TARGET.partition(":")[2]), contract).tokens
        answers = [stage.ask(prompt, 40, drafters) for drafters in (0, 1, 2)]
        assert [tuple(each.tokens) for each in answers] == [whole] * 3
        assert answers[0].figures["tokens_per_round"] == 1.0


def test_request_without_response_is_an_error() -> None:
    vocabulary = Vocabulary(TARGET)
    contracts = TextContracts((vocabulary.size, vocabulary.digest), (), [(1,) * 20_000])
    stage = SimulatedCluster(Machines(TARGET, (), 1, 0.002), LiveModels(ticking_clock()), contracts)
    with pytest.raises(StageError, match=r"prompt 1 was not answered: (refused|failed), "):
        stage.ask(0, 4, 0)


# ---------------------------------------------------------------- invalid settings


@pytest.mark.parametrize(
    ("setting", "path", "text"),
    [
        ("device.gpu={kind='live'}", "device.gpu.model", "is missing"),
        ("device.gpu.modle=x", "device.gpu.modle", "did you mean 'model'"),
        ("device.gpu.layers_times=0", "device.gpu.layers_times", "at least 1"),
        (
            "device.cpu={kind='affine', base=0.01}",
            "group.edge.device",
            "is modelled (timing only), while group.target.device is live",
        ),
        (
            "device.gpu={kind='affine', base=0.01}",
            "group.target.device",
            "is modelled (timing only), while group.edge.device is live",
        ),
        ("verifying.kv_tokens=100", "verifying.kv_tokens", "omit this key"),
        ("workload.output={kind='prompts', file='x'}", "workload.output", "kind 'prompts' is for live devices"),
    ],
)
def test_invalid_scenario_is_rejected(setting: str, path: str, text: str) -> None:
    with pytest.raises(ScenarioError) as caught:
        parse(live_scenario(), [setting])
    assert caught.value.path == path
    assert text in caught.value.text


@pytest.mark.parametrize(
    ("setting", "path", "text"),
    [
        ("device.gpu.model=nowhere", "device.gpu.model", "neither a known model nor an existing path"),
        ("device.gpu.model=ngram", "device.gpu.model", "is a draft model only"),
        ("device.gpu.layers_times=2", "device.gpu.model", "has no layers"),
        ("device.cpu.layers_times=2", "device.cpu.layers_times", "is for verifiers"),
        ("device.cpu.model='tm-1:v=64'", "device.cpu.model", "a different vocabulary"),
        ("workload.prompt={kind='prompts', file='none.jsonl'}", "workload.prompt.file", "cannot read prompts"),
    ],
)
def test_a_model_that_cannot_take_part_is_refused(setting: str, path: str, text: str) -> None:
    with pytest.raises(ScenarioError) as caught:
        run(parse(live_scenario(), [setting]), models=LiveModels(ticking_clock()))
    assert caught.value.path == path
    assert text in caught.value.text


def test_modelled_devices_reject_text_prompts() -> None:
    with pytest.raises(ScenarioError, match=r"workload\.prompt: .*modelled devices use no text"):
        parse(small_scenario(), ["workload.prompt={kind='prompts', file='x'}"])


def test_devices_compute_on_the_thread_that_is_timed(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = []

    def refuse(*names: str, compute: Compute, **others: object) -> None:
        threads.append(compute.threads)
        raise BackendError("enough is known")

    for name in ("load_verifier", "load_drafter"):
        monkeypatch.setattr(f"dsdplab.simulator.plan.live.{name}", refuse)
    device, models = Live(model=TARGET), LiveModels()
    for load in (lambda: models.target(device, ""), lambda: models.draft(device, device, "")):
        with pytest.raises(ScenarioError, match="enough is known"):
            load()
    assert threads == [1, 1]
