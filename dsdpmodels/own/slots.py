"""The allocator for KV cache slots.

Slots are handed out by page, so that a session's positions stay contiguous however long the pool has been in use. A
forward pass reads them in sequence order, and is three times slower if they are scattered. Pages are only a preference:
if no page is entirely free, any free slot is used, so the pool can always be filled completely.
"""

from __future__ import annotations

PAGE = 64
"""Slots per page; a multiple of the prefill chunk size."""
NOWHERE = -1  # A locality hint for `Slots.take` that names no slot.


class Slots:
    """A reference-counting slot allocator. It reuses freed slots first, so that it touches little memory."""

    def __init__(self, count: int) -> None:
        self._free = bytearray(b"\1") * count
        self._num_free = count
        self._used = [0] * -(-count // PAGE)  # slots in use, by page
        self._free_pages = [*range(len(self._used))][::-1]  # stack of entirely free pages, most recently used on top
        self._extra_refs: dict[int, int] = {}  # references beyond the first, by slot

    def __len__(self) -> int:
        return self._num_free

    def take(self, *near: int) -> int:
        """Allocate a slot, in the same page as one of `near` if possible. Raises IndexError if none is free."""
        for other in near:
            page = other // PAGE
            if other >= 0 and self._used[page]:
                slot = self._free.find(1, page * PAGE, (page + 1) * PAGE)
                if slot >= 0:
                    break
        else:
            slot = self._slot_in_new_page()
        self._free[slot] = 0
        self._used[slot // PAGE] += 1
        self._num_free -= 1
        return slot

    def _slot_in_new_page(self) -> int:
        if self._free_pages:
            return self._free_pages.pop() * PAGE
        slot = self._free.find(1)
        if slot < 0:
            raise IndexError("the KV cache is full: no slot is free")
        return slot

    def give(self, slot: int) -> None:
        """Drop a reference to a slot, and free it if that was the last."""
        extra = self._extra_refs.get(slot)
        if extra is None:
            page = slot // PAGE
            self._free[slot] = 1
            self._num_free += 1
            self._used[page] -= 1
            if not self._used[page]:
                self._free_pages.append(page)
        elif extra == 1:
            del self._extra_refs[slot]
        else:
            self._extra_refs[slot] = extra - 1

    def share(self, slot: int) -> None:
        """Add a reference to a slot. A slot is never rewritten until it has been freed."""
        self._extra_refs[slot] = self._extra_refs.get(slot, 0) + 1
