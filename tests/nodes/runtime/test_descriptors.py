"""When file descriptors run out, new connections wait and nothing else fails."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from dsdproto.commit.records import Forgotten, Founded
from dsdproto.registry import Role
from dsdproto.wire.groups import join_group
from reference_nodes.lifecycle.revocation import Revocation
from reference_nodes.network.accepting import accept_all
from reference_nodes.runtime.descriptors import raise_limit
from reference_nodes.trust import create_identity, init_cluster
from reference_nodes.votes import open_votes
from tests.support.commit_cases import CONTRACT, GROUP, HELLOS
from tests.support.live_nodes import in_trio

resource = pytest.importorskip("resource")


@contextmanager
def exhausted_descriptors() -> Iterator[None]:
    """Exhaust file descriptors, so that open and accept fail."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = os.dup(0)
    os.close(free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@in_trio
async def test_connections_wait_for_a_descriptor(caplog: pytest.LogCaptureFixture) -> None:
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    send, receive = trio.open_memory_channel[bytes](1)

    async def handle(stream: trio.SocketStream) -> None:
        async with stream:
            await send.send(bytes(await stream.receive_some()))

    async with await trio.open_tcp_stream(*listeners[0].socket.getsockname()) as client, trio.open_nursery() as nursery:
        await client.send_all(b"hello")
        with exhausted_descriptors():
            nursery.start_soon(accept_all, listeners, handle, nursery)
            while not caplog.messages:
                await trio.testing.wait_all_tasks_blocked()
        assert await receive.receive() == b"hello"
        nursery.cancel_scope.cancel()
    assert len([text for text in caplog.messages if "cannot accept new connections for now" in text]) == 1


def test_revocation_lookup_is_retried(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    identity = create_identity(init_cluster(tmp_path, "home"), tmp_path, "here")
    node: Any = SimpleNamespace(peers=SimpleNamespace(links={}))
    revocation = Revocation(node, identity)
    with exhausted_descriptors():
        revocation.look()
        revocation.look()
    logged = [text for text in caplog.messages if "revoked.json cannot be read" in text]
    assert len(logged) == len(set(logged)) == 3, "once each for the store, the node's own copy and the authority's"


def test_votes_are_stored_without_a_further_descriptor(tmp_path: Path) -> None:
    journal = open_votes(tmp_path, HELLOS["bob"].node_id)
    journal.load()
    founded = [Founded(session=bytes([n]) * 16, contract=CONTRACT, group=join_group(GROUP)) for n in range(200)]
    with exhausted_descriptors():
        for record in founded:
            journal.append([(Role.VOTER, record)])
        journal.append([(Role.VOTER, Forgotten(session=record.session)) for record in founded])
    journal.close()


def test_the_limit_is_raised_as_far_as_allowed() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    low = min(256, before[0])
    resource.setrlimit(resource.RLIMIT_NOFILE, (low, before[1]))
    try:
        raise_limit()
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        assert hard == before[1] and (soft > 256 or soft == hard)
        raise_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (soft, hard), "never lowered"
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
