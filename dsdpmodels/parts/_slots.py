"""Track a pipeline stage's KV cache. The first machine sends each token's slot and that of the token before it."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from dsdpmodels.base import BadRequest, ContextFull

UNSET = -1


class SlotTable:
    """The token position and the parent of each slot."""

    def __init__(self, slots: int, max_context: int) -> None:
        self.slots, self.max_context = slots, max_context
        self.parents = np.full(slots, UNSET, np.int32)
        """the slot of the preceding position; for position 0, the slot itself"""
        self.positions = np.full(slots, UNSET, np.int32)

    def put(self, slots: Sequence[int], parents: Sequence[int]) -> np.ndarray:
        """Assign tokens to these slots, overwriting them, and return their positions as int32 [tokens].

        A token must come after its parent. Raises BadRequest or ContextFull, in which case nothing has changed.
        """
        if len(slots) != len(parents) or not slots:
            raise BadRequest(
                f"got {len(slots)} KV cache slots and {len(parents)} parents (slots of the preceding tokens); a "
                "forward pass needs one of each per token, and at least one token"
            )
        if min(*slots, *parents) < 0 or max(*slots, *parents) >= self.slots:
            raise BadRequest(f"a row refers to a KV cache slot outside 0 to {self.slots - 1}")
        if len(set(slots)) < len(slots):
            raise BadRequest("two rows of one forward pass must not have the same slot in the KV cache")
        new_positions, stored = dict.fromkeys(slots, UNSET), self.positions
        for slot, parent in zip(slots, parents):
            parent_pos = UNSET if parent == slot else new_positions.get(parent, stored[parent])
            if parent_pos == UNSET and parent != slot:
                raise BadRequest(
                    f"the token in KV cache slot {slot} cannot follow slot {parent}, in which nothing was computed"
                )
            new_positions[slot] = int(parent_pos) + 1
        if max(new_positions.values()) >= self.max_context:
            raise ContextFull(f"position {max(new_positions.values())} is beyond max_context {self.max_context}")
        positions = np.fromiter(new_positions.values(), np.int32, len(slots))
        self.parents[list(slots)], self.positions[list(slots)] = parents, positions
        return positions
