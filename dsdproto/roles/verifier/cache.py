"""What a verifier keeps of sessions that are over: the next question of a chat begins with all that was said before.

A prefix is kept for sessions of the same *domain* (SPEC.md, clause V-20), for ten minutes, and only in room that no
running session needs.
"""

from __future__ import annotations

from bisect import insort
from dataclasses import dataclass, field, replace

from dsdproto.effects import Key
from dsdproto.policy._bounds import largest_holder

KEPT_SECONDS = 600.0
RETURN_SECONDS = 10.0
"""After a lost link, for the same session alone (clause V-12)."""
LEAST = 64
"""Positions below which computing them anew is no matter."""
FEW = 16
"""Positions that are worth sharing with what stays in the cache, such as a system prompt that all chats begin with."""
MOST = 64
"""Prefixes."""
TEMPLATE_TAIL = 16
"""Tokens at the end of a prompt that a chat template may write differently in the next turn."""


@dataclass(frozen=True, slots=True)
class Left:
    """A prefix that a model has computed, under the key of the session that is over."""

    key: Key
    domain: bytes
    """whose sessions may go on from it; d(0) of that session: it alone"""
    tokens: tuple[int, ...]
    until: float
    prompt: int | None = None
    """length of that session's prompt; None: unknown"""
    superseded: bool = False
    """its chat has probably gone on in another branch, so it is evicted first"""
    leader: bytes = b""
    """node id of that session's leader"""

    def is_continued_by(self, length: int) -> bool:
        """Whether a text with ``length`` tokens in common makes the rest useless: it is short, or a replaced answer."""
        return len(self.tokens) - length < FEW or (self.prompt is not None and length >= self.prompt - 1)


@dataclass(slots=True)
class PrefixCache:
    """Prefixes, the first to be forgotten first."""

    kept: list[Left] = field(default_factory=list)

    def keep(
        self,
        key: Key,
        domain: bytes,
        tokens: tuple[int, ...],
        now: float,
        seconds: float = KEPT_SECONDS,
        shares: bool = False,
        prompt: int | None = None,
        leader: bytes = b"",
    ) -> bool:
        """Whether a prefix is worth keeping; then the model must not forget it yet.

        :param shares: others can read along in it: one that is short is kept if none begins alike.
        :param prompt: length of the session's prompt.
        :param leader: node id of the leader whose share of the cache it takes.
        """
        if len(tokens) < LEAST and not (shares and len(tokens) >= FEW > self.nearest(domain, tokens)[0]):
            return False
        insort(self.kept, Left(key, domain, tokens, now + seconds, prompt, leader=leader), key=lambda left: left.until)
        return True

    @property
    def positions(self) -> int:
        """That all of them take."""
        return sum([len(left.tokens) for left in self.kept])

    @property
    def next(self) -> float:
        """When the first of them is to be forgotten."""
        return self.kept[0].until

    def take(self, domain: bytes, tokens: tuple[int, ...], least: int = LEAST) -> tuple[Key, int] | None:
        """The prefix of this domain that has most in common with ``tokens``, and how much; it leaves the cache. None:
        that is less than ``least``.
        """
        length, best = self.nearest(domain, tokens)
        if best is None or length < least:
            return None
        self.kept.remove(best)
        return best.key, length

    def nearest(self, domain: bytes, tokens: tuple[int, ...]) -> tuple[int, Left | None]:
        """The prefix of this domain that has most in common with ``tokens``, behind how much that is."""
        return max(self._matches(domain, tokens), key=lambda each: each[0], default=(0, None))

    def source_for(self, domain: bytes, tokens: tuple[int, ...]) -> tuple[int, Left | None]:
        """Like :meth:`nearest`, but ties go to the newest: a recurrent model has saved its state where that forked."""
        return max(reversed(self._matches(domain, tokens)), key=lambda each: each[0], default=(0, None))

    def _matches(self, domain: bytes, tokens: tuple[int, ...]) -> list[tuple[int, Left]]:
        return [(common(left.tokens, tokens), left) for left in self.kept if left.domain == domain]

    def forked(self, left: Left, length: int) -> None:
        """Record that a session branches off ``left`` after ``length`` tokens.

        Near the end of the prompt, that is the next turn with the reasoning removed, or another very short question.
        The two look the same, so the prefix stays until its memory is needed.
        """
        if left.prompt is not None and length >= max(LEAST, left.prompt - TEMPLATE_TAIL):
            self.kept[self.kept.index(left)] = replace(left, superseded=True)

    def evict(self, too_many: bool = False) -> Key:
        """Remove the oldest superseded prefix, or else the oldest of the leader that holds most, and return its key.

        :param too_many: the number of prefixes is at its limit, not the number of their positions.
        """
        leader = largest_holder([(left.leader, 1 if too_many else len(left.tokens)) for left in self.kept])
        oldest = next(at for at, left in enumerate(self.kept) if left.leader == leader)
        return self.kept.pop(next((at for at, left in enumerate(self.kept) if left.superseded), oldest)).key

    def drop(self, key: Key) -> bool:
        """Whether something was kept under this key. It is no more."""
        before, self.kept = len(self.kept), [left for left in self.kept if left.key != key]
        return len(self.kept) < before

    def shrink(self, positions: int | None, now: float) -> list[Key]:
        """Whom the model has to forget, so that no more than ``positions`` are kept, and none for too long."""
        gone: list[Key] = []
        while self.kept and self.next <= now:
            gone.append(self.kept.pop(0).key)
        while len(self.kept) > MOST or (self.kept and positions is not None and self.positions > positions):
            gone.append(self.evict(len(self.kept) > MOST))
        return gone


def common(one: tuple[int, ...], other: tuple[int, ...]) -> int:
    """How many leading tokens are equal."""
    low, high = 0, min(len(one), len(other))
    if one[:high] == other[:high]:
        return high
    while low < high - 1:  # slices compare at the speed of C
        middle = (low + high) // 2
        low, high = (middle, high) if one[low:middle] == other[low:middle] else (low, middle)
    return low


Shelf = PrefixCache  # its earlier name
