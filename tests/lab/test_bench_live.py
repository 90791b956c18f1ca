"""`dsdp bench speed --live` and `--cluster`: their arithmetic, the load meter, and real nodes with the test model."""

import json
import os
from types import SimpleNamespace

import pytest
import trio

from dsdplab.bench import _disk_tier, _live, _machine_load, _prefill_live
from dsdplab.bench._emulated_hosts import can_emulate
from dsdplab.bench._live import Setup, decode_rate, summarize
from dsdplab.bench._machine_load import LoadMeter, load_text
from dsdplab.bench._random_families import Widths, write_qwen
from dsdplab.bench._scaling import scaling_text
from dsdplab.bench._scaling_conditions import conditions_text, speedup_of
from dsdplab.bench._up_cluster import DSDP, cores, open_up_cluster
from dsdpmodels.cores import physical_cores
from reference_nodes.cli.main import main
from reference_nodes.errors import UsageError

MODEL = "tm-1@14,2,0.5"  # the test model, with simulated ms per pass, per extra row and per prefilled token


def fake_response(seconds, origins=bytes(9), tokens=range(9)):
    """Return a response that took ``seconds`` to decode. ``origins`` is nonzero for each drafted token."""
    return SimpleNamespace(tokens=list(tokens), origins=origins, first=1.0, last=1.0 + seconds, rate=9 / (1 + seconds))


def summary_row(answers, baseline):
    return summarize(Setup("drafts", None, None, answers=answers), Setup("alone", None, None, answers=baseline))


@pytest.fixture
def no_drafter_list(monkeypatch):
    monkeypatch.setattr(_live, "drafter_list", lambda answers: [])


def test_drafts_in_the_first_block_do_not_count_as_decoding():
    assert decode_rate(fake_response(2.0)) == 4.0
    assert decode_rate(fake_response(2.0, origins=b"\1\1\0" + bytes(6))) == 3.0


def test_the_speedup_is_the_geometric_mean_over_questions(no_drafter_list):
    found = summary_row([fake_response(0.25), fake_response(1.0)], [fake_response(1.0), fake_response(1.0)])
    assert (found["speedup"], found["speedups"], found["identical"]) == (2.0, [4.0, 1.0], True)
    assert not summary_row([fake_response(1.0, tokens=range(1, 10))], [fake_response(1.0)])["identical"]


def test_single_block_responses_are_rejected(no_drafter_list):
    with pytest.raises(UsageError, match="too short to time"):
        summary_row([fake_response(0.0)], [fake_response(1.0)])


@pytest.mark.parametrize(("other_seconds", "share", "fit"), [(1.0, 0.025, True), (4.0, 0.1, False)])
def test_a_busy_machine_makes_a_result_unfit_to_publish(monkeypatch, other_seconds, share, fit):
    monkeypatch.setattr(_machine_load, "time", SimpleNamespace(monotonic=iter([100.0, 110.0]).__next__))
    monkeypatch.setattr(_machine_load, "_other_seconds", iter([7.0, 7.0 + other_seconds]).__next__)
    monkeypatch.setattr(_machine_load.psutil, "cpu_count", lambda: 4)
    load = LoadMeter().read()
    assert load == {"other_work": share, "fit_to_publish": fit}
    assert load_text(load).startswith("unfit to publish") != fit


@pytest.mark.slow
@pytest.mark.skipif(physical_cores() < 2, reason="two machines need two cores")
def test_live_measures_every_layout(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    monkeypatch.setattr(_live, "SETTLE_S", 0.0)
    assert main(["bench", "speed", "--live", "--model", MODEL, "--max-prompts", "2", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    layouts = [each["setup"] for each in report["rows"]]
    assert layouts == ["target alone", "one machine", "target alone", "one machine", "two machines"]
    assert [bool(each["drafters"]) for each in report["rows"]] == [each != "target alone" for each in layouts]
    assert report["identical"] and report["prompts"] == 2 and "other_work" in report["machine_load"]


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.skipif(physical_cores() < 2, reason="two machines need two cores")
def test_scaling_compares_two_machines_with_one(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    command = ["bench", "speed", "--live", "--scaling", "--model", "tm-1@30,2,2", "--max-prompts", "4", "--json"]
    assert main([*command, "--conditions", "loopback"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["identical"] and report["killed"] and len(report["first_token_s"]) == 3
    assert "second machine killed halfway" in scaling_text(report) and "4 users" in scaling_text(report)


def test_the_speedup_of_whole_responses_is_the_ratio_of_total_times():
    assert speedup_of([9.0, 1.0], [4.0, 1.0]) == {"speedup": 2.0, "error": None}
    assert speedup_of([1.0, 3.0, 1.0, 3.0], [1.0] * 4) == {"speedup": 2.0, "error": 0.577}


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.skipif(physical_cores() < 2, reason="two machines need two cores")
def test_scaling_measures_an_emulated_link_or_refuses(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    options = "--model tm-1@30,1,0.2 --max-prompts 4 --max-tokens 8 --conditions wifi --json"
    code = main(["bench", "speed", "--live", "--scaling", *options.split()])
    assert code == (0 if can_emulate() else 2)
    if code == 0:
        (result,) = json.loads(capsys.readouterr().out)["conditions"]
        assert result["identical"] and result["second_verifies"]
        assert list(result["speedups"]) == ["first request", "short questions", "document", "four users"]
        assert "100 Mbit/s" in conditions_text([result])


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.skipif(physical_cores() < 2, reason="two machines need two cores")
def test_live_prefill_measures_an_emulated_link_or_refuses(monkeypatch, capsys):
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    widths = Widths(4, 256, 2, 1, 1, 2, 256, 1024)
    monkeypatch.setattr(_prefill_live, "RANDOM_MODELS", {"tiny": lambda path: write_qwen(path, widths)})
    code = main(["bench", "prefill", "--live", "--tokens", "300", "--json"])
    assert code == (0 if can_emulate() else 2)
    if code == 0:
        report = json.loads(capsys.readouterr().out)
        (result,) = report["models"]
        assert result["identical"] and len(result["one_machine_s"]) == len(result["two_machines_s"]) == 2
        assert "tiny" in _prefill_live.live_prefill_text(report)


@pytest.mark.slow
def test_cluster_prints_a_table_for_a_running_node(monkeypatch, tmp_path):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))

    async def measure():
        async with open_up_cluster(tmp_path, [cores()], ["--model", MODEL]) as (client, _):
            (peer,) = client.config.peers
            command = [*DSDP, "bench", "speed", "--cluster", "--max-prompts", "2", "--peer", peer, "--no-mdns"]
            environment = os.environ | {"DSDP_HOME": str(tmp_path / "first")}
            return await trio.run_process(command, env=environment, capture_stdout=True)

    lines = trio.run(measure).stdout.decode().splitlines()
    assert "2 questions" in lines[0] and "other work took" in lines[-1]
    baseline, drafted = (next(line for line in lines if name in line) for name in ("target alone", "with drafts"))
    assert baseline.split()[-2:] == ["yes", "-"] and "yes" in drafted and "tm-1" in drafted


def test_two_machine_benchmarks_refuse_one_core_before_loading_a_model(monkeypatch, tmp_path):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    for module in (_disk_tier, _prefill_live):
        monkeypatch.setattr(module, "can_emulate", lambda: True)
    with pytest.raises(UsageError, match="OMP_NUM_THREADS"):
        _prefill_live.bench_live_prefill(["missing-model"], 300, 1000, 1)
    with pytest.raises(UsageError, match="OMP_NUM_THREADS"):
        trio.run(_disk_tier.bench_disk_tier, "missing-model", 8, 1, tmp_path)
