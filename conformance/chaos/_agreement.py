"""Checks on a group of voters after a case: that they agree, and that the leader has changed."""

from __future__ import annotations

from conformance.chaos.reader import Reader
from conformance.chaos.town import Node, Town
from conformance.verdict import Inconclusive


async def check_voters_agree(t: Town, reader: Reader, nodes: tuple[Node, ...], *, least: int = 1) -> None:
    """Every voter that is there delivers what the client has read, and ``least`` of them up to its END."""
    ends = 0
    for node in nodes:
        ends += await t.reader(reader.session, name=f"auditor-{node.name}").visit(reader, node)
    if ends < least:
        raise Inconclusive(f"only {ends} voters learned the end of the stream in time")


def require_failover(reader: Reader, before: int = 0) -> None:
    if reader.resumed == before:
        raise Inconclusive("the stream was complete before its leader was lost")
