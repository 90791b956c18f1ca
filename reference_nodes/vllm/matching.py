"""Look up drafts for a whole batch in one pass over vLLM's arrays. Compiled with numba, a vLLM dependency.

The DSDP node publishes each session's best draft chain in a shared-memory table. A row holds the session's
SERIAL number, the position of the chain's first token (BASE), its length (COUNT) and its TOKENS. vLLM may have sampled
up to HISTORY tokens since BASE. If those match the start of the chain, the rest of the chain is the request's drafts.
"""

from __future__ import annotations

import numpy as np
from numba import njit

from reference_nodes.engine.drafts import HISTORY
from reference_nodes.engine.shared_drafts import BASE, COUNT, MAX_CHAIN_TOKENS, SERIAL, TOKENS


@njit(cache=True)  # type: ignore[untyped-decorator, unused-ignore]
def match(
    board: np.ndarray,
    serials: np.ndarray,
    slots: np.ndarray,
    ends: np.ndarray,
    places: np.ndarray,
    tokens: np.ndarray,
    found: np.ndarray,
) -> int:
    """Write one output row for each of the R requests that has drafts, and return the number of rows written.

    This is the batched form of :func:`reference_nodes.engine.shared_drafts.drafts_in`.

    :param board: int32 [session slots, TOKENS + MAX_CHAIN_TOKENS], the shared table of draft chains.
    :param serials: int64 [session slots], the serial number of the session that owns each slot.
    :param slots: int64 [R], the slot of each request; negative for no drafts.
    :param ends: int64 [R], current length of each sequence, prompt included.
    :param places: int64 [R], the row of ``tokens`` that holds each whole sequence.
    :param tokens: int32 [sequences, positions], vLLM's token ids.
    :param found: int64 [R, 2 + maximum drafts], the output: row of ``tokens``, number of drafts, drafts.
    """
    filled = 0
    for row in range(len(slots)):
        slot = slots[row]
        if slot < 0 or board[slot, SERIAL] != serials[slot]:
            continue
        # Read each field once: a concurrent write by the node can then waste a draft but not overrun the row.
        base, length = board[slot, BASE], min(board[slot, COUNT], MAX_CHAIN_TOKENS)
        sampled = ends[row] - base
        if base < 0 or sampled < 0 or sampled >= length or sampled > HISTORY:
            continue
        for offset in range(sampled):
            if board[slot, TOKENS + offset] != tokens[places[row], base + offset]:
                break
        else:
            count = min(length - sampled, found.shape[1] - 2)
            found[filled, 0], found[filled, 1] = places[row], count
            for offset in range(count):
                found[filled, 2 + offset] = board[slot, TOKENS + sampled + offset]
            filled += 1
    return filled


def compile_match() -> None:
    """Compile :func:`match`. This takes a second the first time; afterwards the code is cached on disk."""
    empty, row = np.zeros(0, np.int64), np.zeros((1, TOKENS + MAX_CHAIN_TOKENS), np.int32)
    match(row, np.zeros(1, np.int64), empty, empty, empty, row, np.zeros((0, 2), np.int64))
