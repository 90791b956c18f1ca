"""Read the output parser's spans."""

from __future__ import annotations

from collections.abc import Iterable

from reference_nodes.text.parsing import Kind, Span


def split_reasoning(spans: Iterable[Span]) -> tuple[str, str]:
    """Return (reasoning, text), each joined from the spans of that kind."""
    found = list(spans)
    reasoning, text = ("".join(span.text for span in found if span.kind is kind) for kind in (Kind.THOUGHT, Kind.TEXT))
    return reasoning, text
