"""Send and receive the messages of a `dsdp-weights/1` connection (clause WT-1)."""

from __future__ import annotations

from collections import deque
from typing import Any

import trio

from dsdproto._send_queue import STALL_TIMEOUT_S, WRITE_BYTES
from dsdproto.errors import PeerError
from dsdproto.registry import CHUNK_BYTES, ErrorCode
from dsdproto.wire.codec import decode_message, encode_message
from dsdproto.wire.frames import Frame, FrameDecoder
from dsdproto.wire.messages import Range

STREAM_ERRORS = (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError)


class MessageStream:
    """All methods raise :data:`STREAM_ERRORS`. A message may take any time while it makes progress (clause FC-3)."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        # Freeing a large block raises glibc's trim threshold. Otherwise each copy of a chunk faults in fresh pages.
        bytes(16 * CHUNK_BYTES)
        self._stream = stream
        self._decoder = FrameDecoder()
        self._frames: deque[Frame] = deque()

    async def send(self, message: object) -> None:
        frame = memoryview(encode_message(0, message))
        for start in range(0, len(frame), WRITE_BYTES):
            with trio.fail_after(STALL_TIMEOUT_S):
                await self._stream.send_all(frame[start : start + WRITE_BYTES])

    async def receive(self, *kinds: type) -> Any:
        """Return the next message. Raises PeerError if it is invalid, or not one of ``kinds``."""
        message, received = None, 0
        with trio.fail_after(STALL_TIMEOUT_S) as timeout:
            while message is None:
                while not self._frames:
                    if not (data := await self._stream.receive_some(CHUNK_BYTES)):
                        raise trio.BrokenResourceError
                    self._frames.extend(self._decoder.feed(bytes(data)))
                    if (received := received + len(data)) >= WRITE_BYTES:
                        timeout.relative_deadline, received = STALL_TIMEOUT_S, 0
                frame = self._frames.popleft()
                message = decode_message(frame)
        if frame.channel != 0 or not isinstance(message, kinds):
            text = f"{type(message).__name__} is not expected on channel {frame.channel}"
            raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "WT-1", text, message_type=frame.type)
        return message

    async def send_bytes(self, data: bytes) -> None:
        for offset in range(0, len(data), CHUNK_BYTES):
            await self.send(Range(data=data[offset : offset + CHUNK_BYTES]))

    async def receive_bytes(self, size: int) -> bytes:
        """Return what the peer has passed to :meth:`send_bytes`. Raises PeerError (clause EN-2)."""
        chunks = []
        for offset in range(0, size, CHUNK_BYTES):
            chunks.append((await self.receive(Range)).data)
            if len(chunks[-1]) != min(CHUNK_BYTES, size - offset):
                raise PeerError(ErrorCode.MESSAGE_INVALID, "EN-2", "a RANGE has the wrong length")
        return b"".join(chunks)
