"""Summarizes how a failed live case ended: what the suite sent last, and how the node responded."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from conformance._formatting import name_of, shown
from conformance.wirelog import Direction, Entry
from dsdproto.errors import PeerError
from dsdproto.registry import FRAME_HEADER_BYTES, GREASE_TYPES, MessageType
from dsdproto.wire.codec import decode_message
from dsdproto.wire.frames import Frame
from dsdproto.wire.schema import MESSAGES

MAX_PEERS = 3
MAX_CHARACTERS = 200  # Per message shown.
_BACKGROUND = {MessageType.PING, MessageType.PONG, MessageType.CAPACITY, *GREASE_TYPES}


def last_messages(entries: Sequence[Entry]) -> list[str]:
    """Return the last message and its response for the mock peers that were active last, the latest at the end."""
    by_peer: dict[str, list[Entry]] = {}
    for entry in entries:
        if entry.data and not entry.door and not _is_background(entry):  # Skip adapter calls and routine frames.
            by_peer[entry.peer] = [*by_peer.pop(entry.peer, []), entry]
    return [line for peer in list(by_peer)[-MAX_PEERS:] for line in _exchange(peer, by_peer[peer])]


def _exchange(peer: str, entries: list[Entry]) -> Iterator[str]:
    sent = [index for index, entry in enumerate(entries) if entry.direction is Direction.SENT]
    responses = entries[sent[-1] + 1 :] if sent else entries
    yield f"{peer} last sent: {_describe(entries[sent[-1]]) if sent else 'nothing recently'}"
    # The node may have closed the connection before the suite's last message.
    fatal = [entry for entry in entries if entry.direction is Direction.RECEIVED and _is_fatal(entry)]
    errors = [entry for entry in responses if _frame(entry).type == MessageType.ERROR]
    chosen = fatal or errors or responses
    yield f"{peer} received:  {_describe(chosen[-1]) if chosen else 'no response'}"


def _frame(entry: Entry) -> Frame:
    """Return the first frame of an entry, however incomplete."""
    header = entry.data[:FRAME_HEADER_BYTES].ljust(FRAME_HEADER_BYTES, b"\0")
    end = FRAME_HEADER_BYTES + int.from_bytes(header[:3])
    return Frame(header[3], int.from_bytes(header[4:]), entry.data[FRAME_HEADER_BYTES:end])


def _is_fatal(entry: Entry) -> bool:
    frame = _frame(entry)
    return frame.type == MessageType.ERROR and frame.channel == 0


def _is_background(entry: Entry) -> bool:
    """Return whether this is routine traffic. A remark marks a frame that is the subject of its case."""
    return _frame(entry).type in _BACKGROUND and not entry.text


def _describe(entry: Entry) -> str:
    remark = f" ({entry.text})" if entry.text else ""
    if entry.size < FRAME_HEADER_BYTES:
        return f"the bytes {entry.data.hex()}{remark}"
    frame = _frame(entry)
    name = name_of(MESSAGES[frame.type]) if frame.type in MESSAGES else f"type {frame.type:#04x}"
    try:
        message = decode_message(frame)
    except PeerError:
        message = None
    content = f"payload {shown(frame.payload)}" if message is None else shown(message).removeprefix(name).strip()
    text = f"{name} on channel {frame.channel}{remark}: {content or 'no fields'}"
    return text if len(text) <= MAX_CHARACTERS else f"{text[:MAX_CHARACTERS]}..."
