"""Runs a live check against a node of its own, for cases that need a particular `config`."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from conformance.chaos.town import Node
from conformance.live._kit.harness import LiveHarness, Site, live_trial
from conformance.reach.dial import Dial


def connected_to(node: Node) -> AbstractAsyncContextManager[LiveHarness]:
    """Return what a level 3 case receives, for a running node."""
    assert node.address is not None
    return live_trial(node.town.trial, Site(Dial(*node.address, node.town.pool.authority)))
