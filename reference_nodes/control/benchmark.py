"""Benchmark this machine as a drafter and as a verifier, using a short sample response from the cluster.

Draft models are measured by their speed and acceptance rate on the sample. For the target, the time of a forward pass
is estimated, along with the cost of verifying more draft tokens in the same pass.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles, locate_text
from dsdpmodels.memory import free_bytes
from reference_nodes.control.assignment import Costs
from reference_nodes.control.cluster_load import ClusterLoad
from reference_nodes.draft_models import (
    Candidate,
    DraftCost,
    Forward,
    Tried,
    forecast,
    size_of,
    size_of_files,
    speedup,
    together,
)
from reference_nodes.draft_models.forecast import estimate_from_size
from reference_nodes.draft_models.gains import head_speedup
from reference_nodes.draft_models.local_files import canonical_name
from reference_nodes.draft_models.sizes import Size
from reference_nodes.runtime.offers import Say
from reference_nodes.text.response.session_stats import Generation

SAMPLE_TOKENS = 32
"""Length of the sample response, in tokens."""
DEFAULT_ROW_COST = 0.05
"""Default cost of one more draft token in a forward pass, as a fraction of a pass without drafts."""


def seconds_per_token(done: Generation) -> float:
    """Return the mean seconds between tokens, excluding prefill."""
    return (done.last - done.first) / max(len(done.tokens) - 1, 1)


def forward_here(model: str, compute: Compute, say: Say) -> Forward:
    """Estimate the target's forward pass time on this machine. It is infinite if no engine or memory is available."""
    say(f"estimating the speed of {model} on this machine")
    try:
        files = locate_text(model)
        size = _size(model, files)
        estimate = estimate_from_size(files, size, compute)
        choice = estimate.choice()
        gpu, needed = choice.card, estimate.need().system_bytes
        if needed and needed > free_bytes():
            beside = " in addition to the GPU's" if gpu and not gpu.shared else ""
            say(f"  the model needs {needed / 1e9:.1f} GB of memory{beside}; {free_bytes() / 1e9:.1f} GB are free here")
            return Forward(inf, ())
        found = forecast(files, size, compute)
    except (ModelError, BackendError) as error:
        say(f"  the model cannot run here: {error}")
        return Forward(inf, ())
    where = "" if gpu is None else f", with {choice.on_gpu:.0%} of the model on {gpu.name}"
    say(f"  {1000 * found.seconds:.1f} ms per token{where}")
    return found


def memory_for(model: str, compute: Compute) -> float:
    """Estimate the bytes that a target needs here, from its headers. Raises ModelError and BackendError."""
    files = locate_text(model)
    estimate = replace(estimate_from_size(files, _size(model, files), compute), unloaded=True)
    estimate.choice()  # It refuses a model that no engine runs, even if the size is unknown.
    return estimate.need().system_bytes


def cost_curve_here(model: str, compute: Compute) -> tuple[float, ...]:
    """Measure a target's `Forward.rows` here, which blocks for a few seconds. Empty if it cannot be measured."""
    try:
        files = locate_text(model)
        return forecast(files, _size(model, files), compute).rows
    except (ModelError, BackendError, OSError):
        return ()


def _size(model: str, files: ModelFiles) -> Size | None:
    """Return a model's size. For a remote GGUF file, the name gives parameters and bits, and the header the layers."""
    size = size_of(model)
    if size is None or size.layers or (shape := size_of_files(files)) is None:
        return size
    return replace(size, layers=shape.layers, hidden=shape.hidden, head=shape.head)


def combine_costs(
    there: float, here: Forward, tried: Sequence[Tried], cluster: ClusterLoad, known: Sequence[Candidate] = ()
) -> Costs:
    """Combine the measurements into the input for :func:`~reference_nodes.control.assignment.decide`.

    :param there: seconds per token of the cluster's target.
    :param here: the target's estimated forward pass time on this machine.
    :param tried: the benchmark result of each draft model.
    :param known: the target's candidates, with their estimates.
    """
    rows: float | Sequence[float] = cluster.rows or here.rows or DEFAULT_ROW_COST
    own = [each for each in tried if each.name not in cluster.drafting]
    others = [each for each in tried if each.name in cluster.drafting]
    baseline = _local_gain(cluster.local_drafter, tried, known, there, rows)
    if cluster.draft_head:
        baseline = max(baseline, head_speedup(rows))
    added: Mapping[str, float] = {}
    if cluster.drafting:
        before = max(_gain(others or own[:1], there, rows), baseline)
        added = {each.name: _gain([*others, each], there, rows) / before for each in own}
        own = own or others
        added = added or {each.name: 1.0 for each in own}
    return Costs(there, here.seconds, rows, {each.name: each.cost for each in own}, added, cluster.crowd, baseline)


def _local_gain(
    name: str, tried: Sequence[Tried], known: Sequence[Candidate], cluster_s: float, rows: float | Sequence[float]
) -> float:
    """Return the speedup from the draft model on the target's machine, or 1 unless it is a candidate with weights."""
    local = next((each for each in known if each.size and canonical_name(each.name) == canonical_name(name)), None)
    if local is None:
        return 1.0
    result = next((each for each in tried if each.name == local.name), None)
    # A benchmark here used the same text as the other models' did, so it is the fairer comparison.
    return local.shared if result is None else speedup(result.cost, cluster_s, rows, shared=True)


def _gain(results: Sequence[Tried], cluster_s: float, rows: float | Sequence[float]) -> float:
    """Return the joint speedup of several drafters: a hit by any of them counts, and the slowest sets the pace."""
    if not results:
        return 1.0
    hits = together(results)
    seconds = max(each.seconds for each in results)
    return speedup(DraftCost(Tried("", seconds, hits).cost.acceptance, seconds), cluster_s, rows)
