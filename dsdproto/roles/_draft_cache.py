"""A drafter's prefix cache: the verifier's policy, applied to the draft model (clause RM-6).

Only sessions in the same *cache domain* may reuse each other's prefixes. ``Memory`` indexes the cached prefixes, and
queues the KV cache operations (*errands*) for the model's next job.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from dsdproto.effects import Key
from dsdproto.roles._draft_session import DraftSession
from dsdproto.roles.verifier.cache import LEAST, common
from dsdproto.roles.verifier.memory import Memory
from dsdproto.roles.work import CacheLayout, DraftWork, ExpandItem


@dataclass(slots=True)
class DraftCache:
    """Decides which KV caches the draft model keeps, forks and releases. The model applies this with its next job."""

    memory: Memory = field(default_factory=Memory)
    _ended: list[Key] = field(default_factory=list)
    """sessions whose KV cache was retained since the last job"""
    _skipped: dict[Key, range] = field(default_factory=dict)
    """positions outside the context window of each cached prefix. Reusing the prefix requires the same window"""

    def start(self, session: DraftSession, running: Iterable[DraftSession]) -> None:
        """Start a new session from the longest prefix that is already computed in its cache domain."""
        domain, tokens = session.cache_domain, session.tokens[:-1]
        if domain is None:
            return
        others = {other.key: other for other in running if other.cache_domain == domain}
        matches = [(min(common(other.tokens, tokens), other.cached), key) for key, other in others.items()]
        length, source = max(matches, default=(0, session.key))
        cached_length, prefix = self.memory.cache.source_for(domain, tokens)
        if length >= LEAST and length > cached_length:
            session.cached = self.memory.fork(source, session.key, length)
            session.skipped = others[source].skipped
        elif prefix is not None:
            session.cached = self.memory.reuse(session.key, domain, tokens, shares=True)
            session.skipped = self._skipped[prefix.key]

    def keep(self, session: DraftSession, now: float) -> None:
        """Cache the prefix of a session that ended normally, if it has a domain. :meth:`end` must follow."""
        domain, computed = session.cache_domain, session.tokens[: session.cached]
        cache, prompt = self.memory.cache, len(session.contract.prompt)
        if domain is None:
            return
        if cache.keep(session.key, domain, computed, now, session.retention_s, prompt=prompt, leader=session.leader):
            self._ended.append(session.key)
            self._skipped[session.key] = session.skipped
            self._skipped = {prefix.key: self._skipped[prefix.key] for prefix in cache.kept}

    def end(self, key: Key) -> None:
        """Release a session's KV cache, unless :meth:`keep` cached it."""
        if key not in self._ended:
            self.memory.forget(key, {})

    def clear(self) -> None:
        """Release all cached prefixes."""
        while self.memory.cache.kept:
            self.memory.forget(self.memory.cache.evict(), {})

    def trim(
        self, running: Collection[DraftSession], positions: int | None, layout: CacheLayout | None, now: float
    ) -> float | None:
        """Evict what has expired or does not fit. Returns the time of the next expiry, if that has changed."""
        if layout is None or not self.memory.cache.kept:
            return None
        free = None if positions is None else positions - sum([session.size for session in running])
        self.memory.trim(free, len(running), layout, now)
        return self.memory.new_expiry()

    @property
    def pending(self) -> bool:
        """Whether the model needs a job even with nothing to draft."""
        return self.memory.waits or bool(self._ended)

    def work(self, expand: tuple[ExpandItem, ...]) -> DraftWork:
        """Return a job with these items and all pending cache operations."""
        ended, self._ended = tuple(self._ended), []
        return DraftWork(expand, *self.memory.errands(), ended)
