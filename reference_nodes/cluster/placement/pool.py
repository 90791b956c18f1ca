"""Decide whether to pool machines for a model, and which layers each of them holds (spec/sequences.md)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from statistics import median

from dsdproto.policy._layer_split import gaps
from dsdproto.wire.messages import PoolFit
from reference_nodes.cluster.placement.machines import Machine, PooledSpan, Span, pool_chain
from reference_nodes.cluster.placement.pool_costs import Layout, PoolCosts, gpu_layers, has_memory, layer_seconds

MIN_GAIN = 1.5
"""How many times as fast a pool must be as the best machine alone. It stops if any of its machines does."""
TOLERANCE = 1.1
"""A layout within this factor of the fastest is preferred if it has fewer machines, or is loaded already."""
SLOW_LINK_FACTOR = 1.5
"""Layouts without a machine are considered too if its links take this many times as long as the best one's."""
MAX_MACHINES = 8


@dataclass(frozen=True, slots=True)
class PoolChoice:
    """The best pool, and whether to use it."""

    layout: Layout
    gain: float
    """its estimated speed over that of the best machine alone, to one decimal; infinite if the model fits on none"""
    is_used: bool


def choose_pool(machines: Sequence[Machine], layers: int, *, can_split: bool) -> PoolChoice | None:
    """Return the best pool of these machines, or None if they form none or one of them has the GPUs for the model.

    A machine that has failed keeps the layers that work, but gets no others.

    :param can_split: whether the model could run without a pool, whole or split among CPUs.
    """
    costs = PoolCosts(machines, layers)
    fits = costs.fits
    is_forced = any(fit.forced for fit in fits.values())
    if not is_forced and any(fit.gpu_last >= layers for fit in fits.values()):
        return None
    movable = [each for each in machines if each.id in fits and not each.fixed]
    unsupported = frozenset(x.layers for each in machines for x in each.failures if x.is_unsupported)
    layouts = list(_layouts([each for each in movable if not each.is_backing_off], costs, unsupported))
    layouts = [each for each in (_completed(movable, costs, unsupported), *layouts) if each]
    if not layouts:
        return None
    limit = TOLERANCE * min(map(costs.seconds, layouts))
    layout = next(each for each in layouts if costs.seconds(each) <= limit)
    gain = round(_gain(machines, layout, costs), 1)  # The decision must agree with the displayed figure.
    has_gpu = any(gpu_layers(fits[name], span, layers) for name, span in layout.items())
    # The lower threshold keeps new measurements from reversing the decision.
    # After a loss, the others also have most of a smaller pool's layers already.
    has_begun = any(isinstance(each.holds, PooledSpan) for each in movable)
    pays = gain >= MIN_GAIN or (has_begun and gain > 1)
    return PoolChoice(layout, gain, is_forced or not can_split or (has_gpu and pays))


def spares(machines: Sequence[Machine], layout: Layout, layers: int) -> Layout:
    """Give idle machines the layers of a stage that they could replace without slowing the pool down."""
    costs = PoolCosts(machines, layers)
    limit = TOLERANCE * costs.seconds(layout)
    stages = sorted((span for span in layout.values() if span[1] < layers), key=lambda span: span[0] - span[1])
    found: Layout = {}
    idle = [x for x in machines if x.id in costs.fits and not (x.fixed or x.is_backing_off or x.id in layout)]
    for each in sorted(idle, key=lambda each: each.holds not in stages):
        for span in sorted(stages, key=lambda span: span != each.holds):
            replaced = {name: other for name, other in layout.items() if other != span} | {each.id: span}
            fits_there = has_memory(costs.fits[each.id], span, layers)
            # A loaded spare stays, whatever its link measures later.
            if span not in found.values() and fits_there and (span == each.holds or costs.seconds(replaced) <= limit):
                found[each.id] = span
                break
    return found


def _gain(machines: Sequence[Machine], layout: Layout, costs: PoolCosts) -> float:
    fits, layers = costs.fits, costs.layers
    whole = (0, layers)
    on_cpu = layers * max(fit.cpu_us for fit in fits.values()) / 1e6
    alone = {
        each.id: layer_seconds(fits[each.id], whole, layers) if each.id in fits else on_cpu
        for each in machines
        if each.holds == whole or (each.room and each.room.whole and not each.fixed)
        if each.id not in fits or has_memory(fits[each.id], whole, layers)  # Otherwise it reads weights from disk.
    }
    ratios = {each.id: each.seconds / alone[each.id] for each in machines if each.seconds and alone.get(each.id)}
    measured = {x.id: ratios[x.id] for x in machines if x.id in ratios and x.holds == whole and x.ready}
    # A member's last measurement still counts after it has unloaded the whole model, or links would weigh more then.
    earlier = [ratios[each.id] for each in machines if each.id in ratios and isinstance(each.holds, PooledSpan)]
    usual = median(measured.values()) if measured else max(earlier, default=1.0)
    scales = {each.id: measured.get(each.id, usual) for each in machines}
    best = min((seconds * scales[name] for name, seconds in alone.items()), default=inf)
    return best / costs.seconds(layout, scales)


def _completed(movable: Sequence[Machine], costs: PoolCosts, unsupported: frozenset[Span]) -> Layout:
    """Return the pool that the machines hold, with idle ones in its gaps. It is empty if that is impossible."""
    fits, layers = costs.fits, costs.layers
    holders = sorted(movable, key=lambda each: not each.ready)
    held = {each.id: each.holds for each in holders if isinstance(each.holds, PooledSpan)}
    if chain := pool_chain(held, layers):
        return {name: held[name] for name in chain}
    layout = {name: span for name, span in held.items() if name == next(x for x in held if held[x] == span)}
    for gap in sorted(gaps(0, layers, layout.values()), key=lambda gap: gap[0] - gap[1]) if layout else ():
        span = PooledSpan(gap)
        idle = [each.id for each in movable if each.id not in layout and not each.is_backing_off]
        able = [name for name in idle if has_memory(fits[name], span, layers)]
        if not able or span in unsupported or gap[1] - gap[0] < max(fit.min_layers for fit in fits.values()):
            return {}
        layout[min(able, key=lambda name: costs.seconds(layout | {name: span}))] = span
    return layout if len(pool_chain(layout, layers)) == len(layout) else {}


def _layouts(movable: Sequence[Machine], costs: PoolCosts, unsupported: frozenset[Span]) -> Iterator[Layout]:
    """Yield the best layouts of the two, three, ... largest machines, first with the verifier where it is preferred."""
    fits, layers = costs.fits, costs.layers
    known = [set(fit.cuts) for fit in fits.values() if fit.cuts]
    if not known or len(movable) < 2:
        return
    cuts = tuple(sorted(cut for cut in set.intersection(*known) if 0 < cut < layers))
    min_layers = max(fit.min_layers for fit in fits.values())
    orders = []
    for group in _well_linked(movable, costs):
        by_gpu = sorted(group, key=lambda x: (-fits[x.id].gpu_stage, not x.keeps, -fits[x.id].stage, x.id))
        orders += [by_gpu, sorted(by_gpu, key=lambda each: -fits[each.id].stage)]
    for count in range(2, MAX_MACHINES + 1):
        for members in (each[:count] for each in orders if len(each) >= count):
            # A machine that always leads saves a hop for each round if it also verifies.
            for verifier in (next((each for each in members if each.keeps), members[0]), members[0]):
                order = [*(each.id for each in members if each is not verifier), verifier.id]
                if spans := _divide(tuple([fits[name] for name in order]), cuts, min_layers, layers, unsupported):
                    yield dict(zip(order, spans))


def _well_linked(machines: Sequence[Machine], costs: PoolCosts) -> Iterator[Sequence[Machine]]:
    """Yield the machines, and then those that remain without the worst linked one, two, ..."""
    yield machines
    for _ in range(min(len(machines) - 2, MAX_MACHINES)):
        hops = {one.id: [costs.hop_seconds(one.id, x.id) for x in machines if x is not one] for one in machines}
        worst = max(hops, key=lambda name: sum(hops[name]))
        if max(hops[worst]) < SLOW_LINK_FACTOR * min(map(min, hops.values())):
            return
        machines = [each for each in machines if each.id != worst]
        yield machines


@lru_cache(maxsize=256)
def _divide(
    order: tuple[PoolFit, ...], cuts: tuple[int, ...], min_layers: int, layers: int, unsupported: frozenset[Span]
) -> list[PooledSpan]:
    """Return the fastest ranges for machines in this order, or none. Of equally fast ones, return the most even."""
    best: dict[int, tuple[int, float, list[PooledSpan]]] = {0: (0, 0.0, [])}
    for number, fit in enumerate(order, 1):
        reached: dict[int, tuple[int, float, list[PooledSpan]]] = {}
        for end in (layers,) if number == len(order) else cuts:
            capacity = (fit.gpu_last if end == layers else fit.gpu_stage) or layers
            for start, (microseconds, crowding, spans) in best.items():
                span = PooledSpan((start, end))
                is_long_enough = end - start >= (min_layers if start and end < layers else 1)
                if is_long_enough and has_memory(fit, span, layers) and not (unsupported and span in unsupported):
                    # Even shares of the GPUs leave each the most for its KV cache, and overlap best in a prefill.
                    share = (end - start) ** 2 / capacity
                    cost = microseconds + round(1e6 * layer_seconds(fit, span, layers)), crowding + share
                    if end not in reached or cost < reached[end][:2]:
                        reached[end] = *cost, [*spans, span]
        best = reached
    return best[layers][2] if best else []
