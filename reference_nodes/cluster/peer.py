"""What a node knows of a linked one."""

from __future__ import annotations

from dataclasses import dataclass

from dsdproto.wire.messages import Hello, PeerReport


@dataclass(frozen=True, slots=True)
class Peer:
    """A linked node. ``report`` has only what its certificate allows, and is None until the first one arrives."""

    hello: Hello
    report: PeerReport | None
    limited: bool = False
    """whether its certificate limits its roles"""
