"""Shared memory with the best draft chain of each session: one process writes, another reads without a lock."""

from __future__ import annotations

from pathlib import Path

import numpy as np

MAX_CHAIN_TOKENS = 64
"""Maximum tokens in a chain. Covers what the engine sampled since the chain was published, plus its next drafts."""
SERIAL, BASE, COUNT, TOKENS = 0, 1, 2, 3
"""Column indices: the session's serial number, the position of the chain's first token, the token count, the tokens."""


class DraftTable:
    """A shared-memory table with one int32 row per session slot.

    A reader may see a half-written row. That can waste a draft but never changes the output, because the engine
    verifies every draft.
    """

    def __init__(self, path: Path, slots: int, *, create: bool = False) -> None:
        mapped = np.memmap(path, np.int32, "w+" if create else "r+", shape=(slots, TOKENS + MAX_CHAIN_TOKENS))
        self.rows = np.asarray(mapped)  # the same memory, without the checks of a memmap at each access

    def publish(self, slot: int, serial: int, base: int, tokens: tuple[int, ...]) -> None:
        """Write a chain to its row. The count is written last, so a reader sees no tokens rather than stale ones."""
        row = self.rows[slot]
        row[COUNT] = 0
        row[SERIAL], row[BASE] = serial, base
        count = min(len(tokens), MAX_CHAIN_TOKENS)
        row[TOKENS : TOKENS + count] = tokens[:count]
        row[COUNT] = count

    def chains(self, slots: np.ndarray, serials: np.ndarray) -> np.ndarray:
        """Return the rows of R sessions, int32 [R, TOKENS + MAX_CHAIN_TOKENS]. A negative or reassigned slot has no
        tokens."""
        rows = self.rows.take(slots, 0, mode="clip")
        rows[:, COUNT] *= (rows[:, SERIAL] == serials) & (slots >= 0)
        return rows


def drafts_in(rows: np.ndarray, ends: np.ndarray, history: np.ndarray, most: int) -> tuple[np.ndarray, np.ndarray]:
    """Return drafts for R sessions: (tokens int32 [R, most], number of valid tokens per row [R]).

    :param rows: [R], from :meth:`DraftTable.chains`.
    :param ends: [R], current length of each sequence, prompt included.
    :param history: [R, H], the last tokens of each sequence, the newest in the last column. A chain is valid only if
        it matches the tokens sampled since its base position.
    """
    history_len = history.shape[1]
    sampled = ends - rows[:, BASE]  # tokens that the engine has sampled since the chain's base position
    in_history = (sampled >= 0) & (sampled <= history_len)
    sampled = np.where(in_history, sampled, 0)
    # Each row's window of H tokens before its next draft, and `most` from there on.
    starts = np.arange(len(rows)) * rows.shape[1] + TOKENS + sampled
    window = rows.take(starts[:, None] + np.arange(-history_len, most), mode="clip")
    before_chain = np.arange(history_len) < history_len - sampled[:, None]  # columns from before the chain
    agree = ((window[:, :history_len] == history) | before_chain).all(1)
    counts = np.where(in_history & agree, rows[:, COUNT] - sampled, 0)
    return window[:, history_len:], counts.clip(0, most)
