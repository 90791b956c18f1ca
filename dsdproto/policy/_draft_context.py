"""The sliding context window of a draft model that shares cores with a target.

Such a model's prefill and attention delay the response, and distant text adds little to its acceptance rate that n-gram
lookup cannot supply. So it skips the middle of a long sequence. Drafts are only hints, so the output does not change
(clause D-11). All lengths are in tokens.

Moving the window invalidates the KV cache, so that is left for when the node is idle.
"""

from __future__ import annotations

from collections.abc import Iterable

SINK_TOKENS = 32
"""Leading tokens that are never skipped, because models use them as attention sinks."""
NEW_CONTEXT = 256
"""Size of a new window, including the sinks."""
MAX_IDLE_CONTEXT = 768
"""Size above which an idle node replaces a window with a new one."""
MIN_CONTEXT, MAX_CONTEXT = 64, 2048
"""Sizes outside which a window moves even though a response is waiting. It then keeps little besides the new tokens."""
MAX_PREFILL = 512
"""A model that is further behind starts a new window instead of catching up."""


def positions_to_skip(length: int, cached: int, skipped: range) -> range:
    """Return the positions that the next draft step leaves out of a sequence of ``length`` tokens.

    :param cached: number of leading positions that the KV cache covers.
    :param skipped: positions that were left out of that cache.
    """
    if length <= MAX_PREFILL:
        return range(0)
    behind = length - cached
    if behind <= MAX_PREFILL and MIN_CONTEXT <= length - len(skipped) <= MAX_CONTEXT:
        return skipped
    return _outside_window(length, min(max(SINK_TOKENS + behind, MIN_CONTEXT), NEW_CONTEXT))


def positions_to_skip_when_idle(length: int, cached: int, skipped: range) -> range:
    """Like :func:`positions_to_skip`, for a cached prefix that no response is waiting for."""
    if length <= MAX_PREFILL:
        return range(0)
    if length - cached <= MAX_PREFILL and NEW_CONTEXT <= length - len(skipped) <= MAX_IDLE_CONTEXT:
        return skipped
    return _outside_window(length, NEW_CONTEXT)


def _outside_window(length: int, size: int) -> range:
    return range(SINK_TOKENS, SINK_TOKENS + length - size)


def tokens_to_prefill(behind: int) -> int:
    """Return how many tokens a model prefills if its KV cache lacks the last ``behind``."""
    return behind if behind <= MAX_PREFILL else NEW_CONTEXT


def without_spans(tokens: tuple[int, ...], spans: Iterable[range]) -> tuple[int, ...]:
    """Return ``tokens`` without the positions in ``spans``, which may overlap."""
    kept: tuple[int, ...] = ()
    start = 0
    for span in sorted(spans, key=lambda span: span.start):
        kept += tokens[start : span.start]
        start = max(start, span.stop)
    return kept + tokens[start:]
