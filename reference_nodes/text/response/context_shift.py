"""Let a streamed response outgrow the context: drop old turns only then, and continue in a new session."""

from __future__ import annotations

from collections.abc import Callable

from dsdproto.registry import Finish
from dsdproto.wire.messages import Contract
from reference_nodes.running import Node
from reference_nodes.sessions import Session
from reference_nodes.text.response.chained_session import ChainedSession, Opener


class ShiftingSession(ChainedSession):
    """A response to a prompt that nearly fills the context.

    :param shortened: the contract with the truncated prompt. It has no grammar, which could not start in mid-text.
    :param on_shift: called before that is used.
    """

    def __init__(
        self, node: Node, first: Session, shortened: Contract, opener: Opener, on_shift: Callable[[], None]
    ) -> None:
        super().__init__(node, first, opener)
        self._shortened = shortened
        self._on_shift = on_shift

    async def _generate(self) -> Finish | int:
        finish = await self._relay(self._first)
        if finish in (Finish.LENGTH, Finish.CONTEXT_FULL) and self.reopened:  # The reader has not ended it.
            self._on_shift()
            async with self._open(self._first.leader, self._following(self._shortened)) as session:
                finish = await self._relay(session)
        assert finish is not None
        return finish
