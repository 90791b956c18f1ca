"""The retry loop that finishes a request after the loss of its leader or verifier, before or during the response.

It has the model loaded elsewhere if necessary, and requests the rest of the stream in a new session (clause S-20).
Once voters hold a `quorum` session, :mod:`reference_nodes.resume` continues it instead.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace

import trio

from dsdproto.effects import DownCause, Effect
from dsdproto.errors import LocalError
from dsdproto.node import NodeMachine
from dsdproto.registry import SESSION_ID_BYTES, CommitProfile, ErrorCode, Feature, Role
from dsdproto.roles.client import Clients, ClientState, Failed, Interrupted
from dsdproto.wire.messages import Contract, ModelOffer
from reference_nodes._polling import next_poll
from reference_nodes.resume import keep_going
from reference_nodes.running import Node
from reference_nodes.sessions import RESUMABLE, NoLeader, Session, continuation_contract

MAX_RECONNECTS = 5
"""Losses in a row without a new token. A request that crashes its machine must not be sent forever."""
POLL_INTERVAL_S = 0.5
LOAD_DELAY_S = 2.0
"""Seconds without a token before the model is loaded elsewhere. A link that was only reset is back by then."""
LAYERS_TIMEOUT_S = 600.0
"""Maximum seconds by which loading the lost layers of a split model postpones the deadline."""
TRANSIENT = (ErrorCode.MODEL_UNAVAILABLE, ErrorCode.OVERLOADED, ErrorCode.QUORUM_UNAVAILABLE)
"""Refusals that do not end a recovery, because the cluster may still be adapting to the loss."""

Loader = Callable[[str], Awaitable[None]]
"""Returns once some machine serves the named model, or none can load it. It raises nothing."""


@dataclass
class RetryLoop:
    """Owns every failure of one session. See :func:`reference_nodes.client.open_session` for the parameters."""

    node: Node
    session: Session
    features: Collection[Feature]
    patience: float
    cut_for: float
    load: Loader | None
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    _offers: Collection[ModelOffer] = ()
    """the first leader's offers, which identify its weights for other engines"""
    _num_losses: int = 0
    _position: int = 0
    _stalled_s: float = 0
    """seconds since the last token, excluding loads and any time in which this process was paused"""
    _load_failed_with: set[bytes] | None = None
    """the peers with which a slow load last failed"""

    async def open(self, link: int) -> None:
        """Send OPEN on a link. Raises NoLeader if the link is gone and the session is not retried."""
        session = self.session

        def send(machine: NodeMachine, now: float) -> list[Effect]:
            try:
                channel = machine.channel(link)
            except LocalError as error:
                text = "the link to the leader was lost before the session could be opened"
                if not session.reopened and not self._num_losses:
                    raise NoLeader(f"{text}.") from error
                session.push(Failed(None, "E-4", text, cause=DownCause.RESET))
                return []
            up = machine.links[link]
            session.leader = up.peer.node_id
            if session.opened is None:
                self._offers = up.peer.models
            clients = machine.roles[Role.CLIENT]
            assert isinstance(clients, Clients)
            return machine.perform(Role.CLIENT, clients.open(session.client, link, channel, up.features), now)

        await self.node.host.call(send)

    async def run(self) -> None:
        """Run until the session is over, or :attr:`scope` is cancelled."""
        session = self.session
        is_resuming = False
        with self.scope:
            async with trio.open_nursery() as nursery:
                with suppress(trio.BrokenResourceError):  # The node has stopped.
                    while not session.over:
                        if session.client.chain.position > self._position:
                            self._position = session.client.chain.position
                            self._stalled_s = 0
                            self._load_failed_with = None
                            self._num_losses = 0
                        if session.cut is not None:
                            await self._recover(session.cut)
                        elif session.client.state is ClientState.INTERRUPTED and not is_resuming:
                            is_resuming = True
                            nursery.start_soon(keep_going, self.node, session, self.patience, self.cut_for)
                        else:
                            await self._load_if_lost()  # A leader waits for a verifier without saying so (L-4).
                            await self._poll(session.wait_for_failure)

    def _timeout_s(self, failure: Failed) -> float | None:
        """Return how long a failure is retried. 0 tries only the machines that are there, and None does not retry."""
        if failure.cause is not None and self._is_quorum:
            return self.patience
        if failure.cause is DownCause.TIMED_OUT:
            return self.cut_for
        if failure.code == ErrorCode.VERIFIER_LOST and self._num_losses and not self.node.has_lost(self._model):
            return None  # The verifier is still there, so the request itself makes it fail.
        if failure.cause in RESUMABLE or failure.code == ErrorCode.VERIFIER_LOST:
            return min(self.patience, self.cut_for)
        if self.cut_for and (failure.cause is DownCause.CLOSED or failure.code == ErrorCode.MODEL_UNAVAILABLE):
            return 0
        return None

    async def _recover(self, failure: Failed) -> None:
        """Return when a leader has accepted the rest of the request, has been lost too, or the session has failed."""
        session = self.session
        if (timeout_s := self._timeout_s(failure)) is None:
            return session.fail(failure)
        self._num_losses += 1
        if self._num_losses > MAX_RECONNECTS:
            return session.fail(replace(failure, text=f"{failure.text}, {self._num_losses} times without a new token"))
        if session.opened is not None:
            session.push(Interrupted(failure.text, failure.cause))
        deadline = self._stalled_s + timeout_s
        lost = session.leader
        started = session.opened
        contract = session.contract
        if started is not None:
            contract = continuation_contract(contract, started, session.tokens, session.client.receipt)
        any_leader = started is None or contract.profile is not None  # It checks the profile itself (clause S-14).
        while session.cut is not None:
            await self._load_if_lost(at_once=self._stalled_s >= deadline or failure.cause is DownCause.TIMED_OUT)
            links = self.node.leaders_for(
                self._model, started, lost, self.features, self._offers, any_leader, voting=self._is_quorum
            )
            if lost and failure.code == ErrorCode.MODEL_UNAVAILABLE and self._model not in self.node.targets():
                links = [link for link in links if link != self.node.link_to(lost)]  # It would only refuse again.
            for link in links:
                if session.cut is None or not await self._is_refused(link, contract, lost):
                    return None
            if timeout_s and self._is_loading_layers() and self._stalled_s < LAYERS_TIMEOUT_S:
                deadline = self._stalled_s + timeout_s
            if session.cut is not None and self._stalled_s >= deadline:
                waited = f"; it did not come back in {timeout_s:g} s" if timeout_s else ""
                return session.fail(replace(failure, text=failure.text + waited))
            await self._poll(self.node.peers.wait_for_change)
        return None

    async def _is_refused(self, link: int, contract: Contract, lost: bytes | None) -> bool:
        """Request the rest of the stream. Return whether the leader refuses what it or another may accept later."""
        session = self.session
        old = session.client
        accepted = session.last_opened
        fresh_id = os.urandom(SESSION_ID_BYTES)  # Voters may hold the old one.
        self.node.book.sessions[fresh_id] = self.node.book.sessions.pop(old.session)
        session.go_on(replace(old, session=fresh_id, contract=contract, state=ClientState.IDLE, drafters={}, at=None))
        await self.open(link)
        while session.client.state is ClientState.OPENING:
            await session.change()
        if session.cut is None or session.cut.code is None or session.last_opened is not accepted:
            return False
        # If the request was valid for the lost leader, any other refusal is only about this leader.
        return session.cut.code in TRANSIENT or (accepted is not None and session.leader != lost)

    @property
    def _is_quorum(self) -> bool:
        return self.session.contract.commit_profile == CommitProfile.QUORUM

    @property
    def _model(self) -> str:
        return (self.session.opened or self.session.contract).model

    async def _load_if_lost(self, at_once: bool = False) -> None:
        if self.load is None or not (at_once or self._stalled_s >= LOAD_DELAY_S) or not self.node.has_lost(self._model):
            return
        if self._load_failed_with != self._peers():
            start = trio.current_time()
            await self.load(self._model)
            # Repeating it with the same machines would postpone the deadline again and again.
            if self.node.has_lost(self._model) and trio.current_time() > start + POLL_INTERVAL_S:
                self._load_failed_with = self._peers()

    def _is_loading_layers(self) -> bool:
        members = [self.node.placement, *(peer.report.node for peer in self.node.reports.peers() if peer.report)]
        return any(x and x.desired and x.desired.name == self._model and x.holds and not x.ready for x in members)

    def _peers(self) -> set[bytes]:
        return {link.peer_id for link in self.node.links_to()}

    async def _poll(self, wait: Callable[[], Awaitable[None]]) -> None:
        start = trio.current_time()
        with trio.move_on_at(next_poll(POLL_INTERVAL_S)):
            await wait()
        self._stalled_s += min(trio.current_time() - start, POLL_INTERVAL_S)
