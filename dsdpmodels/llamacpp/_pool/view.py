"""Views: GGUF files that present a range of a model's layers as a whole model, and refer to its tensors."""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from dsdpmodels.base import UnsupportedModel, unreadable
from dsdpmodels.files._gguf.reader import ARRAY, MAGIC, STRING, Tensor, parts_of, read_encoded_keys, read_gguf
from dsdpmodels.llamacpp._footprint import FULL_ATTENTION_PERIODS

EMBEDDINGS = "token_embd.weight"
STUB_VOCABULARY = 32
"""Tokens in a view without the last layer. llama.cpp always computes logits, which then cost almost nothing."""
ALIGNMENT = 32
_UINT32, _BOOL, _F32 = 4, 7, 0
_LAYER = re.compile(r"blk\.(\d+)\.(.+)")
_FULL_ATTENTION_FIRST = ("laguna",)
"""Families whose period of sliding windows begins with its full-attention layer."""


class Extent(NamedTuple):
    """Bytes of one of the model's files."""

    path: Path
    offset: int
    size: int


@dataclass(frozen=True, slots=True)
class View:
    """The header of a view, and where each of its tensors comes from."""

    layers: range
    pieces: tuple[tuple[int, bytes | Extent], ...]
    """the offset in the view and the content of the header and of each tensor, in order"""
    size: int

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

    def number(self, key: str) -> int:
        """Return an integer key of the architecture, or 0."""
        value = self.keys.get(f"{self.family}.{key}")
        return value if isinstance(value, int) else 0

    def view(self, layers: range, tokenizer: bool = False) -> View:
        """Return the view of some layers. `tokenizer`: keep it if they include the last, which makes loading slower."""
        is_last = layers.stop == self.layers
        blocks = range(layers.start, self._blocks if is_last else layers.stop)
        keys = self._view_keys(blocks, is_last, tokenizer and is_last)
        entries = dict(self._view_tensors(blocks, is_last))
        header = bytearray(MAGIC + struct.pack("<IQQ", 3, len(entries), len(keys)))
        for name, value in keys.items():
            header += _text(name) + value
        offsets, end = [], 0
        for name, (shape, kind, content) in entries.items():
            header += _text(name) + struct.pack(f"<I{len(shape)}QIQ", len(shape), *shape, kind, end)
            offsets.append(end)
            end += _aligned(content.size if isinstance(content, Extent) else len(content))
        start = _aligned(len(header))
        pieces = [(start + offset, entry.content) for offset, entry in zip(offsets, entries.values())]
        return View(layers, ((0, bytes(header)), *pieces), start + end)

    def _view_keys(self, blocks: range, is_last: bool, tokenizer: bool) -> dict[str, bytes]:
        prefix = f"{self.family}."
        dropped = ("general.alignment", "split.", *(() if tokenizer else ("tokenizer.",)))
        keys = {name: value for name, value in self._encoded.items() if not name.startswith(dropped)}
        for name, value in self.keys.items():
            is_per_layer = isinstance(value, list) and len(value) in (self._blocks, self.layers)
            if is_per_layer and name.startswith(prefix) and not name.endswith("dimension_sections"):
                keys[name] = _slice_array(keys[name], len(value), blocks)
        changes: dict[str, bytes | None] = {"block_count": _number(len(blocks)), **self._shifted_keys(blocks)}
        if not is_last:
            changes["nextn_predict_layers"] = None
        if not tokenizer:
            keys["tokenizer.ggml.model"] = struct.pack("<I", STRING) + _text("none")
            changes["vocab_size"] = _number(self.vocab_size if is_last else STUB_VOCABULARY)
        for name, value in changes.items():
            keys.pop(prefix + name, None)
            keys |= {} if value is None else {prefix + name: value}
        return keys

    def _shifted_keys(self, blocks: range) -> Mapping[str, bytes | None]:
        """Spell out what llama.cpp would derive from a layer's number. The graph check finds any mistake here."""
        changes: dict[str, bytes | None] = {"embedding_scale": None} if blocks.start else {}
        if dense := self.number("leading_dense_block_count"):
            changes["leading_dense_block_count"] = _number(sum(block < dense for block in blocks))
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

    def _view_tensors(self, blocks: range, is_last: bool) -> Iterator[tuple[str, _Entry]]:
        for name, entry in self._entries.items():
            if found := _LAYER.fullmatch(name):
                if int(found[1]) in blocks:
                    yield f"blk.{int(found[1]) - blocks.start}.{found[2]}", entry
            elif not is_last and name.startswith(("token_embd.", "output.")) and entry.shape[-1] == self.vocab_size:
                shape = (*entry.shape[:-1], STUB_VOCABULARY)
                # Random weights give each row its own logits, by which the tap recognizes it.
                values = np.random.default_rng(0).standard_normal(math.prod(shape), np.float32) / math.sqrt(self.width)
                yield name, _Entry(shape, _F32, values.astype("<f4").tobytes())
            else:
                yield name, entry

    def extents(self, layers: range) -> list[Extent]:
        """Return what a machine with these layers reads of the model's files."""
        embeddings = self._entries[EMBEDDINGS].content
        assert isinstance(embeddings, Extent)
        return self.view(layers).extents + ([] if layers.start else [embeddings])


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
