"""Share a worker between callers, and each caller's share between its users (spec/callers.md).

A *tag* has 32 bytes. Its first half names a caller, and all of it names one of that caller's users or programs. So a
caller gains nothing by varying the second half.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from hashlib import sha256

from dsdproto.effects import LinkUp
from dsdproto.policy._bounds import GATEWAY_RATIO, within_share

CALLER_BYTES = 16
USE_WINDOW_S = 10.0
"""Time constant with which past use is forgotten. It bounds what an idle caller can save up."""
DECAY_INTERVAL_S = 0.5
MIN_USE = 1e-4
"""A smaller fraction of the worker counts as none, so that a waiting caller always catches up with new ones."""


def caller_of(tag: bytes) -> bytes:
    return tag[:CALLER_BYTES]


def user_of(tag: bytes) -> bytes:
    return tag


def tag_from(sender: LinkUp, claimed: bytes | None) -> bytes:
    """Return the tag of a session that a peer opens. A peer with limited roles is always one caller (clause CA-3)."""
    if claimed is not None and not sender.limited:
        return claimed
    return caller_of(sender.peer.node_id) + caller_of(sha256(claimed or b"").digest())


def may_queue(tag: bytes, held: Sequence[bytes], free: int) -> bool:
    """Return whether a session may take one of ``free`` places. The last ones are kept for other users and callers.

    :param held: the tags of the sessions that have a place.
    """
    if within_share(len(held), free, GATEWAY_RATIO):
        return True
    of_caller = [each for each in held if caller_of(each) == caller_of(tag)]
    return within_share(of_caller.count(tag), free, GATEWAY_RATIO) and within_share(
        len(of_caller), free, 2 * GATEWAY_RATIO
    )


@dataclass(slots=True)
class RecentUse:
    """The fraction of a worker's recent time that each caller and each user has taken."""

    _fractions: dict[bytes, float] = field(default_factory=dict)
    _decayed_at: float = 0.0

    def of(self, name: bytes) -> float:
        """Return the fraction, from 0 to about 1, for a tag or for its :func:`caller_of`."""
        return self._fractions.get(name, 0.0)

    def charge(self, work: Sequence[tuple[bytes, int]], seconds: float, now: float) -> None:
        """Divide the duration of a job between tags, by the positions that it computed for each."""
        if now >= self._decayed_at + DECAY_INTERVAL_S:
            factor = USE_WINDOW_S / (USE_WINDOW_S + DECAY_INTERVAL_S)
            factor **= (now - self._decayed_at) / DECAY_INTERVAL_S
            self._fractions = {name: x * factor for name, x in self._fractions.items() if x * factor >= MIN_USE}
            self._decayed_at = now
        per_position = seconds / USE_WINDOW_S / max(sum([positions for _, positions in work]), 1)
        for tag, positions in work:
            for name in (caller_of(tag), tag):
                self._fractions[name] = self._fractions.get(name, 0.0) + positions * per_position


def fair_order[T](
    items: Sequence[T], tag: Callable[[T], bytes], use: Callable[[bytes], float], running: Iterable[bytes] = ()
) -> list[T]:
    """Return the items in the order in which to serve them. Ties, and the items of one user, keep their order.

    The next one belongs to the caller whose use is lowest, counting the slots that it already has.

    :param use: like :meth:`RecentUse.of`.
    :param running: the tags of the sessions that have a slot.
    """
    tags = [tag(each) for each in items]
    if not tags or tags.count(tags[0]) == len(tags):
        return list(items)
    running, order = list(running), list(range(len(items)))
    slot = 1 / max(len(running), 1)
    for name_of in (user_of, caller_of):
        held, ranks = Counter(map(name_of, running)), {}
        for index in order:
            name = name_of(tags[index])
            ranks[index] = use(name) + held[name] * slot, index
            held[name] += 1
        order.sort(key=ranks.__getitem__)
    return [items[index] for index in order]


def least_served[T](items: Sequence[T], tag: Callable[[T], bytes], use: Callable[[bytes], float]) -> list[T]:
    """Return the items of the user who has had least, of the caller that has had least."""
    tags = [tag(each) for each in items]
    first = min(tags, key=lambda each: (use(caller_of(each)), use(each)), default=None)
    return [each for each, own in zip(items, tags) if own == first]
