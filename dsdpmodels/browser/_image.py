"""What a browser downloads: a manifest, one of two WebAssembly modules, and the chunks of their memory image."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from dsdpmodels.base import ModelError

KINDS = ("relaxed", "plain")
"""Module variants, fastest first. A browser without relaxed SIMD rejects a module with any such instruction."""
MAX_BYTES = 250_000_000
"""Maximum memory in the browser tab, including the KV cache. Phones silently kill a tab that uses about twice this."""
CHUNK_BYTES = 4 << 20
"""Bytes per chunk that a browser downloads and caches."""


class Unfit(ModelError):
    """A model cannot be offered to browsers. The message is shown to guests, so it must not contain a path."""


@dataclass(frozen=True, eq=False)
class Image:
    """A draft model packaged for a browser by `image_of`."""

    manifest: Mapping[str, Any]
    """JSON-serializable. `name`; `digest` (hex) over chunks, kernels and all other fields; `bytes` in total and per
    `piece`; KV cache `positions`; `vocabulary` with `size` and `digest`. The rest is for `draft-engine.js`."""
    _pieces: list[np.ndarray] = field(repr=False)
    _modules: Mapping[str, Callable[[], bytes]] = field(repr=False)

    def piece(self, number: int) -> bytes:
        """Return chunk ``number``, counting from 0. The last one may be shorter. Raises IndexError."""
        if not 0 <= number < len(self._pieces):
            raise IndexError(
                f"the download of {self.manifest['name']} has chunks 0 to {len(self._pieces) - 1}, not {number}"
            )
        return self._pieces[number].tobytes()

    def module(self, kind: str) -> bytes:
        """Return the WebAssembly for one of `KINDS`. The first call takes a second or two. Raises KeyError."""
        return self._modules[kind]()


def checksum(piece: np.ndarray) -> int:
    """Return the sum, modulo 2^32, of the chunk's 32-bit words, each multiplied by a distinct odd number.

    This detects corruption in a browser's storage in a tenth of the time that a CRC takes in JavaScript.
    """
    words = piece.view("<u4")
    return int((words * np.arange(1, 2 * len(words), 2, dtype=np.uint32)).sum(dtype=np.uint32))
