"""Status text about a pool: which layers are where, and what pooling gains. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Any

from dsdproto.roles.stage import format_layers
from reference_nodes.control.placement import Machine, Span
from reference_nodes.control.placement._plan import pool_of
from reference_nodes.control.placement._pool import MIN_GAIN, PoolChoice, pool_fit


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
    """Return the status field ``pool``, or None if a pool is not in question.

    :param why_not: why the model cannot be cut, if this machine has found that.
    """
    pool = pool_of(machines, layers)
    if pool is None:
        fits = [fit for each in machines if (fit := pool_fit(each, layers))]
        if any(fit.gpu_last >= layers for fit in fits) and not any(fit.forced for fit in fits):
            return None
        if why_not:
            return _without_pool(f"This model cannot be pooled: {why_not.rstrip('.')}.")
        if not any(fit.cuts and fit.gpu_stage for fit in fits):
            return None
        advice = "A pool can form while another machine with a GPU is connected."
        return _without_pool(f"The model is too large for one machine's GPUs. {advice}")
    parts = sorted(pool.layout.items(), key=lambda each: each[1][0])
    is_ready = all(each.ready and each.holds == pool.layout[each.id] for each in machines if each.id in pool.layout)
    if pool.is_used:
        places = ", ".join(f"{format_layers(*span)} on {machine_name(node)}" for node, span in parts)
        text = f"The model {'is' if is_ready else 'will be'} pooled, with {places}: {gain_text(pool.gain)}."
    elif pool.gain < MIN_GAIN:
        text = f"A pool would have {gain_text(pool.gain)}, and is used from {MIN_GAIN}. `--pool always` forces it."
    else:
        return None  # CPUs split the model as a pipeline.
    return {
        "used": pool.is_used,
        "ready": pool.is_used and is_ready,
        "gain": None if pool.gain == inf else pool.gain,
        "machines": [{"node": node, "machine": machine_name(node), "layers": list(span)} for node, span in parts],
        "text": text,
    }


def _without_pool(text: str) -> dict[str, Any]:
    return {"used": False, "ready": False, "gain": None, "machines": [], "text": text}
