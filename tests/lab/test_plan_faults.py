"""The cost of faults and of insufficient memory in the planning simulator."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from dsdplab.simulator.plan import ScenarioError, parse, run
from dsdplab.simulator.plan.rows import COLUMNS, RowWriter
from tests.lab.scenarios import small_scenario

pytestmark = pytest.mark.slow


def quorum_scenario(**changes: Any) -> dict[str, Any]:
    """Three members that vote, one client that drafts."""
    table = small_scenario(commit="quorum", duration=30.0)
    table["group"][0] |= {"count": 3, "roles": ["leader", "verifier", "voter"], "sync": 0.002}
    table["link"].append({"between": ["target", "target"], "rtt": 0.002})
    table["workload"] = {"kind": "closed", "clients": 1, "prompt": 32, "output": 300}
    return table | changes


def test_killed_leader_costs_a_solo_stream_and_not_one_of_a_quorum() -> None:
    fault = [{"kind": "kill", "who": "target-0", "at": 2.0, "length": 3.0}]
    in_turn = [fault[0] | {"who": f"target-{index}", "at": 2.0 + 5.0 * index} for index in range(3)]
    replicated = run(parse(quorum_scenario(fault=in_turn)), paired=False)
    assert replicated["requests.failed"] == 0 and replicated["requests.resumed"] >= 1
    assert replicated["requests.done"] > 5
    solo = run(parse(small_scenario(fault=fault, workload={"kind": "closed", "clients": 1, "output": 300})))
    assert solo["requests.failed"] >= 1
    assert solo["faults.cost.failed"] == solo["requests.failed"]
    assert solo["faults.strikes"] == {"kill": 1}  # injected faults by kind


@pytest.mark.parametrize(
    "kind", ["kill", "power", "pause", "cut", "one-way", "pair", "isolate", "split", "clog", "slow"]
)
def test_every_fault_kind_lowers_throughput_and_recovers(kind: str) -> None:
    fault: dict[str, Any] = {"kind": kind, "who": "target-0", "at": 3.0, "length": 3.0, "factor": 5.0}
    workload = {"kind": "closed", "clients": 1, "prompt": 32, "output": 60}
    report = run(parse(small_scenario(fault=[fault], duration=16.0, workload=workload, patience={"retries": 3})))
    assert report["faults.strikes"][kind] >= 1
    assert report["faults.cost"]["throughput.tokens_per_second"] < 0.0
    counts = report["requests"]
    assert counts["arrived"] == counts["done"] + counts["refused"] + counts["failed"] + counts["unfinished"]
    # The fault ends early enough for service to return to normal.
    late = report["faults.without"]["requests"]["done"] * 0.5
    assert counts["done"] > late


def test_recurring_faults_follow_their_rate_and_are_reproducible() -> None:
    fault = [{"kind": "slow", "who": "edge", "every": 1.0, "length": 0.1}]
    one, two = (
        run(parse(small_scenario(fault=fault, duration=30.0, window=window)), paired=False) for window in WINDOWS
    )
    assert one["faults.strikes"] == two["faults.strikes"]
    assert 18 < one["faults.strikes"]["slow"] < 42
    assert "cost" not in one["faults"]


WINDOWS = ({"kind": "adaptive"}, {"kind": "static", "size": 2})


def test_client_that_dies_loses_its_requests_and_asks_again() -> None:
    fault = [{"kind": "kill", "who": "edge-0", "at": 5.0, "length": 2.0}]
    rows: list[Any] = []
    report = run(parse(small_scenario(fault=fault)), on_row=rows.append, paired=False)
    assert report["requests.reasons"]["CLIENT_DIED"] == 1
    assert max(row.arrived for row in rows if row.status == "done") > 8.0


def test_sessions_wait_for_memory_without_recomputation() -> None:
    workload = {"kind": "closed", "clients": 4, "prompt": 200, "output": 100}
    device = {"gpu": {"kind": "affine", "base": 0.03, "per_row": 1e-4}, "cpu": {"kind": "affine", "base": 0.005}}
    ample, tight = (
        run(parse(small_scenario(workload=workload, device=device, verifying={"kv_tokens": tokens})))
        for tokens in (0, 600)
    )
    assert ample["verifiers.evictions"] == tight["verifiers.evictions"] == 0
    assert tight["verifiers.prefix_positions_in_scores"] <= ample["verifiers.prefix_positions_in_scores"]
    assert tight["requests.failed"] == tight["requests.refused"] == 0 < tight["requests.done"]
    assert tight["latency.ttft.mean"] > 2 * ample["latency.ttft.mean"]
    assert tight["latency.tpot.mean"] < 1.1 * ample["latency.tpot.mean"], "admitted sessions keep their speed"


def test_lossy_and_narrow_links_are_slower_and_lose_nothing() -> None:
    window = {"kind": "static", "size": 4}
    good = run(parse(small_scenario(window=window)))
    lossy = run(parse(small_scenario(window=window), ["link.loss=0.05"]))
    narrow = run(parse(small_scenario(window=window), ["link.bandwidth=50e3"]))
    # 5% of the three messages per round are delayed by a 30 ms retransmission.
    assert lossy["latency.itl.mean"] - good["latency.itl.mean"] == pytest.approx(2 * 0.05 * 0.03, rel=0.5)
    # About 110 bytes each way, 16 ms each at 50 kbit/s.
    assert 0.02 < narrow["latency.itl.mean"] - good["latency.itl.mean"] < 0.06
    for report in (lossy, narrow):
        assert report["requests.failed"] == 0 < report["requests.done"]


def test_series_adds_up_to_the_whole() -> None:
    report = run(parse(small_scenario(series=2.0)))
    body = report["series"]
    assert len({len(values) for name, values in body.items() if name != "width"}) == 1
    assert sum(body["done"]) == report["requests.done"]
    tokens = sum(body["tokens_per_second"]) * body["width"]
    assert tokens == pytest.approx(report["throughput.tokens_per_second"] * report["counted.seconds"])


def test_profile_and_record_make_a_scenario(tmp_path: Path) -> None:
    profile = {
        "v": 1,
        "role": "verifier",
        "model": "m",
        "machine": {},
        "steps": [
            {"rows": rows, "sessions": 1, "context": 64, "seconds": [took, took, took], "n": 9}
            for rows, took in ((1, 0.03), (9, 0.038))
        ],
        "prefill": [{"positions": 64, "context": 0, "seconds": [0.05, 0.05, 0.05], "n": 5}],
        "node": {"verify_overhead_s": 0.0015, "verify_session_s": 0.0005},
    }
    (tmp_path / "v.json").write_text(json.dumps(profile))
    stream = {"v": 1, "target": "t", "drafter": "d", "temperature": 0.0, "prompt_tokens": 40, "tokens": 64, "width": 1}
    (tmp_path / "pair.jsonl").write_text(json.dumps(stream | {"ranks": [0, 0, 0, 255] * 16, "scores": [[5]] * 64}))
    table = small_scenario(
        acceptance={"default": {"kind": "recorded", "file": "pair.jsonl"}},
        workload={
            "kind": "closed",
            "clients": 1,
            "prompt": {"kind": "recorded"},
            "output": {"kind": "recorded"},
        },
        window={"kind": "static", "size": 3},
    )
    table["device"]["gpu"] = {"kind": "table", "profile": "v.json"}
    rows: list[Any] = []
    report = run(parse(table, folder=str(tmp_path)), on_row=rows.append)
    assert {(row.prompt, row.output, row.tokens) for row in rows if row.status == "done"} == {(40, 64, 64)}
    # A round has three accepted drafts and the target's token. 4 rows take 33 ms, plus 2 ms of node overhead.
    assert report["speculation.tokens_per_round"] == pytest.approx(4.0, rel=0.07)
    assert report["latency.itl.p50"] == pytest.approx(0.01 + 3 * 0.005 + 0.033 + 0.002, rel=0.02)
    table["device"]["cpu"] = {"kind": "table", "profile": "v.json"}
    with pytest.raises(ScenarioError, match=r"device\.cpu\.profile: v\.json was measured on a verifier"):
        run(parse(table, folder=str(tmp_path)))


def test_rows_export_to_csv_and_parquet_names_its_dependency(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    with RowWriter(path) as writer:
        run(parse(small_scenario()), on_row=writer.write)
    lines = path.read_text().splitlines()
    assert lines[0].split(",") == list(COLUMNS) and len(lines) > 3
    try:
        import pyarrow.parquet
    except ImportError:
        with pytest.raises(ScenarioError, match="install pyarrow"), RowWriter(tmp_path / "rows.parquet"):
            pass
        return
    with RowWriter(tmp_path / "rows.parquet") as writer:
        run(parse(small_scenario()), on_row=writer.write)
    table = pyarrow.parquet.read_table(tmp_path / "rows.parquet")
    assert table.num_rows == len(lines) - 1 and table.column_names == list(COLUMNS)


def drain_scenario(**state: Any) -> dict[str, Any]:
    """Return a scenario with long sequences, a leader, and two verifiers that each leave once."""
    table = small_scenario(duration=20.0, drafting={"drafters": 0}, state=state)
    table["device"]["gpu"] = {"kind": "affine", "base": 0.02, "per_prefill": 0.0005}
    table["group"] = [
        {"name": "gate", "count": 1, "roles": ["client", "leader"]},
        {"name": "card", "count": 2, "roles": ["verifier"], "device": "gpu"},
    ]
    table["link"] = [
        {"between": ["gate", "card"], "rtt": 0.001},
        {"between": ["card", "card"], "rtt": 0.001, "bandwidth": 1e10},
    ]
    table["workload"] = {"kind": "closed", "clients": 2, "prompt": 4000, "output": 400}
    table["fault"] = [{"kind": "leave", "who": f"card-{n}", "at": 5.0 + 7 * n, "length": 4.0} for n in (0, 1)]
    return table


def test_draining_verifiers_transfer_sessions_and_state() -> None:
    fetched, computed = (run(parse(drain_scenario(move=move)), paired=False) for move in ("both", "compute"))
    for report in (fetched, computed):
        assert report["faults.strikes"] == {"leave": 2} and report["requests.failed"] == 0
    assert computed["verifiers.fetched_positions"] == 0 < 3000 < fetched["verifiers.fetched_positions"]
    assert fetched["verifiers.prefilled_positions"] < computed["verifiers.prefilled_positions"]
    token = fetched["network.bytes"] / fetched["verifiers.fetched_positions"]
    assert token > 1 << 17, "transfers have the size of the model's KV state"


def test_live_verifiers_have_no_state_to_move() -> None:
    table = drain_scenario(move="both")
    table["device"]["gpu"] = {"kind": "live", "model": "tm-1:v=512,s=7"}
    with pytest.raises(ScenarioError, match=r"state\.move"):
        parse(table)
