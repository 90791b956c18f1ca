"""A drafter's prefix cache: the verifier's policy, applied to the draft model (clause RM-6).

Only sessions in the same *cache domain* may reuse each other's prefixes. ``Memory`` indexes the cached prefixes, and
queues the KV cache operations (*errands*) for the model's next job.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Protocol

from dsdproto.effects import Key
from dsdproto.roles.verifier.cache import LEAST, common
from dsdproto.roles.verifier.memory import Memory
from dsdproto.roles.work import CacheLayout, DraftWork, ExpandItem
from dsdproto.wire.messages import Contract


class DraftSession(Protocol):
    """A drafter's session, as the cache sees it."""

    key: Key
    leader: bytes
    contract: Contract
    tokens: tuple[int, ...]
    cache_domain: bytes | None
    retention_s: float
    cached: int
    """number of leading ``tokens`` that are in the KV cache"""

    @property
    def size(self) -> int: ...


@dataclass(slots=True)
class DraftCache:
    """Decides which KV caches the draft model keeps, forks and releases. The model applies this with its next job."""

    memory: Memory = field(default_factory=Memory)
    _ended: list[Key] = field(default_factory=list)
    """sessions whose KV cache was retained since the last job"""

    def start(self, session: DraftSession, running: Iterable[DraftSession]) -> None:
        """Start a new session from the longest prefix that is already computed in its cache domain."""
        domain, tokens = session.cache_domain, session.tokens[:-1]
        if domain is None:
            return
        others = [other for other in running if other.cache_domain == domain]
        matches = [(min(common(other.tokens, tokens), other.cached), other.key) for other in others]
        length, source = max(matches, default=(0, session.key))
        if length >= LEAST and length > self.memory.cache.nearest(domain, tokens)[0]:
            session.cached = self.memory.fork(source, session.key, length)
        else:
            session.cached = self.memory.reuse(session.key, domain, tokens, shares=True)

    def keep(self, session: DraftSession, now: float) -> None:
        """Cache the prefix of a session that ended normally, if it has a domain. :meth:`end` must follow."""
        domain, computed = session.cache_domain, session.tokens[: session.cached]
        cache, prompt = self.memory.cache, len(session.contract.prompt)
        if domain is None:
            return
        if cache.keep(session.key, domain, computed, now, session.retention_s, prompt=prompt, leader=session.leader):
            self._ended.append(session.key)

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
