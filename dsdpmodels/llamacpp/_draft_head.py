"""The draft head of a GGUF file (multi-token prediction) in llama.cpp: a second context beside each of the target's.

Its row at position p takes token p and the target's hidden state of position p - 1. The functions that hand out hidden
states are not in llama.h yet, so they go by their C++ names. With a build that lacks them there are no guesses.
"""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Sequence

import numpy as np

from dsdpmodels.base import MAX_GUESSES, BackendError, Choose

from .model import Context, Model, Row
from .structs import BOOL, FLOAT, INT, POINTER

KEEP, HIDDEN = (
    "_Z26llama_set_embeddings_nextnP13llama_contextbb",
    "_Z30llama_get_embeddings_nextn_ithP13llama_contexti",
)
ROWS = 64
"""That the head reads at once."""
UNREAD = 256
"""Hidden states that wait for the head while nobody asks for guesses."""
log = logging.getLogger("dsdp.models")


def has_heads(library: ctypes.CDLL) -> bool:
    """Whether a build computes draft heads; if so, its functions for that are declared now."""
    if not all(hasattr(library, name) for name in (KEEP, HIDDEN, "llama_model_n_embd_out")):
        return False
    keep, hidden, width = getattr(library, KEEP), getattr(library, HIDDEN), library.llama_model_n_embd_out
    keep.restype, keep.argtypes = None, [POINTER, BOOL, BOOL]
    hidden.restype, hidden.argtypes = ctypes.POINTER(FLOAT), [POINTER, INT]
    width.restype, width.argtypes = INT, [POINTER]
    return True


class _Telling(Context):
    """A context that keeps the hidden state of each row."""

    def _opened(self, handle: int | None) -> None:
        self._width: int = self._library.llama_model_n_embd_out(handle)
        # Asked for the rows with logits alone, a head's context hands out the first row in the place of the last.
        getattr(self._library, KEEP)(self._handle, True, False)

    def hidden(self, row: int) -> np.ndarray:
        """Of a row of the last forward, by its number there: float32 [width], a copy."""
        return np.ctypeslib.as_array(getattr(self._library, HIDDEN)(self._handle, row), (self._width,)).copy()


class _Head(_Telling):
    """The head's own KV cache."""

    of_head = True


class HeadedContext(_Telling):
    """A context of the target, with the head's for the same session."""

    def _opened(self, handle: int | None) -> None:
        super()._opened(handle)
        self._weights = handle
        self._head: _Head | None = None
        self._read: list[int] = []
        """the tokens that the head has read with the target's hidden states"""
        self._heard: dict[tuple[int, int], np.ndarray] = {}
        """those that it has yet to read, by position and token"""

    def decode(self, rows: Sequence[Row], hidden: np.ndarray | None = None) -> None:
        super().decode(rows, hidden)
        # Rows that fill a forward up come last, and must not take the place of the others.
        self._heard |= {(row.position, row.token): self.hidden(at) for at, row in reversed([*enumerate(rows)])}

    def clear(self) -> None:
        super().clear()
        self._read, self._heard = [], {}
        if self._head is not None:
            self._head.clear()

    def copy_from(self, other: Context, sequence: int) -> None:
        super().copy_from(other, sequence)
        assert isinstance(other, HeadedContext)
        del other._read[self.positions :]  # `other` may be larger: the temporary cache of a fork
        self._read, self._heard = [*other._read], dict(other._heard)
        if other._head is not None and self._read:
            other._head.cut(0, len(self._read))
            self.head().copy_from(other._head, 0)

    def head(self) -> _Head:
        """Opened when it is first needed. Raises BackendError."""
        self._head = self._head or _Head(self.model, self._weights, self.positions, self.threads, ROWS, 0, 0)
        return self._head

    @property
    def behind(self) -> bool:
        """Whether it is time to `read`."""
        return len(self._heard) > UNREAD

    def read(self, text: Sequence[int], guessing: bool = False) -> int:
        """Have the head read a text. With `guessing`, its last row gives logits; returns that row's number."""
        head, limit = self.head(), min(len(self._read), len(text) - guessing)
        known = limit if self._read[:limit] == list(text[:limit]) else _common(self._read, text)
        head.cut(0, known)
        del self._read[known:]
        nothing, rows = np.zeros(self._width, np.float32), []
        for start in range(known, len(text), ROWS):
            positions = range(start, min(start + ROWS, len(text)))
            rows = [Row(int(text[at]), at, (0,), guessing and at == len(text) - 1) for at in positions]
            # Where a text parts from an earlier one, the state before that is gone. One row is then a little off.
            head.decode(rows, np.stack([self._heard.get((at - 1, text[at - 1]), nothing) for at in positions]))
            self._read += [row.token for row in rows]
        self._heard = {key: state for key, state in self._heard.items() if key[0] >= len(text) - 1 - guessing}
        return len(rows) - 1

    def guess(self, prefix: Sequence[int], count: int, choose: Choose) -> list[int]:
        """See `Guesses`."""
        count, guesses = min(count, MAX_GUESSES, self.positions - len(prefix)), list[int]()
        if count < 1 or len(prefix) < 2 or (len(prefix) - 2, prefix[-2]) not in self._heard:
            return guesses
        head, row = self.head(), self.read(prefix, guessing=True)
        while (token := choose(head.logits(row), guesses)) is not None:
            guesses.append(token)
            if len(guesses) == count:
                break
            head.decode([Row(token, len(prefix) + len(guesses) - 1, (0,), True)], head.hidden(row)[None])
            row = 0
        return guesses


def _common(one: Sequence[int], other: Sequence[int]) -> int:
    return next(at for at, (token, theirs) in enumerate(zip(one, other)) if token != theirs)


def use_head(model: Model, name: str) -> bool:
    """Have the contexts of a model that was loaded with its head guess from now on. False: llama.cpp does not."""
    model.contexts = HeadedContext
    try:
        context = model.open(256, 1, 2, snapshots=0)
        assert isinstance(context, HeadedContext)
        context.head()
    except BackendError as error:
        log.warning("%s: its draft head is left out, which changes no text: %s", name, error)
        model.contexts = Context
    return model.contexts is HeadedContext
