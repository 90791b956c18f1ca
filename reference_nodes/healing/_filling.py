"""How machines that have no room for the whole model take the layers that it lacks."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import lru_cache

from dsdproto.policy.splitting import gaps
from reference_nodes.healing._machines import Room, Span

Gaps = tuple[Span, ...]


def fill(held: Collection[Span], rooms: Mapping[str, Room], layers: int) -> dict[str, Span] | None:
    """By id, what machines with these rooms take so that, with ``held``, there is a head and a stage for each later
    layer. None: there is no way.

    The head that there is stays the head if that can be. The largest machines go first, since each stage costs a round
    trip. Whoever takes its layers leaves the answer for the others as it was.
    """
    names = sorted(rooms, key=lambda name: (-rooms[name].stage, name))
    longest = max((last for first, last in held if not first), default=0)
    missing = tuple(gaps(0, layers, [span for span in held if span[0]]))
    heads: list[tuple[int, dict[str, Span]]] = [(longest, {})] if longest else []
    for name in names:
        if (most := min(rooms[name].head, layers - 1)) > longest:
            span = _reach(missing, most)
            heads.append((span[1], {name: span}))
    for behind, taken in heads:
        stages = [name for name in names if name not in taken and rooms[name].stage]
        found = _stages(_behind(missing, behind), tuple([rooms[name].stage for name in stages]))
        if found is not None:
            for size, span in found:
                taken[next(name for name in stages if rooms[name].stage == size and name not in taken)] = span
            return taken
    return None


@lru_cache(maxsize=1 << 14)
def _stages(missing: Gaps, sizes: tuple[int, ...]) -> tuple[tuple[int, Span], ...] | None:
    """Which of the rooms ``sizes`` takes which layers. With one gap the first try succeeds; with several, a large
    machine may have to be saved for a later one.
    """
    if not missing:
        return ()
    if sum(sizes) < sum(last - first for first, last in missing):
        return None
    for at, size in enumerate(sizes):
        span = _reach(missing, size)
        rest = _stages(_behind(missing, span[1]), sizes[:at] + sizes[at + 1 :])
        if rest is not None:
            return ((size, span), *rest)
    return None


def _reach(missing: Gaps, size: int) -> Span:
    """From the first missing layer to the last one that a machine with room for so many gets to."""
    begin = missing[0][0]
    return begin, max(min(last, begin + size) for first, last in missing if first < begin + size)


def _behind(missing: Gaps, layer: int) -> Gaps:
    return tuple([(max(first, layer), last) for first, last in missing if last > layer])
