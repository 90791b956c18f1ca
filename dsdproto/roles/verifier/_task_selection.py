"""Choose the next task for a verifier's model. The choice has no side effects; ``jobs`` submits it.

Active sessions come before standby copies and audits of the sessions that other verifiers serve.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import cast

from dsdproto.effects import Key
from dsdproto.policy.batching import Batching, next_prefill
from dsdproto.policy.fair_share import least_served
from dsdproto.roles.verifier.followers import FOLLOWER_CHUNK_SIZE, Follower, Followers
from dsdproto.roles.verifier.session import CacheJob, Session, tag_of
from dsdproto.roles.work import ExportItem
from dsdproto.wire.messages import Verify


@dataclass(frozen=True, slots=True)
class Task:
    """Contents of one model job. An empty task only applies the pending cache operations that go with every job."""

    batch: Sequence[Session] = ()
    """sessions whose VERIFY is scored"""
    prefill: Session | None = None
    """session whose next chunk is prefilled"""
    follower: Follower[Session] | None = None
    """the standby or audit state, if the task only prefills or checks a session that another verifier serves"""
    check: Verify | None = None
    """a synthetic VERIFY with the other verifier's tokens, to test whether this target chooses the same"""
    export: ExportItem | None = None
    """KV block to export"""
    cache: CacheJob | None = None
    """set if the task only works for the prefix cache"""


def next_task(
    queue: Sequence[Session],
    inside: Mapping[Hashable, Session],
    followers: Followers[Session],
    waiting: Collection[Key],
    batching: Batching,
    piece: int,
    last: Key | None,
    now: float,
    most: int | None = None,
    piped: Session | None = None,
    use: Callable[[bytes], float] = lambda _: 0.0,
) -> Task | None:
    """Return the next task, or None. Standby work gets idle time, or a minimum share if there is none (clause V-16).

    :param queue: sessions with a request, in the order in which to score them.
    :param inside: admitted sessions.
    :param waiting: sessions to skip, for example because another session is prefilling their shared prefix.
    :param piece: prefill chunk size, in positions.
    :param last: the session that was prefilled last.
    :param most: maximum sessions to score. The others go into a concurrent forward pass.
    :param piped: the session in a pipelined prefill, which is not scored until that has ended.
    :param use: returns a caller's recent use. The one that has had least is prefilled.
    """
    if followers.overdue(now) and (task := _follower_task(followers, waiting, now)) is not None:
        return task
    # Batch the admitted sessions that have less than one chunk left to prefill, then pick one session to prefill.
    runnable = {key: session for key, session in inside.items() if key not in waiting}
    ready = [
        session for session in queue if session.missing < piece and session.key in runnable and session is not piped
    ]
    batch = cast(list[Session], batching.form(ready[:most]))
    scored = batch if most is None else [*batch, *ready[most:]]
    needs_prefill = {
        session.key: session
        for session in runnable.values()
        if session is piped or (session.is_behind(piece) and session not in scored)
    }
    key = next_prefill([each.key for each in least_served(list(needs_prefill.values()), tag_of, use)], last)
    if not batch and key is None:
        return _follower_task(followers, waiting, now)
    return Task(batch, prefill=None if key is None else needs_prefill[key])


def _follower_task(followers: Followers[Session], waiting: Collection[Key], now: float) -> Task | None:
    """Return a task that prefills a standby or audited session or checks its tokens, or None if none may run now."""
    follower, _ = followers.next(now, waiting)
    if follower is None:
        return None
    session, check = follower.session, follower.check
    if check is None or session.cached < check - 1:
        return Task(prefill=session, follower=follower)
    # After a mismatch, an audit requests this target's own token at that position, and its lead over the runner-up.
    tokens = (
        ()
        if follower.audit and follower.differs is not None
        else session.chain.tokens[check : check + FOLLOWER_CHUNK_SIZE]
    )
    request = Verify(round=0, position=check, base=session.chain.digest_at(check)[:16], tokens=tokens)
    return Task(follower=follower, check=request)
