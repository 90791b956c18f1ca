"""Counts what crosses a link: messages by type, bytes of frames, and beneath them bytes on the wire."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from dsdproto.registry import MessageType
from dsdproto.wire.frames import FrameCount
from reference_nodes.network.transport import WireCount

_NAMES = {int(type_): type_.name for type_ in MessageType}


@dataclass(slots=True)
class Traffic:
    """Both directions of one link. Bytes on the wire hold TLS records and the TLS handshake, frames neither."""

    wire: WireCount = field(default_factory=WireCount)
    handshake: WireCount | None = None
    """the part of ``wire`` before the first frame; None: not seen"""
    received: FrameCount = field(default_factory=FrameCount)
    sent: FrameCount = field(default_factory=FrameCount)

    def document(self) -> dict[str, Any]:
        """For the status document."""
        handshake = self.handshake
        return {
            "frame_bytes": {"received": self.received.bytes, "sent": self.sent.bytes},
            "wire_bytes": {"received": self.wire.received, "sent": self.wire.sent, "writes": self.wire.writes},
            "tls_handshake_bytes": None
            if handshake is None
            else {"received": handshake.received, "sent": handshake.sent},
            "messages": {"received": _by_name(self.received.messages), "sent": _by_name(self.sent.messages)},
        }


def _by_name(messages: Counter[int]) -> dict[str, int]:
    return {_NAMES.get(code, f"{code:#04x}"): count for code, count in sorted(messages.items())}
