"""Run the conformance CLI against implementations in other languages."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

from conformance.static import vectors

ROOT = Path(__file__).parents[2]


def passed_except(verdicts: dict[str, Counter[str]], *files: str) -> bool:
    """Return whether levels 1 and 2 passed, except for the unsupported vectors in these files."""
    missing = Counter({"UNSUPPORTED": sum(len(vectors.load(name)) for name in files)})
    return set(verdicts) == {"1", "2"} and set(verdicts["1"] - missing) == set(verdicts["2"]) == {"PASS"}


def run_suite(commands: list[str], report: Path, *args: str) -> dict[str, Counter[str]]:
    """Run the suite against these commands, and return the verdict counts per level."""
    command = [sys.executable, "-m", "conformance", "run", "--json", str(report), "--quiet", "--seed", "1"]
    command += ["--patience", "3", *(word for each in commands for word in ("--exec", each)), *args]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    verdicts: dict[str, Counter[str]] = {}
    for case in json.loads(report.read_text())["cases"]:
        verdicts.setdefault(str(case["rung"]), Counter())[case["verdict"]] += 1
    return verdicts
