"""Fair-share rules for resources that peers compete for: quotas, eviction order and cleanup after departed peers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, MutableMapping
from typing import Any

MAX_DEPARTED = 64
"""Maximum number of disconnected peers whose entries a table retains."""
GATEWAY_RATIO = 16
"""The ``ratio`` for a peer that may act for many users, such as a reverse proxy. It can take 16/17 of a pool."""


def within_share(held: int, free: int, ratio: int = 1) -> bool:
    """Return whether a peer that holds ``held`` slots of a pool may take one of the ``free`` ones.

    The threshold falls as the pool fills. Heavy users are therefore refused first, and nobody has to be evicted.
    """
    return held < ratio * free


def largest_holder[K](holdings: Iterable[tuple[K, int]]) -> K:
    """Return the peer whose amounts add up to the most, the first one in a tie. ``holdings`` must not be empty."""
    totals: Counter[K] = Counter()
    for peer, amount in holdings:
        totals[peer] += amount
    return totals.most_common(1)[0][0]


def forget_departed[K](table: MutableMapping[K, Any], present: Container[K], keep: int = MAX_DEPARTED) -> None:
    """Remove the entries whose keys are not ``present``, except for the ``keep`` that were inserted last."""
    departed = [key for key in table if key not in present]
    for key in departed[: max(len(departed) - keep, 0)]:
        del table[key]


def touch[K, V](table: dict[K, V], key: K, create: Callable[[], V], limit: int) -> V:
    """Return an entry, created if necessary, and evict the least recently used one beyond ``limit``."""
    value = table[key] = table.pop(key) if key in table else create()
    if len(table) > limit:
        del table[next(iter(table))]
    return value
