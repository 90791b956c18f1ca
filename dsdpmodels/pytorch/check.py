"""What is found out about a model before it serves: whether its paths are computed right, and from how many rows on its
bits agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.own._trail import Advice
from dsdpmodels.probe import Compute, ComputesChains, Probed, answers, probe, probe_chains, sizes

from ._recurrent import without_kernels
from .model import PathModel

LENGTH = 32  # positions that are compared with the family's own attention
WINDOW = 8  # what layers with a window see meanwhile, so that the text is longer than that
CONTEXT = 300  # positions before the rows of a probe: more than a bucket of the attention
HELD = 16  # places that these positions share
DEAR = 16  # on a CPU, forwards that have to be filled up to more rows than this cost more than long ones save
PROBED = 1 / 4  # of the layers are computed in forwards of every size
TOLERANCE = {torch.float32: 1e-3}  # of the logits' norm; others have few bits, and round after each layer
ROUGH = 0.05


class Reference:
    """Logits of a random text by the family's own attention."""

    def __init__(self, whole: Any, vocab_size: int) -> None:
        """Raises what the model raises."""
        whole.set_attn_implementation("eager")
        without_kernels(whole)
        places = [whole.config, whole.config.get_text_config(), *whole.modules()]
        self._windows = {id(place): place for place in places if _has_window(place)}.values()
        self._name, self._tokens = type(whole).__name__, np.random.default_rng(1).integers(0, vocab_size, LENGTH)
        ids = torch.from_numpy(self._tokens[None]).to(whole.device)
        with torch.inference_mode(), self._narrow():
            self._logits = whole(input_ids=ids, use_cache=False).logits[0, :, :vocab_size].float().cpu().numpy()
        self._tolerance = TOLERANCE.get(whole.dtype, ROUGH)

    def compare(self, model: PathModel) -> None:
        """The same text along a path, in two forwards, the rows of each in disorder: whatever mixes neighbours instead
        of following paths gives something else, and so does what forgets earlier forwards. Raises UnsupportedModel.
        """
        rng, text = np.random.default_rng(2), np.arange(LENGTH, dtype=np.int32)
        orders = [rng.permutation(rows) for rows in np.split(text, [WINDOW])]
        with self._narrow():
            hidden = [model.forward(self._tokens[at], at, at, np.tile(text, (len(at), 1))) for at in orders]
        found, wanted = model.logits(np.concatenate(hidden)), self._logits[np.concatenate(orders)]
        # The median, since a single row may go to another expert where two are all but tied.
        off = float(np.median(np.linalg.norm(found - wanted, axis=1) / np.linalg.norm(wanted, axis=1)))
        if not off <= self._tolerance:
            raise UnsupportedModel(
                f"{self._name} does not compute the same along a path of the draft tree as in a row (off by "
                f"{100 * off:.2g} %): its layers see more than attention shows them"
            )

    @contextmanager
    def _narrow(self) -> Iterator[None]:
        """A window of thousands of positions would never show in a short text."""
        before = [place.sliding_window for place in self._windows]
        try:
            for place in self._windows:
                place.sliding_window = WINDOW
            yield
        finally:
            for place, window in zip(self._windows, before):
                place.sliding_window = window


@contextmanager
def followed(kind: type) -> Iterator[None]:
    """Around a family's own code, which may meet a call that it isn't made for. Raises UnsupportedModel for that."""
    try:
        yield
    except (UnsupportedModel, torch.OutOfMemoryError):
        raise
    except Exception as error:
        raise UnsupportedModel(f"{kind.__name__} can't follow a draft tree: {error}") from error


def _has_window(place: Any) -> bool:
    window = getattr(place, "sliding_window", None)
    return isinstance(window, int) and window > 0


def chains(model: PathModel, depth: int) -> ComputesChains:
    """For a probe: logits of chains of at most `depth` tokens that follow one context."""
    held = np.arange(HELD, dtype=np.int32)
    context = np.resize(held, max(1, min(CONTEXT, model.max_context - depth)))
    if model.trail is not None:
        model.trail.advice = Advice(np.full(HELD, context[-1] + 1), np.zeros(HELD, bool))
    model.forward(held, held, held, np.tile(held, (HELD, 1)))
    if model.trail is not None:
        model.trail.marks[context[-1]].length = len(context)  # the state of a few positions stands in for all
    rng = np.random.default_rng(3)

    def compute(asked: Sequence[Sequence[int]]) -> np.ndarray:
        tokens, depths = np.concatenate(asked), np.concatenate([np.arange(len(chain)) for chain in asked])
        slots = HELD + np.arange(len(tokens), dtype=np.int32)
        tails = (slots - depths)[:, None] + np.minimum(np.arange(depth), depths[:, None])
        rows = tokens, len(context) + depths, slots, np.column_stack([np.tile(context, (len(tokens), 1)), tails])
        order = rng.permutation(len(tokens))  # so that what happens to a forward's last rows shows in their children
        return model.logits(model.forward(*(each[order] for each in rows)))[np.argsort(order)]

    return compute


def continuations(model: PathModel) -> Compute:
    """For a probe: logits of tokens that follow one context."""
    compute = chains(model, 1)
    return lambda tokens: compute([[token] for token in tokens])


def settle(compute: Compute, vocab_size: int, most: int, cpu: bool) -> tuple[Probed, int]:
    """What is promised, and the most rows of a forward: `most`, or fewer where only that makes small forwards cheap."""
    floor, most = _cheap(lambda rows: probe(compute, vocab_size, rows).floor, most, cpu)
    return Probed(floor, answers(compute, vocab_size, most)), most


def settle_chains(model: PathModel, most: int, cpu: bool) -> tuple[Probed, int]:
    """The same by chains in forwards of every size. Only one of them goes through all layers of a deep model."""
    with model.shallow(PROBED):
        compute = chains(model, most)
        floor, most = _cheap(lambda rows: probe_chains(compute, model.vocab_size, rows), most, cpu)
    # The profile names the floor. Those of earlier versions, which tried fewer sizes, name the same function.
    floor = floor and min(size for size in sizes(most) if size >= floor)
    return Probed(floor, answers(continuations(model), model.vocab_size, most)), most


def _cheap(floor_of: Callable[[int], int | None], most: int, cpu: bool) -> tuple[int | None, int]:
    floor = floor_of(most)
    return (floor_of(DEAR), DEAR) if cpu and floor is not None and floor > DEAR else (floor, most)
