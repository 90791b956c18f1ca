"""What is known of a machine, and whether some machines have a model between them."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from dsdproto.policy.splitting import gaps

Span = tuple[int, int]
"""The first layer and the one behind the last. A model that cannot be split counts as one layer."""


@dataclass(frozen=True, slots=True)
class Room:
    """What a machine could hold of the model if it held nothing else."""

    whole: bool = False
    head: int = 0
    """first layers, beside the embeddings and the output head"""
    stage: int = 0
    """later layers"""

    def takes(self, span: Span, layers: int) -> bool:
        """Whether these layers of a model of so many fit."""
        first, last = span
        return self.whole if span == (0, layers) else last - first <= (self.stage if first else self.head)


@dataclass(frozen=True, slots=True)
class Machine:
    """One living machine, with regard to one model."""

    id: str
    holds: Span | None = None
    """the layers that it has, or is fetching or loading"""
    ready: bool = True
    """it has loaded them"""
    room: Room | None = None
    """None: it is still finding out"""
    keeps: bool = False
    """it is there for the model, as the first machine is, and so gives nothing back"""
    fixed: bool = False
    """its owner chose its roles, so it never stands in. If it ``keeps``, it takes a new model whole"""
    drafts: bool = False
    """it has a draft model that pays"""
    stored: bool = False
    """the whole model is on its disk"""
    seconds: float | None = None
    """of a forward of the whole model there; None: not known for sure yet"""


def copies(spans: Collection[Span], layers: int) -> int:
    """How many times these spans make a model of so many layers. All that is split counts once at most, since a
    pipeline stage computes for one head.
    """
    stages = [span for span in spans if span[0]]
    split = any(not first and last < layers and not gaps(last, layers, stages) for first, last in spans)
    return sum(span == (0, layers) for span in spans) + split


def answers(machines: Iterable[Machine], layers: int) -> bool:
    """Whether these machines have loaded a model of so many layers between them."""
    return copies([each.holds for each in machines if each.holds is not None and each.ready], layers) > 0
