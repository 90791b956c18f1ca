"""Enforce a reasoning budget above the wire: end the session, close the reasoning, and answer in a new session.

The new session's prompt is the old one plus the response so far, which the verifier has in its prefix cache.
"""

from __future__ import annotations

from dsdproto.registry import Finish
from dsdproto.wire.logprobs import Logprob
from dsdproto.wire.messages import Contract
from reference_nodes.running import Node
from reference_nodes.sessions import Session
from reference_nodes.text.response.budget import ReasoningBudget
from reference_nodes.text.response.chained_session import ChainedSession, Opener

MAX_CLOSINGS = 3
"""A model that reopens its reasoning this often ends with the finish reason `length`."""


class BudgetSession(ChainedSession):
    """A response whose reasoning is closed when ``budget`` is used up.

    :param answering: the contract of ``first``, with a grammar for only the text after the reasoning.
    """

    def __init__(self, node: Node, first: Session, budget: ReasoningBudget, answering: Contract, opener: Opener):
        super().__init__(node, first, opener)
        self._budget = budget
        self._answering = answering

    async def _generate(self) -> Finish | int:
        session = self._first
        finish = await self._relay(session, self._budget)
        for attempt in range(MAX_CLOSINGS):
            if finish is not None:
                break
            if not self.reopened:  # The reader has called `end_session`.
                return Finish.CLOSED
            if closing := self._budget.close(self.contract.max_tokens, again=attempt > 0):
                logprobs = () if self.client.logprobs is None else (Logprob(0),) * len(closing)
                self._push_block(closing, None, logprobs)
            if len(self.tokens) == self.contract.max_tokens:
                break
            # The same leader knows where the prefix is cached, and accepts a continuation even while it drains.
            async with self._open(session.leader, self._following(self._answering)) as session:
                finish = await self._relay(session, self._budget)
        return Finish.LENGTH if finish is None else finish
