"""The sentence of ``dsdp status`` about the requests in progress. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

from reference_nodes.cluster.status_view import StatusView


class Phase(StrEnum):
    """The ``phase`` of a session in a leader's status document."""

    QUEUED = "queued"
    """it waits for a verifier, or for capacity on one"""
    PREFILL = "prefill"
    DECODE = "decode"
    FINISHED = "finished"


def activity_text(sessions: Iterable[StatusView]) -> str:
    """Count the leaders' sessions by phase; empty if none is running."""
    by_phase: dict[str, list[StatusView]] = {Phase.PREFILL: [], Phase.DECODE: [], Phase.QUEUED: []}
    for session in sessions:
        by_phase.get(session["phase"].text, []).append(session)
    total = sum(each["position"].number for each in by_phase[Phase.PREFILL])
    done = sum(min(each["prefilled"].number, each["position"].number) for each in by_phase[Phase.PREFILL])
    # A verifier reports its progress only every few seconds.
    progress = f"{done:,.0f} of {total:,.0f}" if done else f"{total:,.0f}"
    words = {Phase.PREFILL: f"in prefill ({progress} tokens)", Phase.DECODE: "generating", Phase.QUEUED: "queued"}
    parts = [f"{len(by_phase[phase])} {text}" for phase, text in words.items() if by_phase[phase]]
    return f"Requests: {', '.join(parts)}." if parts else ""
