"""Some layers of a transformers model: as the head of a group, or as one of its stages.

A family's own decoder runs on every machine. In the place of layers that lie elsewhere it has modules that hand on what
they get, so a part can be tried like any model: it is a shallower one. Rows enter and leave between two layers.

The row of a model with recurrent layers ends in two more numbers: the head's `Advice`. So each stage has its marks
where the head has them, also one that is told again what a lost one knew.
"""

from __future__ import annotations

import copy
import hashlib
import re
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from dsdpmodels.base import BadRequest, NumericProfile, UnsupportedModel
from dsdpmodels.memory import MOST_CONTEXTS
from dsdpmodels.own._trail import Advice, Route
from dsdpmodels.own.scoring import TreeTarget
from dsdpmodels.own.stage import paths_of
from dsdpmodels.parts import Held
from dsdpmodels.parts.places import Places
from dsdpmodels.parts.split import Ask, SplitModel

from .identity import tensors_digest, tensors_of
from .model import PathModel

MANY = 64
"""Made-up embeddings."""
POSITIONS = 4096
"""Of the cache, for each session whose recurrent states a part holds. The slots are all that a group agrees on."""


class Elsewhere(torch.nn.Module):  # type: ignore[misc]  # torch's types are not read
    """In the place of a layer that another machine has."""

    given: torch.Tensor | None = None
    """what goes on from here, whatever comes: rows of another machine"""
    block_type = None
    """which Nemotron-H asks of each layer"""
    in_tuple = False
    """whether the family's layers return their rows as the first of a tuple"""

    def forward(self, hidden_states: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor | tuple[torch.Tensor]:
        rows = hidden_states if self.given is None else self.given
        return (rows,) if self.in_tuple else rows


def _elsewhere(decoder: Any) -> Elsewhere:
    layer = Elsewhere()
    layer.in_tuple = decoder.config.model_type == "falcon_h1"
    return layer


def try_out(whole: Any) -> int:
    """Make a part that can be tried like any model, though its files may lack all but its layers: with a made-up
    embedding, and norms that only scale. Returns the length of its output, which has no head: there are as many ids.
    """
    width: int = whole.config.get_text_config().hidden_size
    table = torch.sin(torch.arange(MANY * width) * 0.7).view(MANY, width).repeat(-(-width // MANY), 1)[:width]
    whole.set_input_embeddings(torch.nn.Embedding.from_pretrained(table.to(whole.dtype)))
    _, layers = layers_in(whole.get_decoder())
    own = {id(weight) for weight in layers.parameters()}
    for weight in whole.parameters():
        if weight.ndim == 1 and id(weight) not in own:
            weight.data.fill_(1.0)
    return width


def layers_in(decoder: Any) -> tuple[str, Any]:
    """The name and the list of a decoder's layers. Raises UnsupportedModel."""
    count = decoder.config.get_text_config().num_hidden_layers
    for name, module in decoder.named_children():
        if isinstance(module, torch.nn.ModuleList) and len(module) == count:
            return name, module
    raise UnsupportedModel(f"{type(decoder).__name__} has no list of {count} layers, so it cannot be cut")


def partly(kind: type, part: range) -> type:
    """A family's class without the layers beyond `part`: what a model does not have is not read. The embedding and the
    output head go with the first layer.
    """

    def begin(self: Any, config: Any, *more: Any, **named: Any) -> None:
        kind.__init__(self, config, *more, **named)  # type: ignore[misc]
        _, layers = layers_in(self.get_decoder())
        for number in range(len(layers)):
            if number not in part:
                layers[number] = _elsewhere(self.get_decoder())
        if part.start:
            self.set_input_embeddings(torch.nn.Identity())
            self.set_output_embeddings(torch.nn.Identity())

    def initialize_weights(self: Any) -> None:
        """Falcon-H1 fills a buffer in each of its layers here, so it is shown only those that it has."""
        decoder = self.get_decoder()
        name, layers = layers_in(decoder)
        setattr(decoder, name, layers[part.start : part.stop])
        try:
            kind.initialize_weights(self)  # type: ignore[attr-defined]
        finally:
            setattr(decoder, name, layers)

    own = {"__init__": begin, "initialize_weights": initialize_weights, "__module__": kind.__module__}
    return type(kind.__name__, (kind,), own)


def apart(config: Any, part: range) -> Any:
    """The configuration for such a class: where the embedding lies elsewhere, nothing is tied to it."""
    config = copy.deepcopy(config)
    if part.start:
        config.tie_word_embeddings = config.get_text_config().tie_word_embeddings = False
    return config


def belongs(name: str, whole: Any, part: range) -> bool:
    """Whether a tensor of the files is of a machine's part."""
    place, _ = layers_in(whole.get_decoder())
    found = re.search(rf"(?:^|\.){place}\.(\d+)\.", name)
    return (0 if found is None else int(found[1])) in part


class PartModel(PathModel):
    """Neighbouring layers along the paths of draft trees. See `ComputesEnds` for a head; `through` is a stage's."""

    def __init__(self, whole: Any, max_context: int, vocab_size: int, part: range) -> None:
        super().__init__(whole, max_context, vocab_size)
        self._name, self._layers = layers_in(self._decoder)
        self._own = {number: self._layers[number] for number in part}
        self._after = torch.nn.ModuleList([_elsewhere(self._decoder)])
        self._plain: int = self._decoder.config.get_text_config().hidden_size
        self.width = self._plain + (0 if self.trail is None else len(Advice._fields))
        """numbers of a row between machines"""
        self._left = torch.empty(0)
        self._hook: Any = None
        self.take(part)

    def reserve(self, slots: int, sessions: int | None = None) -> None:
        """See `PathModel`; without `sessions`, as many as go with these slots on every machine."""
        super().reserve(slots, sessions or min(-(-slots // POSITIONS), MOST_CONTEXTS))

    def take(self, part: range) -> None:
        """Compute these of its layers from now on."""
        self.part = part
        for number in range(len(self._layers)):
            self._layers[number] = self._own[number] if number in part else _elsewhere(self._decoder)
        if self._hook is not None:
            self._hook.remove()
        self._hook = self._own[part.stop - 1].register_forward_hook(self._leaves)

    def _leaves(self, _: Any, __: Any, left: Any) -> None:
        self._left = left[0] if isinstance(left, tuple) else left

    def begin(self, tokens: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray) -> np.ndarray:
        """See `ComputesEnds`."""
        advice = None if self.trail is None else self.trail.advice
        self.forward(tokens, positions, slots, paths)
        left = self._numpy(self._left[0, : len(tokens)])
        return left if self.trail is None else Advice.behind(left, advice)

    def through(self, given: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray) -> np.ndarray:
        """Rows behind these layers from those before them, float32 [rows, width] both."""
        rows, told = np.split(given, [self._plain], axis=1)
        if self.trail is not None:
            self.trail.advice = Advice.told(told, self.slots)
        return np.column_stack([self._along(self._through, rows, positions, slots, paths), told])

    def _through(self, route: Route, given: np.ndarray, *places: np.ndarray) -> np.ndarray:
        before = self._layers[self.part.start - 1]
        before.given = self._rows(given)
        try:
            self._forward(route, np.zeros(len(given), np.int64), *places)
        finally:
            before.given = None
        return self._numpy(self._left[0, : len(given)])

    @torch.inference_mode()
    def end(self, given: np.ndarray) -> np.ndarray:
        """See `ComputesEnds`."""
        rows = self._rows(given[:, : self._plain])
        self._after[0].given = rows
        setattr(self._decoder, self._name, self._after)
        try:
            with self._evenly():
                hidden = self._decoder(inputs_embeds=rows, use_cache=False).last_hidden_state
        finally:
            setattr(self._decoder, self._name, self._layers)
        return self._numpy(hidden[0, : len(given)])

    def _rows(self, given: np.ndarray) -> torch.Tensor:
        """[1, rows, width], as many as a forward has at least."""
        missing = max(0, self.floor - len(given))
        rows = np.pad(np.asarray(given, np.float32), ((0, missing), (0, 0)))
        return torch.from_numpy(rows).to(self.device, self.dtype)[None]

    def check(self) -> None:
        """Whatever else a layer is told has to follow from positions alone: a stage knows nothing more of a row. Raises
        UnsupportedModel.
        """
        told = []
        place = np.zeros(1, np.int32)
        with self._overheard() as heard:
            for token in (0, 1):
                self.forward(np.array([token]), place, place, place[None])
                told.append(heard.pop())
        same = len(told[0]) == len(told[1]) and all(one.equal(other) for one, other in zip(*told))
        if not same or self._left.shape[2:] != (self._plain,):
            raise UnsupportedModel(
                f"{type(self._decoder).__name__} cannot be cut: its layers need more than what the one before hands on"
            )

    @contextmanager
    def _overheard(self) -> Iterator[list[list[torch.Tensor]]]:
        """What the first of these layers is told beside its rows, by call."""
        heard: list[list[torch.Tensor]] = []

        def hear(_: Any, given: tuple[Any, ...], named: dict[str, Any]) -> None:
            named = {name: value for name, value in named.items() if name != "hidden_states"}
            heard.append(list(_tensors((given[1:] if given else (), named))))

        hook = self._layers[self.part.start].register_forward_pre_hook(hear, with_kwargs=True)
        try:
            yield heard
        finally:
            hook.remove()


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, dict | list | tuple):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _tensors(each)


def digests_of(whole: Any, part: range) -> tuple[tuple[bytes, ...], bytes]:
    """SHA-256 of the tensors of each layer, and of all that is no layer."""
    _, layers = layers_in(whole.get_decoder())
    place = next(path for path, module in whole.named_modules() if module is layers)
    others = [(path, tensor) for path, tensor in tensors_of(whole) if not path.startswith(f"{place}.")]
    return tuple([tensors_digest(tensors_of(layers[number])) for number in part]), tensors_digest(others)


class TorchHead:
    """See `ComputesHead`."""

    def __init__(self, model: PartModel, held: Held, profile: NumericProfile, rows: int) -> None:
        """`profile`: of this machine's part, with the digest of all that is no layer; `rows`: most of a forward."""
        self._model, self.held, self._profile, self._rows = model, held, profile, rows

    def target(self, digests: Sequence[bytes], parts: int, slots: int, max_context: int, ask: Ask) -> TreeTarget:
        """See `ComputesHead`.

        Rows of other machines may come from other kernels, and from others again when a stage is replaced. So bits are
        not promised, and the profile is this group's own: nobody else goes on with its texts.
        """
        model = self._model
        model.reserve(slots)
        model.max_context = max_context
        weights = hashlib.sha256(b"".join([bytes.fromhex(self._profile.weights), *self.held.digests, *digests]))
        kernels = f"{self._profile.kernels}, layers on {parts + 1} machines, group {secrets.token_hex(8)}"
        profile = replace(self._profile, weights=weights.hexdigest(), kernels=kernels, identical=False)
        split = SplitModel(model, parts, ask)
        return TreeTarget(self.held.name, split, model, model.vocab_size, profile, self._rows)


class TorchStage:
    """See `ComputesPart`."""

    def __init__(self, model: PartModel, held: Held, rows: int) -> None:
        """`rows`: most of a forward."""
        self._model, self.held, self._rows = model, held, rows
        self.make_room(held.slots, held.max_context)

    def make_room(self, slots: int, max_context: int, part: range | None = None) -> None:
        """See `ComputesPart`."""
        self._model.take(part or self.held.part)
        self._model.reserve(slots)
        self._places = Places(slots, max_context)

    def compute(self, slots: Sequence[int], parents: Sequence[int], rows: bytes) -> bytes:
        """See `ComputesPart`."""
        size = 4 * self._model.width * len(slots)
        if len(rows) != size:
            raise BadRequest(f"{len(rows)} bytes for {len(slots)} rows, which take {size}")
        positions, own = self._places.put(slots, parents), np.array(slots, np.int32)
        paths, given = paths_of(self._places, own, positions), np.frombuffer(rows, "<f4").reshape(len(slots), -1)
        found = []
        for at in range(0, len(slots), self._rows):
            some = slice(at, at + self._rows)
            found.append(self._model.through(given[some], positions[some], own[some], paths[some]))
        return np.concatenate(found).astype("<f4", copy=False).tobytes()
