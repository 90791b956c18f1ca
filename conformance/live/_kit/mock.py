"""The base class of the mocks that answer a leader by themselves, and what they all check."""

from __future__ import annotations

from collections.abc import Callable

import trio

from conformance.live._kit.peer import Peer
from conformance.live._kit.sessions import Session
from conformance.verdict import Failed
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Assign, Attach


class Mock:
    """A mock that records what it receives, so that a case can wait for it."""

    peer: Peer
    change: trio.Event

    def note(self) -> None:
        self.change.set()
        self.change = trio.Event()

    async def until(self, what: Callable[[], bool], clause: str, said: str, within: float | None = None) -> None:
        """Wait until ``what`` holds; :class:`Failed` if it does not in time. Where the node has said something that
        this mock has not come to yet, it gets as long again: that is not the node's doing."""
        for _ in range(2):
            with trio.move_on_after(self.peer.trial.seconds(within or 5.0)):
                while not what():
                    self.peer.check()
                    await self.change.wait()
                return
            if not self.peer.unread:
                break
        raise Failed(clause, said, timed=True)


def same_contract(assign: Assign | Attach, session: Session) -> None:
    """The contract is handed on unchanged (clause S-12)."""
    if encode_payload(assign.contract) != session.contract_bytes:
        raise Failed("S-12", "the leader altered the contract", session.contract_bytes, encode_payload(assign.contract))
    if assign.session != session.id:
        raise Failed("S-13", "the leader altered the client's session id", session.id, assign.session)
