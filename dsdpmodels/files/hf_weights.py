"""Find and open the weights in a Hugging Face directory, and detect tensors that an engine would ignore."""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import numpy as np

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files.dense import TENSORS, TOP

from ._gguf.blocks import row_chunks
from ._gguf.conversion_cache import add_weights, read_metadata
from ._unsupported import mlx_layout
from .layer_names import LAYER, llama_name, needs_tensor
from .safetensors_files import MXFP4_PARTS, Rounded, bf16_bits, from_bf16, read_json, read_tensors, tensor_types

log = logging.getLogger("dsdp.models")

INDEX = "model.safetensors.index.json"
SINGLE_FILE = "model.safetensors"
"""The file of a model that is not sharded. `SHARD` matches the shards of one that is, and `INDEX` lists them."""
SHARD = re.compile(r"(.+)-(\d+)-of-(\d+)\.safetensors")
UNUSED_TENSOR = re.compile(r".*\.(rotary_emb\.inv_freq|masked_bias|attn\.bias)")
"""Tensors in older checkpoints that the forward pass never reads, because their values are computed."""
LLAMA_TENSOR = re.compile(rf"({'|'.join(TOP.values())}|model\.layers\.\d+\.({'|'.join(TENSORS.values())}))\.weight")
"""Matches the tensors of a Llama model."""


def weight_files(directory: Path) -> dict[Path, list[str] | None]:
    """Return the model's weight files, each with the names of the tensors to read from it (None: all).

    The index lists them. Without a usable one, use model.safetensors. Without any, also accept a complete set of shards
    or the only file. The result is empty if there are no weights.

    Raises UnsupportedModel if shards are missing or there are several models.
    """
    found = sorted(directory.glob("[!.]*.safetensors"))  # macOS writes a hidden twin of each file to some drives.
    if (directory / INDEX).is_file():
        try:
            return _indexed(directory)
        except UnsupportedModel:
            if (directory / SINGLE_FILE) not in found:  # Otherwise the shards were merged.
                raise
    if (directory / SINGLE_FILE) in found:
        return {directory / SINGLE_FILE: None}
    parts = [SHARD.fullmatch(path.name) for path in found]
    sets = {(part[1], int(part[3])) for part in parts if part}
    if len(sets) > 1 or (len(found) > 1 and not all(parts)):
        names = ", ".join(path.name for path in found)
        raise UnsupportedModel(f"{directory}: which of {names} is the model? Move the others away")
    for _, count in sets:
        if len(found) != count:
            raise UnsupportedModel(
                f"{directory}: found {len(found)} of {count} parts of the weights; download the rest"
            )
    return dict.fromkeys(found)


def _indexed(directory: Path) -> dict[Path, list[str] | None]:
    weight_map = read_json(directory / INDEX).get("weight_map")
    if not isinstance(weight_map, Mapping) or not weight_map:
        raise UnsupportedModel(f"{directory / INDEX}: has no weight_map")
    files: dict[Path, list[str] | None] = {}
    for name, file in weight_map.items():
        if Path(str(file)).is_absolute() or ".." in Path(str(file)).parts:
            raise UnsupportedModel(f"{directory / INDEX}: {file!r} is outside of the directory")
        names = files.setdefault(directory / str(file), [])
        assert names is not None
        names.append(str(name))
    missing = [path.name for path in files if not path.is_file()]
    if missing:
        raise UnsupportedModel(f"{directory}: {', '.join(missing)} missing, but listed in {INDEX}; download the rest")
    return files


def check_folder(directory: Path, own: bool) -> None:
    """Raise UnsupportedModel if a directory has MLX's layout, or if an engine would ignore part of it.

    `own`: whether the built-in engine runs the model. Other engines prefer model.safetensors to the index.
    """
    whole = directory / SINGLE_FILE
    if not own and whole.is_file() and set(weight_files(directory)) != {whole}:
        raise UnsupportedModel(f"{directory}: has both {SINGLE_FILE} and the parts in {INDEX}; move one of them away")
    if not own and (why := mlx_layout(name for path in weight_files(directory) for name in tensor_types(path))):
        raise UnsupportedModel(f"{directory}: {why}")
    if (directory / "adapter_config.json").is_file():
        raise UnsupportedModel(
            f"{directory}: adapter_config.json says that an adapter belongs to the model; merge it into the weights "
            "(merge_and_unload in peft), or move that file away"
        )


def foreign_tensor(directory: Path, more: Collection[str] = (), takes: Callable[[str], bool] | None = None) -> str:
    """Return a refusal reason that names a tensor the built-in engine would ignore, or "" if there is none.

    `more`: per-layer tensors that are supported in addition to Llama's. `takes`: a predicate that replaces both lists.
    """

    def known(name: str) -> bool:
        part = LAYER.fullmatch(name)
        return bool(takes(name) if takes else LLAMA_TENSOR.fullmatch(name) or (part is not None and part[2] in more))

    names = filter(None, map(llama_name, weight_names(directory)))
    return next((f"it has a tensor {name!r}" for name in names if not known(name)), "")


def weight_names(directory: Path) -> list[str]:
    """Return the names of a directory's tensors, except masks, counters and computed tables. Reads only headers."""
    return [
        name
        for path, names in weight_files(directory).items()
        for name, (kind, _) in tensor_types(path).items()
        if (names is None or name in names) and not UNUSED_TENSOR.fullmatch(name)
        if kind.startswith(("F", "BF")) or name.endswith(MXFP4_PARTS)
    ]


def contents(directory: Path) -> Counter[str]:
    """Count a directory's weights by data type. Raises UnsupportedModel."""
    found: Counter[str] = Counter()
    for path, names in weight_files(directory).items():
        for name, (kind, count) in tensor_types(path).items():
            if names is None or name in names:
                found[kind] += count
    return found


def read_weights(directory: Path) -> dict[str, np.ndarray]:
    """Return a directory's tensors: floats as bfloat16 bits (uint16), integers unchanged.

    For the cache folder of a .gguf file, the weights are converted on first use. Logs a warning if rounding to bfloat16
    changes any weight. Raises UnsupportedModel.
    """
    return {name: np.asarray(value) for name, value in open_weights(directory).items()}


def open_weights(
    directory: Path, part: range | None = None, exact_vectors: bool = False
) -> dict[str, np.ndarray | Rounded]:
    """Like `read_weights`, but lazy: tensors stay memory-mapped until their rows are accessed.

    `part`: the layers that will be read (None: all). `exact_vectors`: do not round float32 vectors.
    """
    files = weight_files(directory)
    if not files and add_weights(directory):
        files = weight_files(directory)
    if not files:
        pickled = sorted(directory.glob("*.bin")) + sorted(directory.glob("*.pt"))
        hint = "; pickle files are never loaded, convert them to safetensors" if pickled else ""
        raise UnsupportedModel(f"{directory}: no *.safetensors file{hint}")
    weights: dict[str, np.ndarray | Rounded] = {}
    rounded = set(filter(None, [read_metadata(directory).get("rounded")]))
    for path, names in files.items():
        found = read_tensors(path)
        for name in found if names is None else names:
            if name not in found:
                raise UnsupportedModel(f"{path}: has no tensor {name}, although {INDEX} lists it in this file")
            if (ours := llama_name(name)) is None:
                continue
            value = found[name]
            if value.dtype.kind == "f" and not (exact_vectors and value.ndim == 1 and value.dtype == np.float32):
                if str(value.dtype) not in rounded and needs_tensor(name, part) and _rounding_is_lossy(value):
                    rounded.add(str(value.dtype))
                weights[ours] = Rounded(value)
            else:
                weights[ours] = value
    if rounded:
        log.warning("%s: weights in %s are rounded to bfloat16", directory.name, " and ".join(sorted(rounded)))
    return weights


def _rounding_is_lossy(tensor: np.ndarray) -> bool:
    """Return whether rounding the tensor to bfloat16 changes it."""
    for part in map(np.asarray, row_chunks(tensor)):
        if part.dtype == np.float32 and not np.bitwise_or.reduce(part.view(np.uint32), axis=None) & 0xFFFF:
            continue  # bfloat16 is the upper half of float32, so this needs no rounded copy.
        if not np.array_equal(from_bf16(bf16_bits(part)), part, equal_nan=True):
            return True
    return False
