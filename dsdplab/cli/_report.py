"""Print a benchmark's result together with the load that it was measured under."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from typing import Any

from dsdplab.bench._machine_load import load_text


def print_report(args: argparse.Namespace, report: dict[str, Any], as_text: Callable[[dict[str, Any]], str]) -> None:
    load = report.get("machine_load") or args.load_meter.read()
    print(json.dumps(report | {"machine_load": load}) if args.json else f"{as_text(report)}\n{load_text(load)}")
