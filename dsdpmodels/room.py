"""Whether models have room in this machine's memory: from their headers or a hub's listing, before any is loaded."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from . import memory
from ._placing import llama_cpp_bytes
from .base import ModelError
from .choice import LLAMA_CPP, OWN, TORCH, Choice, choose
from .compute import Compute
from .engines import engine_for
from .files._stacks import STACK_ARCHITECTURES
from .files._weight_types import FLOATS, FOUR_BITS, held_bits
from .files.converted import mark_of
from .files.dense import ARCHITECTURES
from .files.hf_weights import contents
from .files.hub_cache import HubName
from .files.hub_listing import Listing
from .files.models_store import Q4, ModelFiles
from .files.safetensors_files import read_json
from .files.scratch import Say, silent, size_text

FLOAT, SIXTEEN, EIGHT, FOUR = 4, 2, 34 / 32, 20 / 32
"""Bytes of a weight as engines hold it."""
BESIDE, BESIDE_FOUR = 1.15, 1.3
"""What a model takes at most, over the bytes of its weights: four-bit forms are made of larger ones."""
KNOWN = {"smollm2-1.7b": 1_711_376_384, "smollm2-360m": 361_821_120, "smollm2": 134_515_008}
"""Weights of the models that have short names, the best first."""


DEFAULT = Compute()


class NoRoom(ModelError):
    """Models need more memory than there is; the text says what would fit."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """A model that is to be loaded."""

    files: ModelFiles
    weights: Mapping[str, int]
    """their number by type, as files call it: BF16, Q4_K; empty: nobody says"""
    typed: str
    """as the user named it"""
    option: str = "--model"
    compute: Compute = DEFAULT
    in_part: bool = False
    """only some of its layers, which were chosen by the room that they take"""

    def bytes(self) -> int:
        """Memory that it takes beside its KV cache, without what is on another device or `mapped`. The recurrent state
        of one session counts: without it nothing is served.

        Raises what :func:`~dsdpmodels.choice.choose` raises.
        """
        engine = self.engine()
        if engine == OWN:
            four_bits = self.files.options == "q4" or self.files.kind == "draft"
            if self.files.dense or self.files.kind != "llama":
                return own_bytes(self.weights, four_bits, beside=not self.in_part)
            whole = self.files.path is not None and not self.in_part
            state = engine_for(self.files, OWN).state_bytes(self.files)[1] if whole else 0
            if self.files.gguf is None or four_bits:
                return state + own_bytes(self.weights, four_bits, beside=not self.in_part)
            # The embedding stays in the file, and so leaves room for what else there is.
            return state + int(sum(count * held_bits(kind) for kind, count in self.weights.items())) // 8
        held = _torch_bytes(self) if engine == TORCH else 0
        if self.files.path is None or not (held or self.mapped()):  # a hub's listing does not tell the state
            return held
        return held + engine_for(self.files, engine).state_bytes(self.files)[1]

    def mapped(self) -> int:
        """Bytes of its file that llama.cpp reads again for each token where memory does not hold them."""
        if self.engine() != LLAMA_CPP:
            return 0
        return int((1 - self.choice().on_gpu) * llama_cpp_bytes(self.files, self.weights))

    def engine(self) -> str:
        """Raises what :func:`~dsdpmodels.choice.choose` raises."""
        return self.choice().engine if self.weights else OWN

    def choice(self) -> Choice:
        """Raises what :func:`~dsdpmodels.choice.choose` raises."""
        return choose(self.files, self.compute, self.weights, self.in_part)


def wanted(
    files: ModelFiles, typed: str, option: str = "--model", compute: Compute = DEFAULT, share: float = 1.0
) -> Wanted:
    """Reads the headers of a model's files. `share`: of its layers that are to be loaded. Raises UnsupportedModel."""
    weights = {} if files.path is None else mark_of(files.path).get("contents") or contents(files.path)
    counts = {kind: int(share * count) for kind, count in weights.items()}
    return Wanted(files, counts, typed, option, compute, in_part=share < 1.0)


def listed(
    name: HubName,
    files: Sequence[str],
    listing: Listing,
    typed: str,
    option: str = "--model",
    compute: Compute = DEFAULT,
) -> Wanted:
    """The same for a model that is still on the hub."""
    gguf = files[-1].endswith(".gguf")
    own = listing.architecture in (*ARCHITECTURES, *STACK_ARCHITECTURES)
    found = ModelFiles(
        "llama" if own else "gguf" if gguf else "hf",
        str(name),
        gguf=Path(files[-1]) if gguf else None,
        options="q4" if typed.endswith(Q4) else "",
        refusal="" if own else f"architectures is [{listing.architecture}]",
        architecture=listing.architecture if own else "",
    )
    return Wanted(found, listing.weights(files[-1]) if listing.architecture else {}, typed, option, compute)


def own_bytes(weights: Mapping[str, int], four_bits: bool = False, beside: bool = True) -> int:
    """Memory that a model takes in the own engine, beside its cache. `beside`: with what loading it takes."""
    total, mixed = 0.0, any(kind in FOUR_BITS for kind in weights)
    for kind, count in weights.items():
        if four_bits or kind in FOUR_BITS:
            each, more = FOUR, BESIDE_FOUR
        elif kind in FLOATS:
            each, more = SIXTEEN, BESIDE
        else:
            each, more = held_bits(kind) / 8 if mixed else EIGHT, BESIDE_FOUR
        total += count * each * (more if beside else 1.0)
    return int(total)


def _unpacked(weights: Mapping[str, int]) -> int:
    """Their number at most: MXFP4 has two in each element of U8."""
    return sum(weights.values()) + weights.get("U8", 0)


def _torch_bytes(model: Wanted) -> int:
    import torch

    from .pytorch import weight_bytes
    from .pytorch.devices import find_device, precision

    compute = model.choice().compute(model.compute)
    device, weights = find_device(compute), model.weights
    if device.type != "cpu":
        return 0
    if model.files.path is not None and not model.in_part:  # without the picture part, and with what is unpacked
        return int(weight_bytes(read_json(model.files.path / "config.json"), compute) * BESIDE)
    stored = max(weights, key=lambda kind: weights[kind])
    held = precision({"F32": torch.float32, "F16": torch.float16}.get(stored, torch.bfloat16), device)
    return int(_unpacked(weights) * held.itemsize * BESIDE)


def check_room(models: Sequence[Wanted], say: Say = silent) -> None:
    """Raise :class:`NoRoom` unless this machine can hold all these models at once; say where it has to use its swap.

    Raises what :func:`~dsdpmodels.choice.choose` raises.
    """
    for model in models:
        model.engine()
    if not any(model.weights for model in models):
        return  # The test model runs without the packages for models, one of which tells the memory.
    free = memory.free_bytes()
    if sum(_unpacked(model.weights) for model in models) * FLOAT * BESIDE <= free:
        return  # whatever computes them
    sizes = [model.bytes() for model in models]
    total, most = sum(sizes), memory.reachable_bytes()
    names = " and ".join(dict.fromkeys(model.files.name for model in models if model.weights))

    def needed(count: int) -> str:
        return f"{names} need{'' if ' and ' in names else 's'} {size_text(count)} of memory"

    if most is not None and total > most:
        smaller = next((text for text, size in _smaller(models, sizes) if size <= most), "end other programs")
        raise NoRoom(f"{needed(total)}, and {size_text(most)} are free: {smaller}")
    total += sum(model.mapped() for model in models)
    if total > free:
        say(f"note: {needed(total)}, and {size_text(free)} are free: this machine will be slow")


def _smaller(models: Sequence[Wanted], sizes: Sequence[int]) -> Iterator[tuple[str, int]]:
    """What to type instead, and the memory that it takes: what changes least first."""
    total = sum(sizes)
    for model, size in sorted(zip(models, sizes), key=lambda each: -each[1]):
        if model.files.gguf and not model.files.dense and model.engine() == OWN:
            yield "`--engine llama.cpp` reads what memory does not hold from the disk, slowly", total - size
        if model.files.kind == "llama" and not model.files.options:
            less = total - size + replace(model, files=replace(model.files, options="q4")).bytes()
            yield f"`{model.option} {model.typed}{Q4}` needs {size_text(less)}", less
        if model.option != "--model" and size:
            yield f"`{model.option} ngram` needs {size_text(total - size) if total > size else 'none'}", total - size
    for name, count in KNOWN.items():
        for typed, less in ((name, own_bytes({"BF16": count})), (name + Q4, own_bytes({"BF16": count}, True))):
            yield f"`--model {typed}` needs {size_text(less)}", less
