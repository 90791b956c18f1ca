"""Comparison with published results, and import of published traces and acceptance lengths."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dsdplab.profile.record import RecordError, read_records
from dsdplab.simulator.plan import ScenarioError, parse, published, run
from dsdplab.simulator.plan.traces import TraceLine, read_trace
from tests.lab.scenarios import small_scenario

# The samples are synthetic. Only their columns match the published files.
TRACES = {
    "mooncake.jsonl": '{"timestamp": 500, "input_length": 700, "output_length": 50, "hash_ids": [0, 1]}\n'
    '{"timestamp": 2500, "input_length": 64, "output_length": 7, "hash_ids": [0]}\n',
    "azure.csv": "TIMESTAMP,ContextTokens,GeneratedTokens\n"
    "2023-11-16 18:17:03.9799600,700,50\n2023-11-16 18:17:05.9799600,64,7\n",
    "azure-2024.csv": "TIMESTAMP,ContextTokens,GeneratedTokens\n"
    "2024-05-10 00:00:00.009930+00:00,700,50\n2024-05-10 00:00:02.009930+00:00,64,7\n",
    "burstgpt.csv": "Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type\n"
    "5,ChatGPT,700,50,750,Conversation log\n6,GPT-4,30,0,30,API log\n7,ChatGPT,64,7,71,API log\n",
}


@pytest.mark.parametrize("name", TRACES)
def test_published_traces_are_read_as_they_come(name: str, tmp_path: Path) -> None:
    path = tmp_path / name
    path.write_text(TRACES[name], encoding="utf-8")
    found = read_trace(path)
    assert [(line.prompt, line.output) for line in found] == [(700, 50), (64, 7)]
    assert [line.at for line in found] == pytest.approx([0.0, 2.0], abs=1e-5)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("TIMESTAMP,ContextTokens,GeneratedTokens\nnever-ever,3,4\n", "line 2: TIMESTAMP is 'never-ever'.*not a date"),
        ("Timestamp,Request tokens,Response tokens\n1,3\n", "line 2: Response tokens is missing"),
        ('{"time": 3}\n', "line 1: arrival_ms is missing; .* Mooncake, Azure, BurstGPT"),
    ],
)
def test_trace_errors_give_line_and_column(text: str, error: str, tmp_path: Path) -> None:
    path = tmp_path / "trace"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(ScenarioError, match=error):
        read_trace(path)


def test_drafter_reproduces_accepted_lengths(tmp_path: Path) -> None:
    path = tmp_path / "bench.jsonl"
    line = {
        "id": "1",
        "prompt_token_ids": [1, 2, 3],
        "generated_token_ids": [4, 5, 6, 7, 8],
        "acc_eagle": {"acc_len": [3, 2, 1, 2, 2]},
        "acc_ngram": {"acc_len": [1] * 5},
    }
    path.write_text(json.dumps(line) + "\n", encoding="utf-8")
    eagle, ngram = read_records(path)
    assert (eagle.drafter, eagle.prompt_tokens, eagle.ranks) == ("eagle", 3, (0, 0, 255, 0, 0))
    assert ngram.ranks == (255,) * 5 and eagle.scores[0] < ngram.scores[0]
    given = {"kind": "recorded", "file": str(path)}
    with pytest.raises(ScenarioError, match="eagle and ngram: name one"):
        run(parse(small_scenario(duration=1.0, acceptance={"default": given})))
    window = {"kind": "static", "size": 1}
    table = small_scenario(duration=20.0, window=window, acceptance={"default": given | {"drafter": "eagle"}})
    # One round in three starts at the third position and yields one token. The others yield two.
    assert run(parse(table))["speculation.acceptance"] == pytest.approx(2 / 3, abs=0.05)
    line["acc_eagle"] = {"acc_len": [0]}
    path.write_text(json.dumps(line) + "\n", encoding="utf-8")
    with pytest.raises(RecordError, match=r"line 1: acc_eagle\.acc_len must be a list"):
        read_records(path)


@pytest.mark.slow
def test_our_closed_loop_and_break_even_are_the_published_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each simulated result is within tolerance of the published one, with no known deviation to explain."""
    monkeypatch.setattr(published, "ROUND_TRIPS", {10: 107.99, 50: 539.62})
    rows = [*published.closed_loop(), *published.remote_drafts()]
    assert len(rows) == 6 and all(row.within and not row.reason for row in rows)
    # A different server cost makes the results diverge, so the comparison can fail.
    monkeypatch.setattr(published, "JOB", 0.0115)
    assert not any(row.within for row in published.closed_loop())


def test_a_split_target_takes_a_round_trip_for_each_machine_but_the_first() -> None:
    rows = list(published.split_target())
    assert [row.ours for row in rows] == pytest.approx([12.9 + 20 + 2, 12.9 + 40 + 4, 12.9 + 60 + 6], rel=1e-3)
    assert all(row.reason for row in rows)


def test_our_own_traces_keep_their_times(tmp_path: Path) -> None:
    path = tmp_path / "own.jsonl"
    path.write_text('{"arrival_ms": 2000, "prompt_tokens": 5, "target_tokens": 6}\n', encoding="utf-8")
    assert read_trace(path) == (TraceLine(2.0, 5, 6),)
