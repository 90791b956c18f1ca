"""docs/limits.md reckons links with bounds and sizes of the implementation: they are still what it says."""

from __future__ import annotations

import inspect
from pathlib import Path

from dsdplab.simulator.plan.sizes import SEGMENT_BYTES, size_of
from dsdproto.wire.messages import Ping
from reference_nodes.config import VOTING_HEARTBEAT_MS
from reference_nodes.network.discovery import MAX_SERVICES
from reference_nodes.network.peers import Peers

TEXT = (Path(__file__).parents[2] / "docs" / "limits.md").read_text(encoding="utf-8")


def test_bounds_and_sizes_are_those_of_the_implementation() -> None:
    links = inspect.signature(Peers).parameters["max_links"].default
    assert f"a node has {links} at most" in TEXT and f"the {links + 1}th connection" in TEXT
    assert f"remembers {MAX_SERVICES:,} others" in TEXT
    assert VOTING_HEARTBEAT_MS == 1000 and "a heartbeat of one second" in TEXT
    assert f"PING and PONG have {size_of(Ping(sequence=1000)) + SEGMENT_BYTES} bytes each" in TEXT
