"""Status text about a pool: which layers are where, and what pooling gains. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Any

from dsdproto.roles.stage import format_layers
from reference_nodes.cluster.placement import Machine, Span
from reference_nodes.cluster.placement.machines import PooledSpan, pool_chain
from reference_nodes.cluster.placement.planner import pool_of
from reference_nodes.cluster.placement.pool import MIN_GAIN, PoolChoice
from reference_nodes.cluster.placement.pool_costs import Hop, Layout, PoolCosts
from reference_nodes.local.terminal_output import plain


def gain_text(gain: float) -> str:
    if gain == inf:
        return "it fits on no machine alone"
    figure = f"an estimated {gain:.1f} times" if gain else "under a tenth of"
    return f"{figure} the speed of the best machine alone"


def pool_reason(model: str | None, span: Span, node: str, pool: PoolChoice | None) -> str:
    """Return why the machine ``node`` holds layers of a pool."""
    what = f"{format_layers(*span)} of {model}"
    if pool is None:
        return f"it can hold only {what}; the model is available once other machines load the rest"
    if node not in pool.layout:
        return f"it takes over {what} if their machine fails"
    return f"it holds {what} in a pool: {gain_text(pool.gain)}"


def describe_pool(
    machines: Sequence[Machine], layers: int, why_not: str, machine_name: Callable[[str], str]
) -> dict[str, Any] | None:
    """Return the status field ``pool`` (docs/reference/status.md), or None if a pool is not in question.

    :param why_not: why the model cannot be cut, if this machine has found that.
    """
    pool, costs = pool_of(machines, layers), PoolCosts(machines, layers)
    running = _running(machines, layers)
    failures = [x for each in sorted(machines, key=lambda each: each.id) for x in each.failures if not x.is_unsupported]
    layout = pool.layout if pool and (pool.is_used or not running) else running
    parts = sorted(layout.items(), key=lambda each: each[1][0])
    places = ", ".join(f"{format_layers(*span)} on {machine_name(node)}" for node, span in parts)
    # The verifier may use a spare in place of the planned stage.
    is_ready = bool(running) and set(running.values()) == set(layout.values())
    if pool and pool.is_used:
        text = f"The model {'is' if is_ready else 'will be'} pooled, with {places}: {gain_text(pool.gain)}."
    elif running:
        text = f"The model is pooled for now, with {places}."
    elif failures:
        text = "The model is not pooled for now."
    elif pool is None:
        text = _why_no_pool(costs, why_not)
    elif pool.gain < MIN_GAIN:
        text = f"A pool would have {gain_text(pool.gain)}, and is used from {MIN_GAIN}. `--pool always` forces it."
    else:
        return None  # CPUs split the model as a pipeline.
    if not text:
        return None
    for each in {each.node: each for each in failures}.values():
        reason = plain(each.reason).rstrip(".")
        text += f" {machine_name(each.node)} could not run {format_layers(*each.layers)}, and will try again: {reason}."
    hops = {node: costs.hop(parts[-1][0], node) for node, _ in parts[:-1]}
    return {
        "used": bool(running or (pool and pool.is_used)),
        "ready": is_ready,
        "gain": None if pool is None or pool.gain == inf else pool.gain,
        "machines": [
            {"node": node, "machine": machine_name(node), "layers": list(span), "link": _link(hops.get(node))}
            for node, span in parts
        ],
        "failures": [
            {"node": x.node, "machine": machine_name(x.node), "layers": list(x.layers), "reason": plain(x.reason)}
            for x in failures
        ],
        "text": text + ("" if running or (pool and pool.is_used) else _slow_link_text(costs, layout, machine_name)),
    }


def _running(machines: Sequence[Machine], layers: int) -> Layout:
    """Return the layers of the pool that answers now, if any."""
    held = {each.id: each.holds for each in machines if isinstance(each.holds, PooledSpan) and each.ready}
    verifiers = {each.id for each in machines if each.is_complete}
    held = {node: span for node, span in held.items() if span[1] < layers or node in verifiers}
    return {node: held[node] for node in pool_chain(held, layers)}


def _why_no_pool(costs: PoolCosts, why_not: str) -> str:
    """Return why no layout exists, or an empty string if nobody would expect one."""
    fits = costs.fits.values()
    fits_on_gpus = any(fit.gpu_last >= costs.layers for fit in fits)
    if fits_on_gpus and not any(fit.forced for fit in fits):
        return ""
    if why_not:
        return f"This model cannot be pooled: {why_not.rstrip('.')}."
    if not any(fit.cuts and fit.gpu_stage for fit in fits):
        return ""
    if fits_on_gpus:
        return "The model fits on one machine's GPUs. `--pool always` pools it once another machine can take layers."
    advice = "A pool can form while another machine with a GPU is connected."
    if len(fits) > 1:
        advice = "The connected machines cannot pool it either. Add one with more memory."
    return f"The model is too large for one machine's GPUs. {advice}"


def _link(hop: Hop | None) -> dict[str, float] | None:
    if hop is None:
        return None
    return {"rtt_ms": round(1e3 * hop.rtt_s, 1), "mbps": round(8e-6 * hop.from_stage_bytes_per_s, 1)}


def _slow_link_text(costs: PoolCosts, layout: Layout, machine_name: Callable[[str], str]) -> str:
    """Name the slowest link of a layout if links take a large part of its time."""
    if not layout or costs.seconds(layout) < MIN_GAIN * costs.compute_seconds(layout):
        return ""
    *stages, verifier = sorted(layout, key=lambda node: layout[node][0])
    stage = max(stages, key=lambda node: costs.hop_seconds(verifier, node))
    if (link := _link(costs.hop(verifier, stage))) is None:
        return ""
    figures = f"{link['mbps']:,g} Mbit/s, with a round trip of {link['rtt_ms']:g} ms"
    return f" The link from {machine_name(stage)} to {machine_name(verifier)} limits it: {figures}."
