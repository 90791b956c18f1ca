"""The prefixes of ended sessions that stay in the model's memory, indexed by block name.

A prefix is available only to sessions of the same cache *domain* (SPEC.md, clause V-20). It is cached for ten minutes
unless its client asked for longer (clause RT-2), and only in memory that no running session needs.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import takewhile
from math import inf

from dsdproto.effects import Key
from dsdproto.policy._bounds import largest_holder
from dsdproto.prefix import common_prefix_length
from dsdproto.registry import DEFAULT_RETENTION_S, STATE_BLOCK
from dsdproto.state.names import KvFormat, names_from, root_name

RETENTION_S = float(DEFAULT_RETENTION_S)
"""Seconds that the prefix of a released session is cached by default."""
RETURN_SECONDS = 10.0
"""Seconds that a prefix is cached after a lost link, for the same session only (clause V-12)."""
MIN_PREFIX = 64
"""Minimum prefix length worth caching, in positions. Shorter ones are cheap to recompute."""
MIN_FORK = 16
"""Minimum positions worth forking from a cached prefix, such as a system prompt that all chats begin with."""
MAX_PREFIXES = 64
"""Maximum number of cached prefixes."""
TEMPLATE_TAIL = 16
"""Tokens at the end of a prompt that a chat template may write differently in the next turn."""
ATTENTION_POSITIONS = 8192
"""Context length at which attention roughly doubles the cost of a position."""
RESTORE_COST = 0.05
"""Cost of reading a position from disk, relative to computing it."""
REUSE_HALF_LIFE_S = 60.0
"""Idle time after which a prefix counts as half as likely to be used again."""


@dataclass(frozen=True, slots=True)
class CachedPrefix:
    """A cached prefix. The model holds its KV state under the key of the ended session."""

    key: Key
    domain: bytes
    """cache domain that may reuse it; the session's initial digest d(0) restricts it to that session"""
    tokens: tuple[int, ...]
    until: float
    """expiry time"""
    prompt: int | None = None
    """length of that session's prompt; None: unknown"""
    superseded: bool = False
    """its chat has probably gone on in another branch, so it is evicted first"""
    leader: bytes = b""
    """node id of that session's leader"""
    fresh_until: float = inf
    """end of the default retention, or ``until`` if that is earlier"""
    stale: bool = False
    """whether ``fresh_until`` has passed, so that followers and audits may displace it"""
    used_at: float = 0.0
    """when its session ended"""
    names: tuple[bytes, ...] = field(default=(), repr=False)
    """the names of its blocks (clause ST-14)"""
    stored: int = 0
    """leading positions that the disk had when its session ended"""
    client: bytes | None = None
    """node id of that session's client, if known"""

    def is_continued_by(self, length: int) -> bool:
        """Return whether a match of ``length`` tokens makes the rest useless: it is short, or a replaced response."""
        return len(self.tokens) - length < MIN_FORK or (self.prompt is not None and length >= self.prompt - 1)


@dataclass(slots=True)
class PrefixCache:
    """Cached prefixes, ordered by ``fresh_until``, so that longer retention gives no priority in eviction."""

    kept: list[CachedPrefix] = field(default_factory=list)
    """the cache entries"""
    form: KvFormat | None = None
    """None for a model that exports no state, whose block names then depend only on the domain and the tokens"""
    _index: dict[bytes, list[Key]] = field(default_factory=dict, repr=False)
    """the entries that have a block, by its name"""

    def keep(
        self,
        key: Key,
        domain: bytes,
        tokens: tuple[int, ...],
        now: float,
        seconds: float = RETENTION_S,
        shares: bool = False,
        prompt: int | None = None,
        leader: bytes = b"",
        stored: int = 0,
        client: bytes | None = None,
    ) -> bool:
        """Cache a prefix if it is worthwhile. If this returns True, the model must not release its KV state yet.

        :param shares: the model can fork prefixes, so a short one is cached too, unless a similar one already is.
        :param prompt: length of the session's prompt.
        :param leader: node id of the leader whose share of the cache it takes.
        :param stored: leading positions that are also on disk.
        :param client: node id of the client that can clear it.
        """
        if len(tokens) < MIN_PREFIX and not (shares and len(tokens) >= MIN_FORK > self.nearest(domain, tokens)[0]):
            return False
        fresh_until = now + min(seconds, RETENTION_S)
        entry = CachedPrefix(key, domain, tokens, now + seconds, prompt, leader=leader, fresh_until=fresh_until)
        entry = replace(entry, used_at=now, names=tuple(self._names(domain, tokens)), stored=stored, client=client)
        insort(self.kept, entry, key=lambda prefix: prefix.fresh_until)
        for name in entry.names:
            self._index.setdefault(name, []).append(key)
        return True

    def _names(self, domain: bytes, tokens: tuple[int, ...]) -> Iterable[bytes]:
        return names_from(domain if self.form is None else root_name(self.form, domain), tokens)

    def _remove(self, entry: CachedPrefix) -> Key:
        self.kept.remove(entry)
        for name in entry.names:
            self._index[name].remove(entry.key)
            if not self._index[name]:
                del self._index[name]
        return entry.key

    def holding(self, names: Iterable[bytes]) -> list[CachedPrefix]:
        """Return the entries that have any of these blocks, oldest first."""
        keys = {key for name in names for key in self._index.get(name, ())}
        return [entry for entry in self.kept if entry.key in keys]

    @property
    def positions(self) -> int:
        """Total length of the cached prefixes."""
        return sum([len(prefix.tokens) for prefix in self.kept])

    @property
    def next(self) -> float:
        """The earliest time at which a prefix expires or becomes stale."""
        return min([prefix.until if prefix.stale else prefix.fresh_until for prefix in self.kept])

    def take(self, domain: bytes, tokens: tuple[int, ...], least: int = MIN_PREFIX) -> tuple[Key, int] | None:
        """Remove the domain's best match for ``tokens``, and return its key and the match length. Return None if the
        match is shorter than ``least``.
        """
        length, best = self.nearest(domain, tokens)
        if best is None or length < least:
            return None
        return self._remove(best), length

    def nearest(self, domain: bytes, tokens: tuple[int, ...]) -> tuple[int, CachedPrefix | None]:
        """Return the length of the longest match for ``tokens`` in this domain, and the matching prefix."""
        return max(self._matches(domain, tokens), key=lambda each: each[0], default=(0, None))

    def source_for(self, domain: bytes, tokens: tuple[int, ...]) -> tuple[int, CachedPrefix | None]:
        """Like :meth:`nearest`, but ties go to the newest: a recurrent model has saved its state where that forked."""
        return max(reversed(self._matches(domain, tokens)), key=lambda each: each[0], default=(0, None))

    def _matches(self, domain: bytes, tokens: tuple[int, ...]) -> list[tuple[int, CachedPrefix]]:
        """Compare ``tokens`` with the entries that have most of its blocks, since a match can end inside a block."""
        known = [*takewhile(self._index.__contains__, self._names(domain, tokens))]
        candidates = self.holding(known[-1:]) or self.kept
        return [(common_prefix_length(left.tokens, tokens), left) for left in candidates if left.domain == domain]

    def forked(self, left: CachedPrefix, length: int) -> None:
        """Record that a session branches off ``left`` after ``length`` tokens.

        Near the end of the prompt, that is the next turn with the reasoning removed, or another very short question.
        The two look the same, so the prefix stays until its memory is needed.
        """
        if left.prompt is not None and length >= max(MIN_PREFIX, left.prompt - TEMPLATE_TAIL):
            self.kept[self.kept.index(left)] = replace(left, superseded=True)

    def evict(self, too_many: bool = False) -> Key:
        """Remove the oldest superseded prefix, or else the least valuable of the leader that holds most.

        Returns its key. A prefix's value is what it would cost to compute again, discounted by its idle time.

        :param too_many: the number of prefixes is at its limit, not the number of their positions.
        """
        for prefix in self.kept:
            if prefix.superseded:
                return self._remove(prefix)
        leader = largest_holder([(prefix.leader, 1 if too_many else len(prefix.tokens)) for prefix in self.kept])
        latest = max([prefix.used_at for prefix in self.kept])

        def value(prefix: CachedPrefix) -> float:
            return self._cost(prefix) / (REUSE_HALF_LIFE_S + latest - prefix.used_at)

        return self._remove(min([prefix for prefix in self.kept if prefix.leader == leader], key=value))

    def _cost(self, prefix: CachedPrefix) -> float:
        """Return the cost, in positions, of getting back the blocks that no other entry has."""
        shared = STATE_BLOCK * bisect_left(prefix.names, True, key=lambda name: len(self._index[name]) == 1)
        end = len(prefix.tokens)
        start = min(max(shared, prefix.stored), end)
        attention = (start + end) / 2 / ATTENTION_POSITIONS
        return RESTORE_COST * (start - shared) + (end - start) * (1 + attention)

    def drop(self, key: Key) -> bool:
        """Remove the prefix with this key, and return whether there was one."""
        entry = next((prefix for prefix in self.kept if prefix.key == key), None)
        if entry is not None:
            self._remove(entry)
        return entry is not None

    def shrink(self, positions: int | None, now: float) -> list[Key]:
        """Evict expired prefixes and those beyond ``positions``. Return the keys that the model must release."""
        evicted: list[Key] = []
        if self.kept and self.next <= now:
            evicted = [self._remove(prefix) for prefix in [*self.kept] if prefix.until <= now]
            self.kept = [replace(prefix, stale=prefix.fresh_until <= now) for prefix in self.kept]
        while len(self.kept) > MAX_PREFIXES or (self.kept and positions is not None and self.positions > positions):
            evicted.append(self.evict(len(self.kept) > MAX_PREFIXES))
        return evicted
