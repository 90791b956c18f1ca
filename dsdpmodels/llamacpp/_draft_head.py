"""Run a GGUF file's multi-token prediction (draft) head in llama.cpp, in a second context next to each of the target's.

The head's row at position p takes token p and the target's hidden state at p - 1. The functions that expose hidden
states are not in llama.h yet, so they are called by their mangled C++ names. Builds without them get no head drafts.
"""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Sequence

import numpy as np

from dsdpmodels.base import MAX_GUESSES, BackendError, Choose

from .model import Context, Model, Row
from .structs import BOOL, FLOAT, INT, POINTER

KEEP_HIDDEN_SYMBOL, GET_HIDDEN_SYMBOL = (
    "_Z26llama_set_embeddings_nextnP13llama_contextbb",
    "_Z30llama_get_embeddings_nextn_ithP13llama_contexti",
)
ROWS = 64
"""Maximum rows per forward pass of the head."""
MAX_PENDING_STATES = 256
"""Hidden states that may queue up for the head while no drafts are requested."""
log = logging.getLogger("dsdp.models")


def has_heads(library: ctypes.CDLL) -> bool:
    """Return whether this build supports draft heads, and if so declare the functions for them."""
    if not all(hasattr(library, name) for name in (KEEP_HIDDEN_SYMBOL, GET_HIDDEN_SYMBOL, "llama_model_n_embd_out")):
        return False
    keep, hidden, width = (
        getattr(library, KEEP_HIDDEN_SYMBOL),
        getattr(library, GET_HIDDEN_SYMBOL),
        library.llama_model_n_embd_out,
    )
    keep.restype, keep.argtypes = None, [POINTER, BOOL, BOOL]
    hidden.restype, hidden.argtypes = ctypes.POINTER(FLOAT), [POINTER, INT]
    width.restype, width.argtypes = INT, [POINTER]
    return True


class _HiddenStateContext(Context):
    """A context that keeps the hidden state of each row."""

    def _opened(self, handle: int | None) -> None:
        self._width: int = self._library.llama_model_n_embd_out(handle)
        # If limited to rows with logits, a head's context returns the first row instead of the last.
        getattr(self._library, KEEP_HIDDEN_SYMBOL)(self._handle, True, False)

    def hidden(self, row: int) -> np.ndarray:
        """Return a copy of the hidden state of a row of the last forward pass: float32 [width]."""
        return np.ctypeslib.as_array(
            getattr(self._library, GET_HIDDEN_SYMBOL)(self._handle, row), (self._width,)
        ).copy()


class _Head(_HiddenStateContext):
    """The head's own KV cache."""

    of_head = True


class HeadedContext(_HiddenStateContext):
    """A target context that owns the draft head's context for the same session."""

    def _opened(self, handle: int | None) -> None:
        super()._opened(handle)
        self._weights = handle
        self._head: _Head | None = None
        self._processed: list[int] = []
        """Tokens that the head has processed, together with the target's hidden states."""
        self._pending_states: dict[tuple[int, int], np.ndarray] = {}
        """Target hidden states that the head has not processed yet, by (position, token)."""

    def decode(self, rows: Sequence[Row], hidden: np.ndarray | None = None) -> None:
        super().decode(rows, hidden)
        # Padding rows come last, and must not overwrite real rows.
        self._pending_states |= {(row.position, row.token): self.hidden(at) for at, row in reversed([*enumerate(rows)])}

    def clear(self) -> None:
        super().clear()
        self._processed, self._pending_states = [], {}
        if self._head is not None:
            self._head.clear()

    def copy_from(self, other: Context, sequence: int) -> None:
        super().copy_from(other, sequence)
        assert isinstance(other, HeadedContext)
        del other._processed[self.positions :]  # `other` may be larger: the temporary cache of a fork
        self._processed, self._pending_states = [*other._processed], dict(other._pending_states)
        if other._head is not None and self._processed:
            other._head.cut(0, len(self._processed))
            self.head().copy_from(other._head, 0)

    def head(self) -> _Head:
        """Return the head's context, opening it on first use. Raises BackendError."""
        self._head = self._head or _Head(self.model, self._weights, self.positions, self.threads, ROWS, 0, 0)
        return self._head

    @property
    def behind(self) -> bool:
        """Whether so many hidden states have queued up that `read` should be called."""
        return len(self._pending_states) > MAX_PENDING_STATES

    def read(self, text: Sequence[int], guessing: bool = False) -> int:
        """Run the head over `text` and return the last row's batch index. With `guessing`, that row has logits."""
        head, limit = self.head(), min(len(self._processed), len(text) - guessing)
        known = limit if self._processed[:limit] == list(text[:limit]) else _common_prefix_length(self._processed, text)
        head.cut(0, known)
        del self._processed[known:]
        zeros, rows = np.zeros(self._width, np.float32), []
        for start in range(known, len(text), ROWS):
            positions = range(start, min(start + ROWS, len(text)))
            rows = [Row(int(text[at]), at, (0,), guessing and at == len(text) - 1) for at in positions]
            # Where a sequence diverges from an earlier one, the preceding state is gone, so one row is slightly off.
            head.decode(rows, np.stack([self._pending_states.get((at - 1, text[at - 1]), zeros) for at in positions]))
            self._processed += [row.token for row in rows]
        self._pending_states = {
            key: state for key, state in self._pending_states.items() if key[0] >= len(text) - 1 - guessing
        }
        return len(rows) - 1

    def guess(self, prefix: Sequence[int], count: int, choose: Choose) -> list[int]:
        """Return up to `count` draft tokens that follow `prefix`. See `Guesses`.

        `choose` picks each token from the head's logits and the drafts so far, or returns None to stop.
        """
        count, drafts = min(count, MAX_GUESSES, self.positions - len(prefix)), list[int]()
        if count < 1 or len(prefix) < 2 or (len(prefix) - 2, prefix[-2]) not in self._pending_states:
            return drafts
        head, row = self.head(), self.read(prefix, guessing=True)
        while (token := choose(head.logits(row), drafts)) is not None:
            drafts.append(token)
            if len(drafts) == count:
                break
            head.decode([Row(token, len(prefix) + len(drafts) - 1, (0,), True)], head.hidden(row)[None])
            row = 0
        return drafts


def _common_prefix_length(one: Sequence[int], other: Sequence[int]) -> int:
    return next(at for at, (token, theirs) in enumerate(zip(one, other)) if token != theirs)


def use_head(model: Model, name: str) -> bool:
    """Enable the draft head in the model's future contexts. Return False if llama.cpp cannot run it."""
    model.contexts = HeadedContext
    try:
        context = model.open(256, 1, 2, snapshots=0)
        assert isinstance(context, HeadedContext)
        context.head()
    except BackendError as error:
        log.warning("%s: not using its draft head, which does not affect the output: %s", name, error)
        model.contexts = Context
    return model.contexts is HeadedContext
