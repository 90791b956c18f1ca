"""An engine's request, which can outlive several sessions."""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import count

from dsdproto._durations import backoff
from dsdproto.effects import Effect
from dsdproto.node import NodeMachine
from dsdproto.registry import SESSION_ID_BYTES, Role
from dsdproto.roles._external_verifier import ExternalVerifier
from dsdproto.roles.leader._worker_selection import drafter_offer
from dsdproto.roles.leader.session import DrafterHandle
from dsdproto.wire.messages import MAX_PROMPT, Contract
from reference_nodes.engine.sessions import close_session, leader_of, open_session

FIRST_RETRY_S = 0.25
MAX_RETRY_S = 4.0


class EngineRequest:
    """The tokens of one request, and its current session.

    A drafter that refused or left a session is never attached to it again (D-13). A request that has lost all its
    drafters therefore continues in a new session, with exponential backoff.
    """

    def __init__(self, verifier: ExternalVerifier, machine: NodeMachine, contract: Contract, max_drafters: int) -> None:
        self.contract = contract
        self.tokens = list(contract.prompt)
        """the prompt and the output so far"""
        self.max_length = min(len(contract.prompt) + contract.max_tokens, verifier.offer.max_context)
        self.session = b""
        self.retry_at = 0.0
        self._failures = 0
        self._verifier = verifier
        self._machine = machine
        self._max_drafters = max_drafters
        self._placeholder = next(token for token in count() if token not in contract.stop_tokens)

    def open(self, now: float) -> list[Effect]:
        """Open a session after the tokens so far, and close the previous one."""
        effects = self.close(now)
        contract = self.contract
        if len(self.tokens) > len(contract.prompt):
            # Grammars and penalties would restart at the end of the new prompt, so drafters do without them.
            remaining = self.max_length - len(self.tokens)
            contract = replace(contract, prompt=self._in_vocabulary(self.tokens), max_tokens=remaining, parameters=None)
        self.session = secrets.token_bytes(SESSION_ID_BYTES)
        self._failures += 1
        self.retry_at = now + backoff(self._failures, FIRST_RETRY_S, MAX_RETRY_S)
        return effects + open_session(self._verifier, self.session, contract, self._max_drafters, self._machine, now)

    def extend(self, tokens: Sequence[int], now: float) -> list[Effect]:
        """Append tokens that the engine has sampled."""
        self.tokens += tokens
        return self._machine.perform(Role.VERIFIER, self._verifier.said(self.session, self._in_vocabulary(tokens)), now)

    def close(self, now: float) -> list[Effect]:
        """Close the current session, if there is one."""
        return close_session(self._verifier, self.session, self._machine, now)

    @property
    def wants_drafts(self) -> bool:
        """Whether the request allows drafters, and has not finished."""
        return self._max_drafters > 0 and self.session in leader_of(self._machine).sessions

    @property
    def drafters(self) -> list[DrafterHandle]:
        """The drafters of the current session."""
        state = leader_of(self._machine).sessions.get(self.session)
        return [] if state is None else list(state.drafters.values())

    def draft_context(self, attached: bool = False) -> int:
        """Return the longest context of the connected (or only the ``attached``) drafters, or 0 if there are none."""
        links = leader_of(self._machine).links
        peers = [links[drafter.key[0]] for drafter in self.drafters] if attached else links.values()
        offers = [drafter_offer(peer.up.peer, self.contract) for peer in peers if not peer.up.guest]
        return max((offer.max_context for offer in offers if offer is not None), default=0)

    def should_reopen(self, now: float) -> bool:
        """Return whether a retry is due, and a new session could get a drafter where this one has none."""
        if now < self.retry_at or self.drafters or not self.wants_drafts:
            return False
        return len(self.tokens) < min(self.draft_context(), MAX_PROMPT)

    def _in_vocabulary(self, tokens: Sequence[int]) -> tuple[int, ...]:
        """Replace the ids of a padded output head. Drafts are only hints, so the engine's output is unaffected."""
        size = self.contract.vocabulary_size
        return tuple([token if token < size else self._placeholder for token in tokens])


def reopen_one(requests: Iterable[EngineRequest], now: float) -> list[Effect]:
    """Reopen the request that has been due for longest. One per engine step bounds the time spent hashing prompts."""
    due = [request for request in requests if request.should_reopen(now)]
    return min(due, key=lambda request: request.retry_at).open(now) if due else []
