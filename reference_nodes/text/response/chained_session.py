"""Present several consecutive sessions as the stream of one response."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import zip_longest

import trio

from dsdproto.errors import DsdpError
from dsdproto.registry import ErrorCode, Finish
from dsdproto.roles.client import Committed, Completed, Failed, Resumed, Started
from dsdproto.wire.logprobs import Logprob
from dsdproto.wire.messages import Contract, DrafterEntry, Stats
from reference_nodes.client import end_session
from reference_nodes.running import Node
from reference_nodes.sessions import Restarted, Session, SessionFailed
from reference_nodes.text.response.budget import ReasoningBudget

STATS_TIMEOUT_S = 5.0
"""Time to wait for the statistics of a session that was cut off."""

Opener = Callable[[bytes | None, Contract], AbstractAsyncContextManager[Session]]
"""Opens a session at the leader with this node id, or at any."""


class ChainedSession(Session, ABC):
    """A stream with the contract of the ``first`` session. A subclass decides which sessions follow."""

    def __init__(self, node: Node, first: Session, opener: Opener) -> None:
        super().__init__(first.client, reopened=True)
        self._node = node
        self._first = self._current = first
        self._open = opener
        self._numbers: dict[DrafterEntry, int] = {}
        self._stats: list[Stats | None] = []
        self._blocks: list[Committed] = []

    def allow_restart(self) -> None:
        super().allow_restart()
        self._current.allow_restart()

    @property
    def tokens(self) -> tuple[int, ...]:
        return tuple(token for block in self._blocks for token in block.tokens)

    @property
    def drafters(self) -> dict[int, DrafterEntry]:
        return {number: replace(entry, number=number) for entry, number in self._numbers.items()}

    @contextmanager
    def running(self) -> Iterator[Session]:
        """Feed the stream from a task, so that a reader's timeout cannot interrupt a change of sessions."""
        scope = trio.CancelScope()
        self._node.nursery.start_soon(self._run, scope)
        try:
            yield self
        finally:
            scope.cancel()

    async def _run(self, scope: trio.CancelScope) -> None:
        with scope, suppress(trio.BrokenResourceError):  # The node has stopped.
            try:
                self.push(Completed(await self._generate(), self._total_stats()))
            except SessionFailed as error:
                if self.opened is not None and error.failure.code == ErrorCode.CONTEXT_TOO_LONG:
                    self.push(Completed(Finish.CONTEXT_FULL, self._total_stats()))
                else:
                    self.fail(error.failure)
            except DsdpError as error:
                self.fail(Failed(None, "", f"cannot continue the response in a new session: {error}"))

    @abstractmethod
    async def _generate(self) -> Finish | int:
        """Relay all sessions, and return the response's finish reason."""

    def _following(self, contract: Contract) -> Contract:
        """Return ``contract`` as it continues the response so far, on the same weights."""
        assert self.opened is not None
        tokens = self.tokens
        return replace(
            contract,
            prompt=contract.prompt + tokens,
            max_tokens=contract.max_tokens - len(tokens),
            model=self.opened.model,
            profile=self.opened.profile if any(self.opened.profile) else None,
        )

    async def _relay(self, session: Session, budget: ReasoningBudget | None = None) -> Finish | int | None:
        """Forward a session's stream. Return its finish reason, or None if the ``budget`` cut it off."""
        scope = trio.CancelScope()
        self._node.nursery.start_soon(self._relay_waiting, session, scope)
        self._current = session
        if self.discards:
            session.allow_restart()
        num_blocks = len(self._blocks)
        rewind = partial(budget.rewind, budget.checkpoint()) if budget else None
        try:
            async for item in session:
                self.client = session.client
                if isinstance(item, Completed):
                    self._stats.append(item.stats)
                    return item.finish
                if isinstance(item, Committed):
                    self._relay_block(item, budget.take(item.tokens) if budget else len(item.tokens), session)
                elif isinstance(item, Restarted) and self.discards:
                    if rewind:
                        rewind()
                    self._start_over(item, self._blocks[:num_blocks])
                elif isinstance(item, Restarted) and num_blocks:  # Only this session starts over, and it had no token.
                    self.push(Resumed(item.model, item.profile, item.profile_text, item.view))
                elif isinstance(item, Restarted):
                    self._start_over(item, [])
                elif not isinstance(item, Started) or self.opened is None:
                    self.push(item)
                if budget and budget.exhausted and set(budget.tokens[-1:]).isdisjoint(self.contract.stop_tokens):
                    break
        finally:
            scope.cancel()
        with trio.move_on_after(STATS_TIMEOUT_S), suppress(SessionFailed):
            await end_session(self._node, session)
            await session.finish()
        self._stats.append(session.result.stats if session.result else None)
        return None

    def _push_block(self, tokens: tuple[int, ...], origins: bytes | None, logprobs: tuple[Logprob, ...]) -> None:
        last = self._blocks[-1] if self._blocks else Committed(len(self.contract.prompt), (), None)
        block = Committed(last.position + len(last.tokens), tokens, origins, logprobs)
        self._blocks.append(block)
        self.push(block)

    def _start_over(self, item: Restarted, earlier: list[Committed]) -> None:
        """Make the reader discard its tokens, and repeat the blocks of the ``earlier`` sessions."""
        self.opened = Started(item.model, item.profile, item.profile_text)
        self._blocks = earlier
        self.push(item)
        for block in earlier:
            self.push(block)

    async def _relay_waiting(self, session: Session, scope: trio.CancelScope) -> None:
        with scope:
            while True:
                self.push(session.waiting)
                await session.change()

    def _relay_block(self, block: Committed, count: int, session: Session) -> None:
        """Forward the first ``count`` tokens of a block."""
        numbers = {  # Each session numbers its drafters itself.
            number: self._numbers.setdefault(replace(entry, number=1), min(len(self._numbers) + 1, 255))
            for number, entry in session.drafters.items()
        }
        origins = bytes(numbers.get(origin, origin) for origin in (block.origins or bytes(count))[:count])
        self._push_block(block.tokens[:count], origins, block.logprobs[:count])

    def _total_stats(self) -> Stats | None:
        known = [stats for stats in self._stats if stats is not None]
        if not known or len(known) < len(self._stats):
            return None
        num_accepted = sum(origin != 0 for block in self._blocks for origin in block.origins or b"")
        return Stats(
            rounds=sum(stats.rounds for stats in known),
            drafted=sum(stats.drafted for stats in known),
            verified=sum(stats.verified for stats in known),
            accepted=min(sum(stats.accepted for stats in known), num_accepted),
            waste=tuple(map(sum, zip_longest(*(stats.waste for stats in known), fillvalue=0))),
            cached=known[0].cached,
        )
