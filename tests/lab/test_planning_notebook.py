"""The planning notebook's cells run in order without Jupyter, and their results match its text."""

from __future__ import annotations

import ast
import json
import re
from pathlib import Path
from typing import Any

import pytest

PATH = Path(__file__).parents[2] / "dsdplab" / "simulator" / "planning.ipynb"
CELLS = json.loads(PATH.read_text(encoding="utf-8"))["cells"]


def run_cell(source: str, names: dict[str, Any]) -> Any:
    """Run a cell, and return the value of its last line if that is an expression."""
    body = ast.parse(source).body
    last = body.pop() if isinstance(body[-1], ast.Expr) else None
    exec(compile(ast.Module(body, []), str(PATH), "exec"), names)
    return None if last is None else eval(compile(ast.Expression(last.value), str(PATH), "eval"), names)


@pytest.mark.slow
def test_notebook_runs_and_drafts_help_at_half_load(capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("matplotlib")
    names: dict[str, Any] = {}
    values = [run_cell("".join(cell["source"]), names) for cell in CELLS if cell["cell_type"] == "code"]
    assert values[-1]._repr_png_().startswith(b"\x89PNG")
    rows = [re.findall(r"[\d.]+", line) for line in capsys.readouterr().out.splitlines()[1:]]
    loads, gains = [float(row[1]) for row in rows], [float(row[-2]) for row in rows]
    assert len(rows) == 3 and loads == sorted(loads) and 0.2 < loads[1] < 0.8
    assert gains[1] > 1.2, rows


def test_no_output_is_kept() -> None:
    code = [cell for cell in CELLS if cell["cell_type"] == "code"]
    assert code and all(cell["outputs"] == [] and cell["execution_count"] is None for cell in code)
