"""Run a GGUF file's multi-token prediction (draft) head in llama.cpp, in a second context next to each of the target's.

The head's row at position p takes token p and the target's hidden state at p - 1. The functions that expose hidden
states are not in llama.h yet, so they are called by their mangled C++ names. Builds without them get no head drafts.
"""

from __future__ import annotations

import ctypes
import logging
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from dsdpmodels.base import MAX_GUESSES, BackendError, Choose
from dsdproto._images import with_placeholders
from dsdproto.prefix import common_prefix_length

from .model import Context, Model, Row, SavedSequence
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


@dataclass(slots=True)
class _Progress:
    """How far the head has followed one sequence of the target."""

    processed: list[int] = field(default_factory=list)
    """Tokens that the head has processed, together with the target's hidden states."""
    pending: dict[tuple[int, int], np.ndarray] = field(default_factory=dict)
    """Target hidden states that the head has not processed yet, by (position, token)."""

    def copy(self) -> _Progress:
        return _Progress([*self.processed], dict(self.pending))


@dataclass(frozen=True, slots=True, kw_only=True)
class _SavedWithHead(SavedSequence):
    head: SavedSequence
    progress: _Progress

    @property
    def nbytes(self) -> int:
        return self.data.nbytes + self.head.nbytes


class HeadedContext(_HiddenStateContext):
    """A target context that owns a context for the draft head, with the same sequence ids."""

    def _opened(self, handle: int | None) -> None:
        super()._opened(handle)
        self._weights = handle
        self._head: _Head | None = None
        self._progress: defaultdict[int, _Progress] = defaultdict(_Progress)
        self._owners: dict[int, int] = {}
        """For the sequence of a tree's leaf, that of its session."""
        if self.shared:
            self.head()  # A lack of memory must show while loading.

    def decode(self, rows: Sequence[Row], hidden: np.ndarray | None = None) -> None:
        super().decode(rows, hidden)
        for at, row in reversed([*enumerate(rows)]):  # Padding rows come last, and must not overwrite real rows.
            sequence = self._owners.get(row.sequences[0], row.sequences[0])
            self._progress[sequence].pending[row.position, row.token] = self.hidden(at)

    def share(self, source: int, target: int, end: int, start: int = 0) -> None:
        super().share(source, target, end, start)
        if target in self.spare:
            self._owners[target] = source
        elif source in self._progress:  # a fork
            progress = self._progress[target] = self._progress[source].copy()
            del progress.processed[end:]
            self.head().share(source, target, len(progress.processed))

    def cut(self, sequence: int, start: int = 0) -> None:
        super().cut(sequence, start)
        if sequence not in self._progress:
            return
        if start == 0:
            self.skip((), sequence)
        elif len(self._progress[sequence].processed) > start + 1:  # The head is one token ahead of the target.
            self._truncate_head(sequence, start + 1)

    def clear(self) -> None:
        super().clear()
        self._progress.clear()
        if self._head is not None:
            self._head.clear()

    def copy_from(self, other: Context, sequence: int) -> None:
        super().copy_from(other, sequence)
        assert isinstance(other, HeadedContext)
        if other._progress[sequence].processed:
            other._truncate_head(sequence, self.positions)  # `other` may be larger: the temporary cache of a fork
            self.head().copy_from(other.head(), sequence)
        self._progress[sequence] = other._progress[sequence].copy()

    def save(self, sequence: int) -> SavedSequence:
        saved = super().save(sequence)
        if sequence not in self._progress:
            return saved
        head, progress = self.head().save(sequence), self._progress[sequence].copy()
        return _SavedWithHead(saved.data, saved.images, head=head, progress=progress)

    def load(self, saved: SavedSequence, sequence: int) -> None:
        super().load(saved, sequence)
        if isinstance(saved, _SavedWithHead):
            self._progress[sequence] = saved.progress.copy()
            self.head().load(saved.head, sequence)

    def head(self) -> _Head:
        """Return the head's context, opening it on first use. Raises BackendError."""
        if self._head is None:
            shape = self.shared
            if shape is not None:
                shape = replace(shape, cells=shape.cells + shape.sessions * MAX_GUESSES, snapshots=0)
            self._head = _Head(self.model, self._weights, self.positions, self.threads, ROWS, 0, 0, shape)
        return self._head

    def _truncate_head(self, sequence: int, length: int) -> None:
        processed = self._progress[sequence].processed
        del processed[length:]
        self.head().cut(sequence, len(processed))

    def skip(self, text: Sequence[int], sequence: int) -> None:
        """Start the head after `text`, which the target has without hidden states, for example from the disk."""
        if self._progress[sequence].processed:
            self._truncate_head(sequence, 0)
        self._progress[sequence] = _Progress([*text])

    def is_behind(self, sequence: int) -> bool:
        """Return whether so many hidden states have queued up that `read` should be called."""
        return len(self._progress[sequence].pending) > MAX_PENDING_STATES

    def read(self, text: Sequence[int], sequence: int, guessing: bool = False) -> int:
        """Run the head over `text` and return the last row's batch index. With `guessing`, that row has logits."""
        head, progress = self.head(), self._progress[sequence]
        known = min(common_prefix_length(progress.processed, text), len(text) - guessing)
        self._truncate_head(sequence, known)
        zeros, rows = np.zeros(self._width, np.float32), []
        for start in range(known, len(text), ROWS):
            tokens = enumerate(with_placeholders(text[start : start + ROWS]), start)
            rows = [Row(int(token), at, (sequence,), guessing and at == len(text) - 1) for at, token in tokens]
            # Where a sequence diverges from an earlier one, the preceding state is gone, so one row is slightly off.
            states = [progress.pending.get((row.position - 1, text[row.position - 1]), zeros) for row in rows]
            head.decode(rows, np.stack(states))
            progress.processed.extend(text[start : start + ROWS])
        progress.pending = {key: state for key, state in progress.pending.items() if key[0] >= len(text) - 1 - guessing}
        return len(rows) - 1

    def guess(self, prefix: Sequence[int], sequence: int, count: int, choose: Choose) -> list[int]:
        """Return up to `count` draft tokens that follow `prefix`. See `Guesses`.

        `choose` picks each token from the head's logits and the drafts so far, or returns None to stop.
        """
        count, drafts = min(count, MAX_GUESSES, self.positions - len(prefix)), list[int]()
        if count < 1 or len(prefix) < 2 or (len(prefix) - 2, prefix[-2]) not in self._progress[sequence].pending:
            return drafts
        head, row = self.head(), self.read(prefix, sequence, guessing=True)
        while (token := choose(head.logits(row), drafts)) is not None:
            drafts.append(token)
            if len(drafts) == count:
                break
            head.decode([Row(token, len(prefix) + len(drafts) - 1, (sequence,), True)], head.hidden(row)[None])
            row = 0
        return drafts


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
