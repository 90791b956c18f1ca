"""A client's timeout for leader failover grows with the length of the stream that must be prefilled again."""

from __future__ import annotations

import trio
from trio.testing import MockClock

from dsdproto.roles.client import Client, Committed, Started
from reference_nodes.resume import patience_for
from reference_nodes.sessions import Session
from tests.support.live_nodes import contract


def test_timeout_grows_with_prefill_time() -> None:
    async def main() -> None:
        session = Session(Client(bytes(16), contract(prompt=(1,) * 100), 0, False))
        assert patience_for(session, 30.0) == 30.0
        session.push(Started("m", bytes(32), ""))
        await trio.sleep(40.0)
        session.push(Committed(100, (5,), None))
        await trio.sleep(1000.0)
        session.push(Committed(101, (5,), None))
        assert session.reading == 40.0
        assert patience_for(session, 30.0) == 30.0 + 3 * 40.0

    trio.run(main, clock=MockClock(autojump_threshold=0))
