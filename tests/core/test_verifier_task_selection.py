"""A verifier's task selection: requests come before standby sessions (followers), and it has no side effects."""

from __future__ import annotations

import pickle
from collections.abc import Collection

from dsdproto.effects import Key
from dsdproto.policy.admission import Admission
from dsdproto.policy.batching import Fifo
from dsdproto.roles.verifier._task_selection import Task, next_task
from dsdproto.roles.verifier.followers import FOLLOWER_CHUNK_SIZE as FOLLOWER_CHUNK_TOKENS
from dsdproto.roles.verifier.followers import IDLE_AFTER_S as IDLE_AFTER_S
from dsdproto.roles.verifier.followers import Followers
from dsdproto.roles.verifier.session import Session
from dsdproto.session import chain_of
from dsdproto.wire.messages import Verify
from tests.support.simulated_cluster import contract

PROMPT = tuple(range(100))


def session(channel: int, cached: int, requesting: bool = False) -> Session:
    """Return a session with a prefix of 100 positions, of which ``cached`` are computed."""
    session_contract = contract(PROMPT)
    result = Session((1, channel), session_contract, chain_of(session_contract), 0.0, 64, cached=cached)
    result.pending = Verify(round=1, position=100, base=result.chain.short, tokens=()) if requesting else None
    return result


class Verifier:
    """A stub with only the verifier state that task selection reads."""

    def __init__(self, *admitted: Session, follows: tuple[Session, ...] = ()) -> None:
        self.inside = {each.key: each for each in admitted}
        self.followers: Followers[Session] = Followers()
        for each in follows:
            assert self.followers.take(each, [], Admission(64, None))

    def next(self, waiting: Collection[Key] = (), last: Key | None = None, now: float = 10.0) -> Task | None:
        """Select a task. ``waiting`` sessions wait for a shared prefill, and ``last`` got the previous chunk."""
        queue = [each for each in self.inside.values() if each.pending is not None]
        before = pickle.dumps((queue, self.inside, self.followers))
        found = next_task(queue, self.inside, self.followers, waiting, Fifo(64), 64, last, now)
        assert pickle.dumps((queue, self.inside, self.followers)) == before
        return found


def test_requests_are_batched_with_a_prefill_chunk() -> None:
    one, two, new, newer = session(1, 99, True), session(3, 99, True), session(5, 0), session(7, 0)
    verifier = Verifier(one, two, new, newer)
    assert verifier.next() == Task([one, two], prefill=new)
    assert verifier.next(last=new.key) == Task([one, two], prefill=newer)


def test_request_with_a_mostly_uncached_prefix_is_prefilled_first() -> None:
    requesting = session(1, 10, True)
    assert Verifier(requesting).next() == Task([], prefill=requesting)


def test_shared_prefill_is_not_duplicated() -> None:
    prefilling, blocked = session(1, 0), session(3, 0)
    assert Verifier(prefilling, blocked).next(waiting={blocked.key}, last=prefilling.key) == Task(
        [], prefill=prefilling
    )
    assert Verifier(blocked).next(waiting={blocked.key}) is None


def test_followers_have_low_priority_but_do_not_starve() -> None:
    requesting, standby = session(1, 99, True), session(3, 20)
    verifier = Verifier(requesting, follows=(standby,))
    (follower,) = verifier.followers.all.values()
    verifier.followers.worked(1.0, now=0.0)  # followers have used up their time share
    verifier.followers.asked = 10.0  # time of the last VERIFY
    assert verifier.next() == Task([requesting])
    assert verifier.next(now=100.0) == Task(prefill=standby, follower=follower)
    del verifier.inside[requesting.key]
    assert verifier.next(now=10.0 + IDLE_AFTER_S / 2) is None
    assert verifier.next(now=10.0 + IDLE_AFTER_S) == Task(prefill=standby, follower=follower)


def test_follower_checks_tokens_after_prefill() -> None:
    standby = session(3, 20)
    verifier = Verifier(follows=(standby,))
    (follower,) = verifier.followers.all.values()
    follower.check = 60  # From this position on, tokens are verified and not only prefilled.
    assert verifier.next() == Task(prefill=standby, follower=follower)
    standby.cached = 59
    task = verifier.next()
    assert task is not None and task.follower is follower and task.prefill is None
    assert task.check is not None and task.check.tokens == PROMPT[60 : 60 + FOLLOWER_CHUNK_TOKENS]
