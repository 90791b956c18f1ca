"""Call the Python example adapter."""

from __future__ import annotations

import json
from typing import Any

from conformance.examples.python.__main__ import answer
from conformance.reach.process import Answer, read_answer


def call_example(request: dict[str, Any]) -> Answer:
    return read_answer(json.dumps({"id": 1, **answer(request)}).encode() + b"\n", 1)
