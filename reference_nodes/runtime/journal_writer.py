"""Write Persist effects to their journals in a worker thread, with one sync for all that have queued up."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from typing import Any

import trio

from dsdproto.effects import Persist
from dsdproto.registry import Role
from reference_nodes.votes.journal import Journal


class JournalWriter:
    """Keeps at most one write in progress. The callbacks run on the event loop, outside of any task.

    :param stored: receives the effects of each successful write.
    :param failed: receives the effects of a failed write, and the error.
    """

    def __init__(
        self,
        journal_of: Callable[[Role], Journal],
        stored: Callable[[list[Persist]], None],
        failed: Callable[[list[Persist], Exception], None],
    ) -> None:
        self._journal_of = journal_of
        self._stored = stored
        self._failed = failed
        self._queue: list[Persist] = []
        self._idle = trio.Event()
        self._idle.set()

    @property
    def queued(self) -> int:
        """The number of records that wait for the write in progress."""
        return len(self._queue)

    @property
    def is_writing(self) -> bool:
        return not self._idle.is_set()

    async def wait(self) -> None:
        """Wait until the write in progress, if any, has ended."""
        await self._idle.wait()

    def submit(self, effect: Persist) -> None:
        self._queue.append(effect)
        if not self.is_writing:
            self._start()

    def discard(self, roles: Collection[Role] = tuple(Role)) -> None:
        """Drop the queued records of these roles."""
        self._queue = [effect for effect in self._queue if effect.record[0] not in roles]

    def _start(self) -> None:
        effects = self._queue
        self._queue = []
        records: dict[Role, list[Any]] = {}
        for effect in effects:
            records.setdefault(effect.record[0], []).append(effect.record)
        self._idle = trio.Event()
        token = trio.lowlevel.current_trio_token()

        def write() -> Exception | None:
            try:
                for role, batch in records.items():
                    self._journal_of(role).append(batch)
            except Exception as error:
                return error
            return None

        def deliver(outcome: Any) -> None:
            with contextlib.suppress(trio.RunFinishedError):
                token.run_sync_soon(self._ended, effects, outcome.unwrap())

        # Each block of a stream waits for this, and `trio.to_thread` takes twice as long.
        trio.lowlevel.start_thread_soon(write, deliver)

    def _ended(self, effects: list[Persist], error: Exception | None) -> None:
        self._idle.set()
        if error is not None:
            self._failed(effects, error)
            return
        if self._queue:
            self._start()
        self._stored(effects)
