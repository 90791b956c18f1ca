"""Map each API's cache lifetime fields to a request's ``retention_s`` (spec/retention.md). No I/O."""

from __future__ import annotations

import re
from dataclasses import replace
from math import inf

from dsdproto.registry import MAX_RETENTION_S
from reference_nodes.text.request import Request

UNIT_SECONDS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
NUMBER = r"[0-9]+(?:\.[0-9]*)?|\.[0-9]+"
TERM = re.compile(f"({NUMBER})({'|'.join(UNIT_SECONDS)}|$)")
DURATION = re.compile(f"[+-]?(?:{TERM.pattern})+")
MAX_DURATION_CHARACTERS = 64
DEFAULT_POLICIES = ("in_memory", "in-memory")
"""OpenAI's names for the default retention. A client that spells it out does not consent to the disk."""


def parse_duration(value: object) -> float | None:
    """Return the seconds of a number or a Go duration such as ``1h30m``. Return None for anything else.

    A negative value means forever (infinity), as in Ollama.
    """
    if isinstance(value, str) and len(value) <= MAX_DURATION_CHARACTERS and DURATION.fullmatch(value):
        seconds = sum(float(number) * UNIT_SECONDS[unit or "s"] for number, unit in TERM.findall(value))
        value = -seconds if value.startswith("-") else seconds
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return value if 0 <= value < 1 << 31 else inf


def parse_retention(value: object) -> int | None:
    """Like :func:`parse_duration`, in whole seconds up to a day."""
    seconds = parse_duration(value)
    return None if seconds is None else int(min(seconds, MAX_RETENTION_S))


def with_retention(request: Request, field: str, value: object) -> Request:
    """Raise the request's retention to ``value``. An invalid one is reported as ignored: it cannot affect the text."""
    if value is None:
        return request
    if value in DEFAULT_POLICIES:
        return replace(request, retention_s=request.retention_s or 0, memory_only=True)
    seconds = parse_retention(value)
    if seconds is not None:
        return replace(request, retention_s=max(seconds, request.retention_s or 0))
    return request if field in request.ignored else replace(request, ignored=(*request.ignored, field))
