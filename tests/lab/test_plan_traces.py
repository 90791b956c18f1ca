"""A request trace saved by a spreadsheet gives the same requests, or an error that names the cause."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdplab.simulator.plan import ScenarioError
from dsdplab.simulator.plan._columns import BadCell, counts, times
from dsdplab.simulator.plan.traces import read_trace

AZURE_HEADER, NATIVE_HEADER = "TIMESTAMP;ContextTokens;GeneratedTokens\n", "arrival_ms;prompt_tokens;target_tokens\n"


def azure(first: str, second: str) -> str:
    return f"{AZURE_HEADER}{first};700;50\n{second};1200;7\n"


@pytest.mark.parametrize(
    "text",
    [
        azure("2023-11-16 18:15:46.680", "2023-11-16 18:15:49.180"),
        azure("16.11.2023 18:15:46,680", "16.11.2023 18:15:49,180"),
        azure("11/16/23 12:59:58 PM", "11/16/23 1:00:00.5 PM"),
        azure("30/11/2023 23:59:58", "01/12/2023 00:00:00.5"),
        azure("05/10/2024 00:00:01", "05/10/2024 00:00:03.5"),
        azure("2023/11/16 8:15:46", "2023/11/16 8:15:48.5"),
        f"sep=;\nRequests of May;;\n\n{NATIVE_HEADER}0;700;50\n;;\n2500;1200;7\n",
        f"{NATIVE_HEADER}0,0;700,00;50\n2.500,0;1.200;7\n",
        f"{NATIVE_HEADER}0;700.000;50\n2 500;1200.000;7\n",
        '"","Target_Tokens","arrival_ms","prompt_tokens"\n1,50,0,700\n2,7,"2,500","1,200"\n',
        "Timestamp\tRequest tokens\tResponse tokens\n0.125\t700\t50\n2.625\t1200\t7\n",
        "Timestamp,Request tokens,Response tokens\n1.125,700,50\n3.625,1200,7\n",
        "Timestamp,Request tokens,Response tokens\n5e-1,700,50\n3,1.2E+03,7\n",
    ],
)
def test_resaved_trace_gives_the_same_requests(text: str, tmp_path: Path) -> None:
    (tmp_path / "trace.csv").write_text(text, "utf-16", newline="\r\n")
    found = read_trace(tmp_path / "trace.csv")
    assert [(line.prompt, line.output) for line in found] == [(700, 50), (1200, 7)]
    assert [line.at for line in found] == pytest.approx([0.0, 2.5], abs=1e-5)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (
            azure("15:46.7", "15:49.2"),
            "line 2: TIMESTAMP is '15:46.7', which is a time without a date; give the column",
        ),
        (azure("11/16/2023 18:15", "11/16/2023 18:15"), "line 2: .* which is a time without seconds"),
        (azure("45246,7609", "45246,7610"), "line 2: TIMESTAMP holds spreadsheet day numbers"),
        (azure("05/10/2024 10:00:00", "05/11/2024 10:00:00"), "line 3: .* day and month cannot be told apart"),
        (f"{NATIVE_HEADER}500;700;50\n2.500;1200;7\n", "line 3: arrival_ms is '2.500', which may have a decimal or"),
        (f"{NATIVE_HEADER}0,5;700;50\n1,5;700;50\nx;1200;7\n", "line 4: arrival_ms is 'x', which is not a number"),
        (NATIVE_HEADER.replace(";", ",") + "12,5,700,50\n", "line 2: 4 columns, but the header has 3"),
        ("TIMESTAMP;ContextTokens\n2023-11-16;700\n", "line 2: GeneratedTokens is missing"),
        ("when;in;out\n1;2;3\n", "line 1: it is neither a JSON object nor a header row"),
    ],
)
def test_lossy_or_ambiguous_values_are_rejected(text: str, error: str, tmp_path: Path) -> None:
    (tmp_path / "trace.csv").write_text(text, "utf-8")
    with pytest.raises(ScenarioError, match=error):
        read_trace(tmp_path / "trace.csv")


@settings(derandomize=True, deadline=None)
@given(st.lists(st.lists(st.sampled_from([*"019.,:/- e", "000", "12", "2024", " PM", "1/1/0001 "])).map("".join)))
def test_any_cells_are_read_or_refused(cells: list[str]) -> None:
    with suppress(BadCell):
        assert len(counts(cells)) == len(cells)
    with suppress(BadCell):
        assert len(times(cells, 1.0, point=False)) == len(cells)
