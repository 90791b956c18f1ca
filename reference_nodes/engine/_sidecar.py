"""The open requests of ``dsdp sidecar``. Each one is a session whose verifier is the engine."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import partial

import trio

from dsdproto.effects import Effect
from dsdproto.errors import DsdpError
from dsdproto.node import NodeMachine
from dsdproto.registry import SESSION_ID_BYTES, Role
from dsdproto.roles._external_verifier import ExternalVerifier
from dsdproto.session import chain_of
from reference_nodes.engine._sessions import best_chain, close_session, open_session
from reference_nodes.engine.drafts import Request
from reference_nodes.engine.process import contract_of
from reference_nodes.http._errors import ApiError, invalid
from reference_nodes.running import Node


@dataclass(frozen=True, slots=True)
class Update:
    """The tokens that an engine has sampled for a request. ``position`` is the index of the first, prompt included."""

    request_id: str
    position: int
    tokens: list[int]


@dataclass(slots=True)
class _OpenRequest:
    session: bytes
    tokens: list[int]
    """the prompt and the output so far"""
    expires_at: float


class Sidecar:
    """Supplies drafts for an engine's requests.

    :param verifier: the verifier role of ``node``.
    :param idle_timeout_s: a request without a step for this long is forgotten.
    """

    def __init__(self, node: Node, verifier: ExternalVerifier, idle_timeout_s: float) -> None:
        self.offer = verifier.offer
        self._node = node
        self._verifier = verifier
        self._idle_timeout_s = idle_timeout_s
        self._requests: dict[str, _OpenRequest] = {}

    def counts(self) -> dict[str, int]:
        """Return the numbers of open requests, and of connected drafters with the target's vocabulary."""
        wanted = (Role.DRAFTER, self.offer.vocabulary_digest)
        num_drafters = sum(
            any((offer.role, offer.vocabulary_digest) == wanted for offer in link.peer.models)
            for link in self._node.links_to(Role.DRAFTER)
            if link.peer is not None
        )
        return {"requests": len(self._requests), "drafters": num_drafters}

    async def begin(self, request: Request) -> str:
        """Open a request and return its id. Raises ApiError if it is invalid, or if too many are open."""
        if len(self._requests) >= self._node.config.leader.max_sessions:
            text = "Too many requests are open. Decode without drafts, or raise --max-sessions."
            raise ApiError(503, text, code="overloaded")
        self._check_length("prompt", len(request.prompt) + 1)
        try:
            contract = contract_of(asdict(request), self.offer)
            chain_of(contract)  # Checks the ranges of the wire format.
        except DsdpError as error:
            raise ApiError(400, f"The request is invalid: {error}.", code="invalid_value") from error
        request_id = secrets.token_hex(16)  # Not the session id, which drafters and status output reveal.
        session = secrets.token_bytes(SESSION_ID_BYTES)
        self._requests[request_id] = _OpenRequest(session, list(request.prompt), self._deadline())
        await self._node.host.call(partial(open_session, self._verifier, session, contract, request.max_drafters))
        return request_id

    async def step(self, updates: Sequence[Update], wait_s: float, min_drafts: int) -> list[tuple[int, ...] | ApiError]:
        """Record sampled tokens, and return the drafts or the error of each update.

        :param wait_s: how long to wait until each request has ``min_drafts`` drafts.
        """
        sessions: dict[int, bytes] = {}
        errors: dict[int, ApiError] = {}

        def apply(machine: NodeMachine, now: float) -> list[Effect]:
            effects: list[Effect] = []
            for index, update in enumerate(updates):
                try:
                    sessions[index], new_tokens = self._extend(update)
                except ApiError as error:
                    errors[index] = error
                    continue
                effects += machine.perform(Role.VERIFIER, self._verifier.said(sessions[index], new_tokens), now)
            return effects

        host = self._node.host
        await host.call(apply)
        if wait_s:
            with trio.move_on_after(wait_s):
                while self.counts()["drafters"] and any(self._lacks(each, min_drafts) for each in sessions.values()):
                    await host.until_message(host.messages)
        return [errors.get(index) or self._drafts(sessions[index]) or () for index in range(len(updates))]

    async def end(self, request_id: str) -> None:
        """Forget a request, if it is open."""
        if request := self._requests.pop(request_id, None):
            await self._node.host.call(partial(close_session, self._verifier, request.session))

    async def expire_requests(self) -> None:
        """Forget abandoned requests, until cancelled."""
        while True:
            oldest = min(self._requests, key=lambda key: self._requests[key].expires_at, default=None)
            deadline = self._deadline() if oldest is None else self._requests[oldest].expires_at
            if oldest is not None and deadline <= trio.current_time():
                await self.end(oldest)
            await trio.sleep_until(deadline)

    def _extend(self, update: Update) -> tuple[bytes, list[int]]:
        """Return the session and its new tokens. Known tokens may be repeated, so that a retry is harmless."""
        request = self._requests.get(update.request_id)
        if request is None:
            text = "This request has ended or expired. Begin a new one, with all tokens so far as its prompt."
            raise ApiError(404, text, param="id", code="request_not_found")
        known = request.tokens[update.position :]
        if update.position > len(request.tokens) or update.tokens[: len(known)] != known:
            text = f"and `tokens` do not continue the {len(request.tokens)} tokens that this request has."
            raise invalid("position", text, "position_mismatch")
        self._check_length("tokens", update.position + len(update.tokens))
        new_tokens = update.tokens[len(known) :]
        request.tokens += new_tokens
        request.expires_at = self._deadline()
        return request.session, new_tokens

    def _check_length(self, field: str, length: int) -> None:
        if length > self.offer.max_context:
            text = f"needs a context of {length} tokens, but --max-context is {self.offer.max_context}."
            raise invalid(field, text, "context_length_exceeded")

    def _drafts(self, session: bytes) -> tuple[int, ...] | None:
        chain = best_chain(self._verifier, session, self._verifier.max_nodes, self._node.host.machine)
        return None if chain is None else chain[1]

    def _lacks(self, session: bytes, min_drafts: int) -> bool:
        drafts = self._drafts(session)
        return drafts is not None and len(drafts) < min(min_drafts, self._verifier.max_nodes)

    def _deadline(self) -> float:
        return trio.current_time() + self._idle_timeout_s
