"""Accounting for KV cache positions that several sequences hold in the same memory."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from dsdproto.effects import Key


class _Span(NamedTuple):
    """Positions ``start`` to ``end`` - 1. Spans with one ``number`` begin in the same memory."""

    number: int
    start: int
    end: int


@dataclass(slots=True)
class Overlap:
    """Tracks the forks that the model is told to make. Equal tokens prove no sharing: they may be computed twice."""

    _spans: dict[Key, list[_Span]] = field(default_factory=dict)
    _count: int = 0

    def share(self, source: Key, key: Key, length: int) -> None:
        """Record that ``key`` begins with the first ``length`` positions of ``source``."""
        spans = self._spans.setdefault(source, [])
        end = spans[-1].end if spans else 0
        if end < length:
            self._count += 1
            spans.append(_Span(self._count, end, length))
        self._spans[key] = spans
        self.truncate(key, length)

    def rename(self, key: Key, new: Key, length: int) -> None:
        """Record that ``new`` takes over the first ``length`` positions of ``key``."""
        self._spans[new] = self._spans.pop(key, [])
        self.truncate(new, length)

    def truncate(self, key: Key, length: int) -> None:
        """Record that ``key`` shares nothing from position ``length`` on."""
        spans = [span._replace(end=min(span.end, length)) for span in self._spans.pop(key, ()) if span.start < length]
        if spans:
            self._spans[key] = spans

    @property
    def saved(self) -> int:
        """Positions by which the sum of all sequence lengths exceeds the memory in use."""
        total, stored = 0, dict[int, int]()
        for spans in self._spans.values():
            for number, start, end in spans:
                total += end - start
                stored[number] = max(stored.get(number, 0), end - start)
        return total - sum(stored.values())
