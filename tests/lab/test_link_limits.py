"""The connection limits and message sizes in docs/reference/networking.md match the implementation."""

from __future__ import annotations

import inspect

from dsdplab.simulator.plan.sizes import SEGMENT_BYTES, size_of
from dsdproto.wire.messages import Ping
from reference_nodes.config import VOTING_HEARTBEAT_MS
from reference_nodes.network.discovery import MAX_SERVICES
from reference_nodes.network.peers import Peers
from tests.support.manual import section

TEXT = section("reference/networking.md", "Large and multi-region clusters")


def test_bounds_and_sizes_are_those_of_the_implementation() -> None:
    links = inspect.signature(Peers).parameters["max_links"].default
    assert f"A node accepts {links} connections" in TEXT
    assert f"remembers {MAX_SERVICES:,} announced nodes" in TEXT
    assert VOTING_HEARTBEAT_MS == 1000 and "a heartbeat of one second" in TEXT
    assert f"PING and PONG are {size_of(Ping(sequence=1000)) + SEGMENT_BYTES} bytes each" in TEXT
