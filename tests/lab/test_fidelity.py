"""`dsdp bench fidelity` compares the simulator's predictions with live runs.

These tests cover its parts: CPU contention, latency tables, predictions, metrics and the delay relay.
"""

import json
import socket

import pytest

from dsdplab.bench.delay import SlowRelay
from dsdplab.bench.fidelity import LIVE_FILE, WARM_UP_TOKENS, fidelity_text, predict_all
from dsdplab.bench.fidelity_cells import Cell, LiveError, Request, Run, figures, load_live, save_live
from dsdplab.bench.fidelity_plan import (
    DRAFTER_FILE,
    RECORD_FILE,
    VERIFIER_FILE,
    Setting,
    SharedDevice,
    SharedMachine,
    SimulatedPair,
    _Job,
    predict,
    scenario_of,
)
from dsdplab.profile.document import Prefill, Profile, Step
from dsdplab.profile.record import ABSENT, StreamRecord, write_records
from dsdplab.profile.table import Table, at, rising
from dsdplab.simulator.world import World
from dsdpmodels.base import BackendError
from dsdpmodels.loading import load_target
from dsdproto.effects import Computed
from dsdproto.registry import Role
from dsdproto.roles.drafter import DrafterConfig
from dsdproto.roles.work import DraftDone
from reference_nodes.cli.main import main

pytestmark = pytest.mark.slow

# Baseline RTT in seconds, CPU seconds to relay one message, and core count.
METADATA = {"base_rtt": 0.001, "passing": 0.0002, "cores": 2}

# ---------------------------------------------------------------- two nodes on one machine


class Node:
    """A stub simulated node that records (end time, reported duration) for each of its jobs."""

    def __init__(self, world):
        self.world, self.results, self.owed = world, [], 0.0

    def _computed(self, incarnation, done):
        self.results.append((self.world.now, done.result.seconds))


def run_jobs(*jobs):
    """Simulate jobs on one machine, and return (end time, reported duration) of each.

    A job is (start time, seconds of work when alone, slowdown factor while another job runs).
    """
    world, machine, nodes = World(), SharedMachine(), []
    for begin, work, slowdown in jobs:
        node = Node(world)
        nodes.append(node)

        def start(node=node, work=work, slowdown=slowdown):
            done = Computed((Role.DRAFTER, 1), DraftDone((), work))
            # Fields: node, result, incarnation, total work, remaining work, start time, slowdown.
            machine.begin(_Job(node, done, 0, work, work, world.now, slowdown))

        world.at(begin, start)
    world.run()
    return [pytest.approx(node.results[0]) for node in nodes]


def test_lone_job_has_no_slowdown():
    assert run_jobs((1.0, 2.0, 3.0)) == [(3.0, 2.0)]
    assert run_jobs((0.0, 1.0, 2.0), (1.0, 1.0, 2.0)) == [(1.0, 1.0), (2.0, 1.0)]


def test_two_jobs_at_once_slow_each_other_down_while_both_compute():
    # The second begins half way through the first: 1 s of work is left of it, at half its speed.
    assert run_jobs((0.0, 2.0, 2.0), (1.0, 1.0, 2.0)) == [(3.0, 3.0), (3.0, 2.0)]
    # The short one ends after 1 s at half speed; the long one has done 0.5 s by then and goes on at full speed.
    assert run_jobs((0.0, 2.0, 2.0), (0.0, 0.5, 2.0)) == [(2.5, 2.5), (1.0, 1.0)]


def test_slowdown_is_per_job():
    # 1 s at a quarter of its speed; meanwhile the other, hardly slowed, does 0.8 of its 2 s.
    assert run_jobs((0.0, 2.0, 1.25), (0.0, 0.25, 4.0)) == [(2.2, 2.2), (1.0, 1.0)]


def test_no_slowdown_without_contention():
    assert run_jobs((0.0, 2.0, 1.0), (0.5, 1.0, 1.0)) == [(2.0, 2.0), (1.5, 1.0)]


def test_slowdown_scales_with_memory_traffic():
    world, machine = World(), SharedMachine()
    nodes = [Node(world), Node(world)]
    for node, memory_share in zip(nodes, (0.25, 1.0)):
        machine.begin(_Job(node, Computed((Role.DRAFTER, 1), DraftDone((), 1.0)), 0, 1.0, 1.0, 0.0, 2.0, memory_share))
    world.run()
    # The second job is slowed by 1.25x and ends at 1.25 s. The first runs at half speed, so 0.375 s then remain.
    assert [node.results[0][0] for node in nodes] == [pytest.approx(1.625), pytest.approx(1.25)]


def test_prefill_is_less_memory_bound_than_decode():
    """Check (slowdown under contention, share of time spent reading weights) for a prefill and a decode step."""
    steps, contended = (step(3, 1, 128, 0.02),), (step(3, 1, 128, 0.03),)
    table = Table(Profile("verifier", "m", {}, steps, (Prefill(64, 0, (0.1, 0.1, 0.1), 3),), {}, "d", contended))
    device = SharedDevice(table, table)
    device.seconds(0, 0, 64, 64, median_draw)  # rows, sessions, context tokens, prefill tokens
    assert device.suffers() == pytest.approx((1.5, 0.2))
    device.seconds(3, 1, 128, 0, median_draw)
    assert device.suffers() == pytest.approx((1.5, 1.0))


def test_predicted_and_live_nodes_share_settings(folder):
    drafting = scenario_of(Setting(folder, 0.0), 0.0, 1, 1).drafting
    live = DrafterConfig(None)
    assert (drafting.floor, drafting.sibling_floor) == (live.floor, live.sibling_floor)


def test_message_cost_is_charged_at_job_end():
    world, machine, node = World(), SharedMachine(), Node(World())
    node.world = world
    machine.begin(_Job(node, Computed((Role.DRAFTER, 1), DraftDone((), 2.0)), 0, 2.0, 2.0, 0.0, 1.0))
    world.at(1.0, lambda: setattr(node, "owed", 0.5))  # seconds of message handling, not yet charged
    world.run()
    assert node.results == [(pytest.approx(2.5), pytest.approx(2.5))] and node.owed == 0.0


def test_relaying_delays_jobs_without_a_free_core():
    for cores, late in ((2, 0.25), (3, 0.0)):
        world, machine = World(), SharedMachine(0.5, cores)
        nodes = [Node(world), Node(world)]
        for node, work in zip(nodes, (2.0, 4.0)):
            machine.begin(_Job(node, Computed((Role.DRAFTER, 1), DraftDone((), work)), 0, work, work, 0.0, 1.0))
        world.at(1.0, machine.passed)  # A message is relayed while both jobs run.
        world.at(3.0, machine.passed)  # one of two computes: the other core is free
        world.run()
        assert [node.results[0][0] for node in nodes] == [pytest.approx(2.0 + late), pytest.approx(4.0 + late)]


def test_missing_prefix_cost_is_capped_at_prefill_cost():
    steps = [step(rows, 1, 64, 0.010 + 0.004 * (rows - 1)) for rows in (1, 21)]
    table = Table(Profile("verifier", "m", {}, tuple(steps), (Prefill(64, 0, (0.064, 0.064, 0.064), 3),)))
    assert table.seconds(11, 1, 64, 0, median_draw) == pytest.approx(0.050)
    assert table.seconds(11, 1, 64, 0, median_draw, beyond=8) == pytest.approx(0.010 + 2 * 0.004 + 8 * 0.001)
    slow_prefill = Table(Profile("verifier", "m", {}, tuple(steps), (Prefill(64, 0, (0.64, 0.64, 0.64), 3),)))
    assert slow_prefill.seconds(11, 1, 64, 0, median_draw, beyond=8) == pytest.approx(0.050)


# ---------------------------------------------------------------- tables


def step(rows, sessions, context, median, n=9, low=0.9, high=1.2):
    """Return ``n`` forward pass timings, summarized as (p10, median, p90) seconds."""
    return Step(rows, sessions, context, (median * low, median, median * high), n)


def median_draw():
    return 0.5


def test_a_table_is_exact_where_it_was_measured_and_linear_in_between():
    steps = [step(1, 1, 64, 0.010), step(5, 1, 64, 0.018), step(4, 4, 64, 0.030), step(8, 4, 64, 0.038)]
    table = Table(Profile("verifier", "m", {}, tuple(steps), ()))
    assert table.seconds(1, 1, 64, 0, median_draw) == pytest.approx(0.010)
    assert table.seconds(3, 1, 64, 0, median_draw) == pytest.approx(0.014)
    assert table.seconds(9, 1, 64, 0, median_draw) == pytest.approx(0.026), "the last slope is extrapolated"
    assert table.seconds(8, 4, 256, 0, median_draw) == pytest.approx(0.038)
    # Three of four sessions: two thirds of the way from one session's 0.016 to the four's 0.030.
    assert table.seconds(4, 3, 192, 0, median_draw) == pytest.approx(0.016 + (0.030 - 0.016) * 2 / 3)


def test_table_interpolates_context_and_prefill_length():
    steps = (step(1, 1, 100, 0.010), step(1, 1, 300, 0.014))
    prefill = (Prefill(64, 0, (0.1, 0.1, 0.1), 3), Prefill(64, 128, (0.14, 0.14, 0.14), 3))
    verifier = Table(Profile("verifier", "m", {}, steps, prefill))
    assert verifier.seconds(1, 1, 200, 0, median_draw) == pytest.approx(0.012)
    assert verifier.seconds(0, 0, 64, 64, median_draw) == pytest.approx(0.1)
    assert verifier.seconds(0, 0, 64 + 64, 64, median_draw) == pytest.approx(0.12), "64 positions after 64 others"
    assert verifier.seconds(0, 0, 32, 32, median_draw) == pytest.approx(0.05), "in proportion"
    drafter = Table(Profile("drafter", "m", {}, steps, prefill))
    assert drafter.seconds(1, 1, 64, 64, median_draw) == pytest.approx(0.1), "one forward, not two"


def test_a_table_draws_from_the_measured_deciles():
    table = Table(Profile("verifier", "m", {}, (step(1, 1, 8, 0.010),), ()))
    times = [table.seconds(1, 1, 8, 0, lambda u=u: u) for u in (0.1, 0.5, 0.9)]
    assert times == pytest.approx([0.009, 0.010, 0.012])
    constant = Table(Profile("verifier", "m", {}, (step(1, 1, 8, 0.010),), ()), scale=2.0, spread=False)
    assert constant.seconds(1, 1, 8, 0, lambda: 0.9) == pytest.approx(0.020)


def test_each_step_size_keeps_its_measured_variance():
    steps = (step(1, 1, 8, 0.01, high=1.1), step(5, 1, 8, 0.02, high=1.7), step(9, 1, 8, 0.04, n=2, high=3.0))
    table = Table(Profile("verifier", "m", {}, steps, (Prefill(64, 0, (0.1, 0.1, 0.15), 9),)))
    slow = [table.seconds(rows, 1, 8, 0, lambda: 0.9) for rows in (1, 3, 5, 9)]
    assert slow == pytest.approx([0.011, 0.0225, 0.034, 0.04]), "two samples have no deciles"
    assert table.seconds(0, 0, 64, 64, lambda: 0.9) == pytest.approx(0.15)


def test_slowdown_matches_the_measurement():
    alone, contended = (step(1, 1, 8, 0.01), step(2, 1, 8, 0.02)), (step(1, 1, 8, 0.015), step(2, 1, 8, 0.03))
    assert Table(Profile("verifier", "m", {}, alone, (), {}, "d", contended)).slowdown == pytest.approx(1.5)
    assert Table(Profile("verifier", "m", {}, alone, ())).slowdown == 1.0
    assert Table(Profile("verifier", "m", {}, contended, (), {}, "d", alone)).slowdown == 1.0, "never faster"


def test_slowdown_depends_on_row_count():
    alone = (step(1, 1, 8, 0.01), step(9, 1, 8, 0.05))
    contended = (step(1, 1, 8, 0.02), step(9, 1, 8, 0.05))
    table = Table(Profile("verifier", "m", {}, alone, (), {}, "d", contended))
    assert table.slowdown_of(1, 1, 8) == pytest.approx(2.0)
    assert table.slowdown_of(5, 1, 8) == pytest.approx(0.035 / 0.03)
    assert table.slowdown_of(9, 1, 8) == 1.0
    assert table.slowdown_of(0, 0, 64) == table.slowdown == pytest.approx(1.5), "prefill uses the typical slowdown"
    assert Table(Profile("verifier", "m", {}, alone, ())).slowdown_of(1, 1, 8) == 1.0


def test_prefill_uses_its_own_measured_slowdown():
    alone, contended = (step(1, 1, 64, 0.01),), (step(1, 1, 64, 0.02),)
    read, slower = (Prefill(64, 0, (0.2, 0.2, 0.2), 3),), (Prefill(64, 0, (0.22, 0.22, 0.22), 3),)
    verifier = Table(Profile("verifier", "m", {}, alone, read, {}, "d", contended, slower))
    assert verifier.slowdown_of(1, 1, 64) == pytest.approx(2.0)
    assert verifier.slowdown_of(0, 0, 64, 64) == pytest.approx(1.1)
    drafter = Table(Profile("drafter", "m", {}, alone, read, {}, "t", contended, slower))
    assert drafter.slowdown_of(1, 1, 64, 64) == pytest.approx(1.1), "the prompt and its end in one forward"
    unknown = Table(Profile("verifier", "m", {}, alone, read, {}, "d", contended))
    assert unknown.slowdown_of(0, 0, 64, 64) == pytest.approx(2.0)


def test_noise_never_makes_more_rows_cheaper():
    assert rising([(1, 3.0), (2, 1.0), (3, 2.0), (4, 5.0)]) == [(1, 2.0), (2, 2.0), (3, 2.0), (4, 5.0)]
    assert at([(0.0, 1.0), (1.0, 3.0)], -5.0) == 1.0
    assert at([(0.0, 3.0), (1.0, 1.0)], 9.0) == 1.0, "a negative slope is not extrapolated"


# ---------------------------------------------------------------- predictions


@pytest.fixture
def folder(tmp_path):
    """Synthetic measurements: 20 ms per pass, 2 ms per row, 4 ms per draft token and 75% acceptance."""
    verify = [step(r, s, c, 0.018 + 0.002 * r, low=1.0, high=1.0) for s in (1, 4) for c in (64, 192) for r in (4, 8)]
    draft = [step(r, 1, 64, 0.004 * r, low=1.0, high=1.0) for r in (1, 4)]
    contended = tuple(step(each.rows, each.sessions, each.context, 1.5 * each.seconds[1]) for each in draft)
    prefill = (Prefill(64, 0, (0.1, 0.1, 0.1), 3),)
    Profile("verifier", "t", {"cpu": "c", "cores": 2}, tuple(verify), prefill).save(tmp_path / VERIFIER_FILE)
    Profile("drafter", "d", {"cpu": "c", "cores": 2}, tuple(draft), prefill, {}, "t", contended).save(
        tmp_path / DRAFTER_FILE
    )
    ranks = tuple(ABSENT if index % 4 == 3 else 0 for index in range(40))
    line = StreamRecord(1, "t", "d", 0.0, 30, 40, 3, ranks, ((5, 60, 80),) * 40)
    write_records(tmp_path / RECORD_FILE, [line] * 4)
    return tmp_path


def rows_of(folder, rtt, sessions, requests=4, base=0.001):
    rows = []
    seconds = predict(Setting(folder, base), rtt, sessions, requests, 1, rows.append)
    return seconds, rows


def test_a_prediction_serves_every_request_once(folder):
    seconds, rows = rows_of(folder, 0.0, 2)
    assert sorted(row.number for row in rows) == [0, 1, 2, 3]
    assert all((row.status, row.tokens, row.prompt) == ("done", 40, 30) for row in rows)
    begin = min(row.arrived for row in rows)
    assert begin > 0.0, "a warm-up run comes first"
    assert begin + seconds == pytest.approx(max(row.arrived + row.e2e for row in rows))
    assert rows_of(folder, 0.0, 2) == (seconds, rows), "the same files and seed give the same run"


def test_concurrency_is_capped_by_request_count(folder):
    _, rows = rows_of(folder, 0.0, 8, requests=3)
    assert sorted(row.number for row in rows) == [0, 1, 2]
    assert len({row.arrived for row in rows}) == 1


def test_latency_and_concurrency_cost_time(folder):
    near, far = rows_of(folder, 0.0, 1)[0], rows_of(folder, 0.08, 1)[0]
    assert far > 1.1 * near
    together = rows_of(folder, 0.0, 4)[0]
    assert together < near, "concurrent requests finish sooner than sequential ones"


def slow_down(folder, times):
    """Slow the target by the factor ``times`` while the drafter runs."""
    profile = json.loads((folder / VERIFIER_FILE).read_text())
    contended = [each | {"seconds": [times * value for value in each["seconds"]]} for each in profile["steps"]]
    profile["beside"] = {"model": "d", "steps": contended, "prefill": []}
    (folder / VERIFIER_FILE).write_text(json.dumps(profile))


def test_contention_costs_time(folder):
    fast = rows_of(folder, 0.0, 1)[0]
    slow_down(folder, 2)
    assert Setting(folder, 0.0).tables[Role.VERIFIER].slowdown == 2.0
    assert rows_of(folder, 0.0, 1)[0] > 1.1 * fast


# ---------------------------------------------------------------- figures, files, report


def run_of(*decodes, seconds=2.0):
    """Return a run with one 11-token request for each decode time, in seconds."""
    return Run(tuple(Request(n, 11, 0.5, decode, 4) for n, decode in enumerate(decodes)), seconds)


def test_figures_are_medians_request_by_request():
    found = figures([run_of(1.0, 2.0), run_of(1.0, 9.0, seconds=5.0), run_of(1.2, 2.2)])
    assert found["tpot_ms"] == pytest.approx(1e3 * (1.0 + 2.2) / 20)
    assert found["tokens_per_s"] == 11.0 and found["tokens_per_s_range"] == [4.4, 11.0]
    assert found["tokens_per_round"] == 22 / 8 and found["ttft_ms"] == 500.0


def test_a_request_of_one_token_has_no_time_per_token():
    run = Run((Request(0, 1, 0.5, 0.0, 1), Request(1, 11, 0.5, 1.0, 4)), 1.0)
    assert run.tpot == pytest.approx(0.1)
    assert figures([run])["tpot_ms"] == 100.0


def test_live_runs_come_back_as_they_were_saved(tmp_path):
    path = tmp_path / LIVE_FILE
    cells = [Cell(0.04, 4, [run_of(1.0), run_of(2.0)])]
    save_live(path, {**METADATA, "repeat": 2}, cells)
    metadata, loaded = load_live(path)
    assert metadata["base_rtt"] == 0.001 and metadata["repeat"] == 2
    assert (loaded[0].rtt, loaded[0].sessions, loaded[0].live) == (0.04, 4, cells[0].live)


@pytest.mark.parametrize("text", ["{", "[]", '{"v": 1}', '{"v": 2, "about": {}, "cells": []}', '{"v": 9}'])
def test_a_file_of_live_runs_that_cannot_be_used_is_refused(tmp_path, text):
    path = tmp_path / LIVE_FILE
    path.write_text(text)
    with pytest.raises(LiveError, match=LIVE_FILE):
        load_live(path)


def test_the_report_compares_cell_by_cell(folder):
    pair = SimulatedPair(Setting(folder, 0.001), 1)
    pair.serve(0.0, 1, 4, WARM_UP_TOKENS)
    rows, seconds = pair.serve(0.04, 1, 4)
    live = tuple(Request(row.number, row.tokens, row.ttft, (row.e2e - row.ttft) * 1.25, row.rounds) for row in rows)
    save_live(folder / LIVE_FILE, {**METADATA, "passing": 0.0, "max_tokens": 40}, [Cell(0.04, 1, [Run(live, seconds)])])
    found = predict_all(folder)
    (cell,) = found["cells"]
    assert cell["tpot_error"] == pytest.approx(-0.2, abs=0.001)
    assert cell["throughput_error"] == pytest.approx(0.0, abs=0.001)
    assert cell["live"]["tokens_per_round"] == cell["predicted"]["tokens_per_round"]
    assert found["mean_error"]["tpot"] == pytest.approx(0.2, abs=0.001)
    assert found["cells_within_10_percent"] == 1 and found["of"] == 2 and not found["aims_met"]
    assert found["slowdown_beside"] == {"verifier": 1.0, "drafter": 1.5}
    text = fidelity_text(found)
    assert "-20.0 %" in text and "1 of 2 figures within 10 %" in text and "not met" in text
    assert predict_all(folder) == found


def test_cells_are_predicted_in_the_order_in_which_they_ran(folder, monkeypatch):
    """A drafter that was paused for its high RTT is still paused after the RTT drops."""
    # Detecting the change would hide most of the effect by which this test recognizes the order.
    monkeypatch.setattr("dsdproto._scheduler.tuning.CHANGE_FACTOR", 1e9)
    slow_down(folder, 1.3)

    def near(*rtts):
        save_live(folder / LIVE_FILE, METADATA, [Cell(rtt, 1, [run_of(1.0, 1.0, 1.0, 1.0)]) for rtt in rtts])
        return predict_all(folder)["cells"][rtts.index(0.0)]["predicted"]["tokens_per_round"]

    assert near(0.2, 0.0) < 0.8 * near(0.0, 0.2)


def test_cells_without_runs_are_refused(tmp_path):
    for cells in ([], [Cell(0.0, 1)]):
        save_live(tmp_path / LIVE_FILE, METADATA, cells)
        with pytest.raises(LiveError, match="without a run"):
            load_live(tmp_path / LIVE_FILE)


def test_models_are_profiled_with_the_one_thread_that_live_nodes_have(monkeypatch, capsys):
    threads = []

    def target(files, compute, **more):
        threads.append(compute.threads)
        return load_target(files, compute=compute, **more)

    def draft(*files, compute, **more):
        threads.append(compute.threads)
        raise BackendError("seen enough")

    monkeypatch.setattr("reference_nodes.runtime.offers.load_target", target)
    monkeypatch.setattr("reference_nodes.runtime.offers.load_draft", draft)
    assert main(["bench", "fidelity", "--model", "tm-1", "--draft-model", "ngram"]) == 1
    assert "seen enough" in capsys.readouterr().err and threads == [1, 1]


def test_the_command_predicts_again(folder, capsys):
    save_live(folder / LIVE_FILE, METADATA, [Cell(0.0, 2, [run_of(1.0, 1.0, 1.0, 1.0)])])
    assert main(["bench", "fidelity", "--again", str(folder), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["cells"][0]["sessions"] == 2
    assert main(["bench", "fidelity", "--again", str(folder / "none")]) == 1
    assert "--keep" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["--rtt", "0,x"], "expected milliseconds"),
        (["--rtt", "-1"], "milliseconds"),
        (["--sessions", "0"], "at least 1"),
        (["--keep", "/no/where"], "No such file or directory"),
        (["--quick", "--sessions", "1,9"], "4 prompts are not enough for 9 concurrent"),
    ],
)
def test_command_reports_errors(capsys, options, text):
    try:
        assert main(["bench", "fidelity", *options]) == 2
    except SystemExit as stop:
        assert stop.code == 2
    assert text in capsys.readouterr().err


# ---------------------------------------------------------------- the delay relay


@pytest.fixture
def relayed_sockets():
    """(near socket, relay, far socket)."""
    with socket.create_server(("127.0.0.1", 0)) as server, SlowRelay(server.getsockname()[1]) as relay:
        near = socket.create_connection(("127.0.0.1", relay.port), timeout=10)
        far, _ = server.accept()
        far.settimeout(10)
        with near, far:
            yield near, relay, far


def test_delay_relay_keeps_order_in_both_directions(relayed_sockets):
    near, relay, far = relayed_sockets
    sent = bytes(range(256)) * 40
    for begin in range(0, len(sent), 256):
        near.sendall(sent[begin : begin + 256])
    relay.rtt = 0.002  # with data in flight
    near.sendall(b"end")
    got = b""
    while not got.endswith(b"end"):
        got += far.recv(1 << 16)
    assert got == sent + b"end"
    far.sendall(b"answer")
    assert near.recv(16) == b"answer"
    assert relay.count == len(sent) + 3 + 6
    far.shutdown(socket.SHUT_WR)
    assert near.recv(16) == b"", "EOF is relayed too"
