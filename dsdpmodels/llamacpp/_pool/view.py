"""Views: GGUF files that present a range of a model's layers as a whole model, and refer to its tensors."""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from dsdpmodels.base import UnsupportedModel, unreadable
from dsdpmodels.files._gguf.reader import ARRAY, MAGIC, STRING, Tensor, parts_of, read_encoded_keys, read_gguf
from dsdpmodels.llamacpp._footprint import FULL_ATTENTION_PERIODS
from dsdproto.registry import MAX_LAYERS

EMBEDDINGS = "token_embd.weight"
NGRAM_EMBEDDINGS = "per_layer_token_embd.weight"
STUB_VOCABULARY = 128
"""Tokens in a view that needs no real ones. llama.cpp always computes logits, which then cost almost nothing.

There must be one for each of a stage's sequences: see `Tap.begin`.
"""
ALIGNMENT = 32
_UINT32, _BOOL, _F32 = 4, 7, 0
_GEMMA_27B_LAYERS = 62
_LAYER = re.compile(r"blk\.(\d+)\.(.+)")
_FULL_ATTENTION_FIRST = ("laguna",)
"""Families whose period of sliding windows begins with its full-attention layer."""


class Extent(NamedTuple):
    """Bytes of one of the model's files."""

    path: Path
    offset: int
    size: int
    factor: float = 1.0
    """what the view multiplies them by, as float32"""


@dataclass(frozen=True, slots=True)
class View:
    """The header of a view, and where each of its tensors comes from."""

    layers: range
    pieces: tuple[tuple[int, bytes | Extent], ...]
    """the offset in the view and the content of the header and of each tensor, in order"""
    size: int
    factors: Mapping[str, float]
    """by name, the factors of the tensors that have one"""

    @property
    def extents(self) -> list[Extent]:
        """What it needs of the model's files."""
        return [piece for _, piece in self.pieces if isinstance(piece, Extent)]

    @property
    def header(self) -> bytes:
        """The keys and the table of tensors."""
        header = self.pieces[0][1]
        assert isinstance(header, bytes)
        return header


class _Entry(NamedTuple):
    shape: tuple[int, ...]
    kind: int
    content: bytes | Extent


class ViewSource:
    """The headers of a GGUF model, which may have several shards. Its weights need not be downloaded.

    Raises UnsupportedModel and ModelError.
    """

    def __init__(self, gguf: Path) -> None:
        self.path = gguf
        try:
            shards = {path: read_gguf(path) for path in parts_of(gguf)}
            self._encoded = read_encoded_keys(next(iter(shards)))
        except (ValueError, struct.error, OSError) as error:
            raise unreadable(gguf, "a GGUF file", error) from error
        self._keys = next(iter(shards.values()))[0]
        self.keys = {key: value for key, value in self._keys.items() if not key.startswith("tokenizer.")}
        self.tensors: dict[str, Tensor] = {}
        self._entries: dict[str, _Entry] = {}
        for path, (_, tensors, _) in shards.items():
            self.tensors |= tensors
            for name, each in tensors.items():
                self._entries[name] = _Entry(each.shape, each.tensor_type, Extent(path, each.offset, each.data.nbytes))
        self.family = str(self.keys.get("general.architecture"))
        self._blocks = self.number("block_count")
        self.layers = self._blocks - self.number("nextn_predict_layers")
        """The number of layers, without those of an embedded draft head."""
        if EMBEDDINGS not in self.tensors or len(self.tensors[EMBEDDINGS].shape) != 2 or self.layers < 1:
            raise UnsupportedModel(f"{gguf} has no token embeddings or no layers")
        self.width, self.vocab_size = self.tensors[EMBEDDINGS].shape
        self.row_width = row_width(self.keys)
        self.token_layers = token_layers(self.keys)

    def number(self, key: str) -> int:
        """Return an integer key of the architecture, or 0."""
        value = self.keys.get(f"{self.family}.{key}")
        return value if isinstance(value, int) else 0

    def view(self, layers: range, tokenizer: bool = False) -> View:
        """Return the view of some layers. `tokenizer`: keep it if they include the last, which makes loading slower."""
        is_last = layers.stop == self.layers
        blocks = range(layers.start, self._blocks if is_last else layers.stop)
        is_stub = not is_last and self.token_layers.isdisjoint(layers)
        keys = self._view_keys(blocks, is_last, is_stub, tokenizer and is_last)
        entries = dict(self._view_tensors(blocks, is_stub))
        factors = self._factors(layers, entries)
        header = bytearray(MAGIC + struct.pack("<IQQ", 3, len(entries), len(keys)))
        for name, value in keys.items():
            header += _text(name) + value
        offsets, end = [], 0
        for name, (shape, kind, content) in entries.items():
            header += _text(name) + struct.pack(f"<I{len(shape)}QIQ", len(shape), *shape, kind, end)
            offsets.append(end)
            end += _aligned(content.size if isinstance(content, Extent) else len(content))
        start = _aligned(len(header))
        pieces: list[tuple[int, bytes | Extent]] = [(0, bytes(header))]
        for offset, (name, (_, _, content)) in zip(offsets, entries.items()):
            content = content._replace(factor=factors.get(name, 1.0)) if isinstance(content, Extent) else content
            pieces.append((start + offset, content))
        return View(layers, tuple(pieces), start + end, factors)

    def _factors(self, layers: range, entries: Mapping[str, _Entry]) -> dict[str, float]:
        """llama.cpp knows Gemma 3 27B's attention scale by its depth. A shallower view scales the queries instead."""
        heads = self.number("attention.head_count")
        if self.family != "gemma3" or not heads or not len(layers) < self.layers == _GEMMA_27B_LAYERS:
            return {}
        norms = {name: each for name, each in entries.items() if name.endswith(".attn_q_norm.weight")}
        head_width = max(1, self.width // heads)
        return {name: math.sqrt(each.shape[0] / head_width) for name, each in norms.items() if each.kind == _F32}

    def _view_keys(self, blocks: range, is_last: bool, is_stub: bool, tokenizer: bool) -> dict[str, bytes]:
        prefix = f"{self.family}."
        dropped = ("general.alignment", "split.", *(() if tokenizer else ("tokenizer.",)))
        keys = {name: value for name, value in self._encoded.items() if not name.startswith(dropped)}
        for name, value in self.keys.items():
            if isinstance(value, list) and self._is_per_layer(name, len(value)):
                keys[name] = _slice_array(keys[name], len(value), blocks)
        changes: dict[str, bytes | None] = {"block_count": _number(len(blocks)), **self._shifted_keys(blocks)}
        if not is_last:
            changes["nextn_predict_layers"] = None
        if not tokenizer:
            keys["tokenizer.ggml.model"] = struct.pack("<I", STRING) + _text("none")
            changes["vocab_size"] = _number(STUB_VOCABULARY if is_stub else self.vocab_size)
        for name, value in changes.items():
            keys.pop(prefix + name, None)
            keys |= {} if value is None else {prefix + name: value}
        return keys

    def _is_per_layer(self, key: str, length: int) -> bool:
        if not key.startswith((f"{self.family}.", "xielu.")):
            return False
        if key.endswith(".compress_ratios"):  # It also lists the layers of a draft head that the file may lack.
            return length >= self.layers
        return length in (self._blocks, self.layers) and not key.endswith("dimension_sections") and ".ple." not in key

    def _shifted_keys(self, blocks: range) -> Mapping[str, bytes | None]:
        """Spell out what llama.cpp would derive from a layer's number. The graph check finds any mistake here."""
        # These add further columns of an image's embeddings to the first layers. For text, they are all zero.
        changes: dict[str, bytes | None] = {"n_deepstack_layers": None, "deepstack_mapping": None}
        for key in ("leading_dense_block_count", "hash_layer_count"):
            if count := self.number(key):
                changes[key] = _number(sum(block < count for block in blocks))
        if self.token_layers.isdisjoint(blocks):
            changes["ple.layers"] = None
        period = self.number("full_attention_interval")
        if period and blocks.start % period and f"{self.family}.attention.recurrent_layers" not in self.keys:
            recurrent = [block < self.layers and (block + 1) % period > 0 for block in blocks]
            changes["attention.recurrent_layers"] = _flags(recurrent)
        pattern: Any = self.keys.get(f"{self.family}.attention.sliding_window_pattern")
        period = FULL_ATTENTION_PERIODS.get(self.family, 0) if pattern is None else pattern
        if isinstance(period, int) and period and blocks.start % period:
            shift = self.family not in _FULL_ATTENTION_FIRST
            changes["attention.sliding_window_pattern"] = _flags([(block + shift) % period > 0 for block in blocks])
        return changes

    def _view_tensors(self, blocks: range, is_stub: bool) -> Iterator[tuple[str, _Entry]]:
        for name, entry in self._entries.items():
            if found := _LAYER.fullmatch(name):
                if int(found[1]) in blocks:
                    yield f"blk.{int(found[1]) - blocks.start}.{found[2]}", entry
            elif is_stub and name.startswith(("token_embd.", "output.")) and entry.shape[-1] == self.vocab_size:
                yield name, _stub((*entry.shape[:-1], STUB_VOCABULARY))
            elif name != NGRAM_EMBEDDINGS or not self.token_layers or not self.token_layers.isdisjoint(blocks):
                yield name, entry

    def extents(self, layers: range) -> list[Extent]:
        """Return what a machine with these layers reads of the model's files."""
        embeddings = self._entries[EMBEDDINGS].content
        assert isinstance(embeddings, Extent)
        return self.view(layers).extents + ([] if layers.start else [embeddings])


def row_width(keys: Mapping[str, Any]) -> int:
    """Return the floats that a model with these keys passes on for each position, in all its residual streams."""
    family = keys.get("general.architecture")
    sizes = (keys.get(f"{family}.{key}") for key in ("embedding_length", "hyper_connection.count"))
    return math.prod(size for size in sizes if isinstance(size, int) and size > 0)


def token_layers(keys: Mapping[str, Any]) -> frozenset[int]:
    """Return the layers that route by token, or add n-gram embeddings. Their view has the whole vocabulary."""
    family = keys.get("general.architecture")
    hashed, ngrams = keys.get(f"{family}.hash_layer_count"), keys.get(f"{family}.ple.layers")
    routed = range(min(hashed, MAX_LAYERS) if isinstance(hashed, int) else 0)
    return frozenset(routed).union(ngrams if isinstance(ngrams, list) else ())


@lru_cache(maxsize=2)
def _stub(shape: tuple[int, ...]) -> _Entry:
    """Random weights give each row its own logits, by which the tap recognizes it."""
    values = np.random.default_rng(0).standard_normal(math.prod(shape), np.float32) / math.sqrt(shape[0])
    return _Entry(shape, _F32, values.astype("<f4").tobytes())


def _aligned(size: int) -> int:
    return size + -size % ALIGNMENT


def _text(text: str) -> bytes:
    return struct.pack("<Q", len(text.encode())) + text.encode()


def _number(value: int) -> bytes:
    return struct.pack("<II", _UINT32, value)


def _flags(values: Sequence[bool]) -> bytes:
    return struct.pack("<IIQ", ARRAY, _BOOL, len(values)) + bytes(values)


def _slice_array(encoded: bytes, length: int, kept: range) -> bytes:
    """Return some entries of an encoded array of numbers. An array of anything else stays as it is."""
    types, entries = encoded[:8], encoded[16:]
    if struct.unpack("<II", types)[1] in (STRING, ARRAY):
        return encoded
    size = len(entries) // length
    entries = entries[kept.start * size : kept.stop * size]
    return types + struct.pack("<Q", len(entries) // size) + entries
