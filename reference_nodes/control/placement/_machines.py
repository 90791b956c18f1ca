"""Per-machine inputs for deciding where a model runs, and checks that a set of machines has all of its layers.

A model is either loaded whole on one machine, or split by layers into a pipeline across several.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from dsdproto.policy._layer_split import gaps

Span = tuple[int, int]
"""A half-open range of layers. A model that cannot be split counts as one layer."""


@dataclass(frozen=True, slots=True)
class ModelCapacity:
    """A machine's capacity for the model, assuming it holds nothing else."""

    whole: bool = False
    head: int = 0
    """number of layers that fit as the first pipeline stage, which also has the embeddings and the output head"""
    stage: int = 0
    """number of layers that fit as a later pipeline stage"""

    def takes(self, span: Span, layers: int) -> bool:
        """Return whether ``span`` fits, for a model with ``layers`` layers."""
        first, last = span
        return self.whole if span == (0, layers) else last - first <= (self.stage if first else self.head)


@dataclass(frozen=True, slots=True)
class Machine:
    """The state of one live machine with respect to one model."""

    id: str
    holds: Span | None = None
    """the layers that it has loaded, or is downloading or loading"""
    ready: bool = True
    """whether those layers are loaded"""
    room: ModelCapacity | None = None
    """its capacity; None while that is being determined"""
    keeps: bool = False
    """whether placement must never unload the model from it, as on the cluster's first machine"""
    fixed: bool = False
    """whether the user pinned its roles, so it never takes over layers. With ``keeps``, it loads a new model whole"""
    drafts: bool = False
    """whether it has a draft model that speeds up generation"""
    stored: bool = False
    """whether the whole model is on its disk"""
    seconds: float | None = None
    """seconds per forward pass of the whole model on this machine; None if unknown, and 0 if it does not measure"""
    context: int = 0
    """the context length in tokens that it offers, with the whole model or as the first stage; 0 if none"""


def copies(spans: Collection[Span], layers: int) -> int:
    """Return the number of complete copies of a model with ``layers`` layers that these spans form.

    All partial spans together count as at most one copy, since a stage belongs to only one pipeline.
    """
    stages = [span for span in spans if span[0]]
    has_pipeline = any(not first and last < layers and not gaps(last, layers, stages) for first, last in spans)
    return sum(span == (0, layers) for span in spans) + has_pipeline


def answers(machines: Iterable[Machine], layers: int) -> bool:
    """Return whether these machines together have all ``layers`` layers loaded, so that the model is available."""
    return copies([each.holds for each in machines if each.holds is not None and each.ready], layers) > 0
