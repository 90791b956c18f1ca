"""The memory tier: start a session from a cached prefix, or fork the prefix of a running session.

This module only does the accounting. The resulting cache operations are queued for the model's next job.
Drafters use it too, through the methods that take keys.

Sessions share prefixes only within one isolation domain, as with vLLM's ``cache_salt``. Taking over a cached prefix or
sharing a running session's needs ``MIN_PREFIX`` matching tokens. Forking a cached one needs ``MIN_FORK``.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field

from dsdproto.effects import Key
from dsdproto.prefix import common_prefix_length
from dsdproto.roles.verifier._prefix_cache.entries import MIN_FORK, MIN_PREFIX, PrefixCache
from dsdproto.roles.verifier._prefix_cache.overlap import Overlap
from dsdproto.roles.verifier.session import Session
from dsdproto.roles.work import CacheLayout

CacheOperations = tuple[tuple[Key, ...], tuple[tuple[Key, Key], ...], tuple[tuple[Key, Key, int], ...]]
"""The sequences to free, rename and fork, as in :class:`~dsdproto.roles.work.VerifyWork`."""


@dataclass(slots=True)
class PrefixReuse:
    """A verifier's or drafter's prefix cache, and the KV cache operations queued for the model's next job."""

    cache: PrefixCache = field(default_factory=PrefixCache)
    """prefixes of ended sessions"""
    reused: int = 0
    """total positions reused instead of recomputed"""
    release: list[Key] = field(default_factory=list)
    """sequences whose KV state is to be freed"""
    adopt: list[tuple[Key, Key]] = field(default_factory=list)
    """(old key, new key) of sequences that a new session takes over"""
    share: list[tuple[Key, Key, int]] = field(default_factory=list)
    """(source, new key, length) of prefixes to fork"""
    overlap: Overlap = field(default_factory=Overlap)
    """positions that forked sequences share, so that they are counted once"""
    _timer: float | None = None
    """the last result of :meth:`new_expiry`"""
    lengths: dict[Key, int] = field(default_factory=dict)
    """sequences to truncate to the length that is accounted for. That needs no job of its own, since only a job can
    use the memory"""

    def go_on(self, session: Session, beside: Iterable[Session] | None) -> None:
        """Start a session from the best matching prefix, either cached or of a running session (clause V-20).

        Pass the running sessions, or None if the model cannot share prefixes between sessions.
        """
        domain, tokens = session.domain, session.inputs[:-1]
        # First look for a prefix that was cached under this session's own digest.
        found = self.cache.take(session.chain.digest_at(0), tokens)
        if found:
            session.cached = self._take_over(found[0], session.key, found[1])
            return
        if domain is None:
            return
        length, source = 0, None
        for other in beside or ():
            if other is not session and other.domain == domain and other.shared is None:
                matched = min(common_prefix_length(other.inputs, tokens), other.chain.position - 1)
                length, source = (matched, other) if matched > length else (length, source)
        if source is not None and length >= MIN_PREFIX and length > self.cache.nearest(domain, tokens)[0]:
            session.shared = (source.key, length)
        else:
            session.cached = self.reuse(session.key, domain, tokens, beside is not None) or session.cached

    def reuse(self, key: Key, domain: bytes, tokens: tuple[int, ...], shares: bool) -> int:
        """Start the session ``key`` from the best cached prefix, and return how many positions it gets.

        The next turn of a chat takes the prefix over. Any other text forks it if the model can, so that both
        branches stay cached.
        """
        length, entry = self.cache.source_for(domain, tokens)
        if entry is None or length < (MIN_FORK if shares else MIN_PREFIX):
            return 0
        if length >= MIN_PREFIX and (not shares or entry.is_continued_by(length)):
            self.cache.drop(entry.key)
            return self._take_over(entry.key, key, length)
        self.cache.forked(entry, length)
        return self.fork(entry.key, key, length)

    def fork(self, source: Key, key: Key, length: int) -> int:
        """Start ``key`` with the first ``length`` positions of ``source``, which stays as it is. Returns ``length``."""
        self.reused += length
        self.share.append((source, key, length))
        self.overlap.share(source, key, length)
        return length

    def _take_over(self, old: Key, key: Key, length: int) -> int:
        self.reused += length
        self._rename(old, key, length)
        return length

    def _rename(self, old: Key, key: Key, length: int) -> None:
        # The model renames before it shares, so a fork that is still pending is made under the new key.
        if not any(new == old for _, new, _ in self.share):
            self.adopt.append((old, key))
        self.share = [(key if a == old else a, key if b == old else b, count) for a, b, count in self.share]
        self.overlap.rename(old, key, length)
        self.lengths.pop(old, None)
        self.lengths[key] = length

    def used(self, layout: CacheLayout) -> int:
        """Positions that cached prefixes add to the sum of the running sessions' lengths."""
        return self.cache.positions - (self.overlap.saved if layout.zero_copy else 0)

    def reserved(self, layout: CacheLayout) -> int:
        """Return the part of :meth:`used` that standby sessions and audits must not displace."""
        useful = sum([len(entry.tokens) for entry in self.cache.kept if not (entry.superseded or entry.stale)])
        return max(0, min(useful, self.used(layout)) - layout.swap_positions)

    def trim(self, free: int | None, running: int, layout: CacheLayout, now: float) -> None:
        """Evict prefixes that have expired, or do not fit beside the ``running`` sessions.

        :param free: the model's positions less the lengths of those sessions; None: no limit.
        """
        for key in self.cache.shrink(None, now):
            self._evict(key)
        if layout.swap_positions and free is not None:
            free += layout.swap_positions
            # Otherwise each turn of a chat would copy the whole chat.
            while any(entry.superseded for entry in self.cache.kept):
                self._evict(self.cache.evict())
        while self.cache.kept:
            too_many = layout.max_sequences is not None and running + len(self.cache.kept) > layout.max_sequences
            if not too_many and (free is None or self.cache.positions <= free or self.used(layout) <= free):
                break
            self._evict(self.cache.evict(too_many))

    def _evict(self, key: Key) -> None:
        """Release an evicted prefix. A session that was about to fork it takes it over instead."""
        fork = next((each for each in self.share if each[0] == key), None)
        if fork is None:
            self.forget(key, {})
        else:
            self.share.remove(fork)
            _, new, length = fork
            self._rename(key, new, min(length, self.lengths.get(new, length)))

    def new_expiry(self) -> float | None:
        """Return the next expiry time if it has changed since the last call. The caller sets a timer for it."""
        before, self._timer = self._timer, self.cache.next if self.cache.kept else None
        return None if self._timer == before else self._timer

    def shared_prefixes(self, running: Mapping[Hashable, Session], followed: Iterable[Session]) -> set[Key]:
        """Fork the shared prefixes that are now computed, and return the sessions that still wait for theirs."""
        waiting = set()
        for session in [each for each in (*running.values(), *followed) if each.shared is not None]:
            assert session.shared is not None
            key, length = session.shared
            source = running.get(key)
            if source is None:
                session.shared = None
                self.go_on(session, running.values())
            elif source.cached >= length:
                session.shared, session.cached = None, self.fork(key, session.key, length)
            if session.shared is not None:
                waiting.add(session.key)
        return waiting

    def keep(self, session: Session, name: bytes, now: float, seconds: float, shares: bool = False) -> bool:
        """Cache a session's computed prefix under the domain ``name``, and return whether it was worth caching. For
        `shares`, see :meth:`PrefixCache.keep`.
        """
        computed, prompt = session.inputs[: session.cached], len(session.contract.prompt)
        session.kept = self.cache.keep(
            session.key, name, computed, now, seconds, shares, prompt, session.leader, session.stored, session.client
        )
        self.lengths[session.key] = len(computed)  # A job in flight may compute more.
        return session.kept

    def doubt(self, key: Key, sessions: Mapping[Key, Session]) -> None:
        """Discard the cached prefix of an ended session whose forward pass failed, because it may be corrupt."""
        if self.cache.drop(key):
            self.forget(key, sessions)

    def forget(self, key: Key, sessions: Mapping[Key, Session]) -> None:
        """Queue the release of a KV cache. If a rename to ``key`` is pending, release the old key instead."""
        self.overlap.truncate(key, 0)
        self.lengths.pop(key, None)
        self._cancel_forks(key, sessions)
        for rename in self.adopt:
            if rename[1] == key:
                self.adopt.remove(rename)
                self.forget(rename[0], sessions)
                return
        self.release.append(key)

    def _cancel_forks(self, key: Key, sessions: Mapping[Key, Session]) -> None:
        """Cancel pending forks from ``key``. Those sessions prefill the positions instead."""
        orphans = [new for source, new, _ in self.share if source == key]
        self.share = [each for each in self.share if key not in each[:2]]
        for orphan in orphans:
            self.cache.drop(orphan)
            self.lengths.pop(orphan, None)
            self.overlap.truncate(orphan, 0)
            self._cancel_forks(orphan, sessions)
            if orphan in sessions:
                sessions[orphan].cached = 0

    @property
    def waits(self) -> bool:
        """Whether any cache operations are pending."""
        return bool(self.release or self.adopt or self.share)

    def concerns(self, sessions: Collection[Key]) -> bool:
        """Return whether a pending cache operation modifies one of ``sessions``."""
        changed = {*self.release, *[key for pair in self.adopt for key in pair], *[new for _, new, _ in self.share]}
        return any(key in changed or key in self.lengths for key in sessions)

    def newly_cached(self) -> tuple[Key, ...]:
        """Return the prefixes that :meth:`keep` has cached since the last call of :meth:`errands`."""
        return tuple([entry.key for entry in self.cache.kept if entry.key in self.lengths]) if self.lengths else ()

    def errands(self) -> CacheOperations:
        """Return and clear the pending cache operations, which the model must apply before any other work.

        This also clears :attr:`lengths`.
        """
        self.lengths = {}
        found = tuple(self.release), tuple(self.adopt), tuple(self.share)
        self.release, self.adopt, self.share = [], [], []
        return found
