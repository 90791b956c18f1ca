"""Choose which of a chat's images to reduce or drop, so that the rest fit. No I/O.

Changing an image invalidates the prefix cache from there on. So the chat is replayed turn by turn, and each overflow
frees half of the budget. Every later request, on any node, repeats the same decisions without stored state.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby

from dsdproto.registry import MAX_IMAGE_BYTES, MAX_IMAGES
from reference_nodes.text.image_input import PromptImage

SHARE_AFTER_OVERFLOW = 0.5


@dataclass(slots=True)
class Candidate:
    """One image of a chat."""

    turn: int
    required: bool
    """Whether it belongs to the current question, and so is never dropped."""
    reduced: PromptImage
    chosen: PromptImage | None
    """None once it is dropped."""


def fit_images(candidates: Sequence[Candidate], reduce_above: float, drop_above: float) -> None:
    """Update each candidate's ``chosen``, oldest first. The limits are in tokens, besides those of clause IM-1."""
    earlier: list[Candidate] = []
    for _, group in groupby(candidates, lambda each: each.turn):
        turn = list(group)
        both = earlier + turn
        _reduce(turn, turn, reduce_above, 1)
        if _load(both, reduce_above) > 1:
            _reduce(earlier, both, reduce_above, SHARE_AFTER_OVERFLOW)
        if _load(both, drop_above) > 1:
            own = _load(turn, drop_above)
            _drop(earlier, both, drop_above, own + (1 - own) * SHARE_AFTER_OVERFLOW)
            _reduce(turn, both, drop_above, 1)
            _drop(turn, both, drop_above, 1)
        earlier = [each for each in both if each.chosen]


def _reduce(oldest: Sequence[Candidate], among: Sequence[Candidate], max_tokens: float, share: float) -> None:
    for candidate in oldest:
        if candidate.chosen is not candidate.reduced and _load(among, max_tokens) > share:
            candidate.chosen = candidate.reduced


def _drop(oldest: Sequence[Candidate], among: Sequence[Candidate], max_tokens: float, share: float) -> None:
    for candidate in oldest:
        if not candidate.required and _load(among, max_tokens) > share:
            candidate.chosen = None


def _load(candidates: Sequence[Candidate], max_tokens: float) -> float:
    """Return the used share of the tightest limit."""
    images = [each.chosen for each in candidates if each.chosen]
    sizes = [tile.size for image in images for tile in image.tiles]
    num_tokens = sum(len(image.tokens) for image in images)
    return max(num_tokens / max(max_tokens, 1), len(sizes) / MAX_IMAGES, sum(sizes) / MAX_IMAGE_BYTES)
