"""What this machine would be good for: the cluster says a few words, and this machine tries to keep up with them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.choice import Choice
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles, locate_text
from dsdpmodels.memory import free_bytes
from dsdproto.wire.messages import Contract
from reference_nodes.draft_models import (
    DraftCost,
    Forward,
    Said,
    Tried,
    forecast,
    size_of,
    size_of_files,
    speedup,
    together,
    try_all,
)
from reference_nodes.draft_models.forecast import choice_for
from reference_nodes.draft_models.sizes import Size
from reference_nodes.runtime.offers import Say
from reference_nodes.text.figures import Generation
from reference_nodes.up.cluster import Cluster
from reference_nodes.up.part import Costs

TOKENS = 32
"""Length of the text that is used."""
ROOM = 1.2
"""Memory that a target takes, in sizes of its weights."""
NO_ROWS = 0.05
"""What a further row of a forward adds where nothing is known of the target."""


def seconds_per_token(done: Generation) -> float:
    """Between tokens, without the prompt."""
    return (done.last - done.first) / max(len(done.tokens) - 1, 1)


def measure(
    model: str, draft_models: Sequence[str], contract: Contract, done: Generation, compute: Compute, say: Say
) -> Costs:
    """Blocks for some seconds. Of the target only the tokenizer and the configuration are needed.

    :param contract: what the cluster was asked, without drafters; ``done``: what it said.
    """
    tried = try_all(draft_models, model, Said(contract, tuple(done.tokens)), compute, say)
    return weigh(seconds_per_token(done), forward_here(model, compute, say), tried, Cluster())


def forward_here(model: str, compute: Compute, say: Say) -> Forward:
    """Of the cluster's target on the device that would compute it; infinite without an engine or room for it."""
    say(f"reckoning how {model} itself would run here")
    try:
        text = locate_text(model)
        size = _size(model, text)
        choice = choice_for(text, size, compute)
        card, needed = choice.card, _needed(size, choice)
        if needed and needed > free_bytes():
            beside = " beside the GPU's" if choice.on_gpu else ""
            say(f"  it needs {needed / 1e9:.1f} GB of memory{beside}, and {free_bytes() / 1e9:.1f} GB are free here")
            return Forward(inf, ())
        found = forecast(text, size, compute)
    except (ModelError, BackendError) as error:
        say(f"  it does not: {error}")
        return Forward(inf, ())
    where = "" if card is None else f", {choice.on_gpu:.0%} of it on {card.name}"
    say(f"  {1000 * found.seconds:.1f} ms a token{where}")
    return found


def memory_for(model: str, compute: Compute) -> float:
    """Bytes that a target would take here, before its weights are fetched. Raises ModelError and BackendError."""
    text = locate_text(model)
    size = _size(model, text)
    return _needed(size, choice_for(text, size, compute))


def seconds_here(model: str, compute: Compute) -> float:
    """Of a target's forward on this machine, whether it is loaded or not. Raises ModelError and BackendError."""
    text = locate_text(model)
    return forecast(text, _size(model, text), compute).seconds


def _needed(size: Size | None, choice: Choice) -> float:
    needed = 0.0 if size is None else ROOM * size.parameters * size.bits / 8
    if choice.on_gpu == 1 or not (choice.card and choice.card.shared):  # a part on an integrated GPU takes the same
        needed *= 1 - choice.on_gpu
    return needed


def _size(model: str, text: ModelFiles) -> Size | None:
    """Of a GGUF file on the hub, the name tells weights and bits, and the header the layers."""
    size = size_of(model)
    if size is None or size.layers or (shape := size_of_files(text)) is None:
        return size
    return replace(size, layers=shape.layers, hidden=shape.hidden, head=shape.head)


def weigh(there: float, here: Forward, tried: Sequence[Tried], cluster: Cluster) -> Costs:
    """From measurements to what :func:`~reference_nodes.up.part.decide` takes.

    :param there: seconds of a token of the cluster's target.
    """
    rows: float | Sequence[float] = cluster.rows or here.rows or NO_ROWS
    own = [each for each in tried if each.name not in cluster.drafting]
    others = [each for each in tried if each.name in cluster.drafting]
    added: Mapping[str, float] = {}
    if cluster.drafting:
        before = _gain(others or own[:1], there, rows)
        added = {each.name: _gain([*others, each], there, rows) / before for each in own}
        own = own or others
        added = added or {each.name: 1.0 for each in own}
    return Costs(there, here.seconds, rows, {each.name: each.cost for each in own}, added, cluster.crowd)


def _gain(tried: Sequence[Tried], there: float, rows: float | Sequence[float]) -> float:
    """Speed-up by several drafters: a token is right where one of them has it, and the slowest is waited for."""
    if not tried:
        return 1.0
    right = together(tried)
    seconds = max(each.seconds for each in tried)
    return speedup(DraftCost(Tried("", seconds, right).cost.acceptance, seconds), there, rows)
