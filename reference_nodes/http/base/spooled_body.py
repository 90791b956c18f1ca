"""Keep the images of a large request body in a temporary file, so that only one at a time is in memory.

Before the JSON is parsed, each long base64 string is replaced by a short *reference*. The image parser claims its
references, and those in ignored content are discarded. If any remain, they were ordinary text, so they are restored and
the body is parsed again.
"""

from __future__ import annotations

import json
import re
import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from tempfile import SpooledTemporaryFile

import trio

from dsdpmodels._vision import MAX_FILE_BYTES
from reference_nodes.http.base.asgi import MAX_BODY, MAX_BODY_IN_MEMORY
from reference_nodes.http.base.errors import ApiError
from reference_nodes.text.image_input import TOO_LARGE, decode_inline

BASE64_START = re.compile(rb'(?<!\\)"(?i:data:[^",]{0,128},)?[A-Za-z0-9+/_\\-]{256}')
OVERLAP_BYTES = 512
"""Longer than any match of that pattern."""
BLOCK_BYTES = 1 << 16
REFERENCE_COST_BYTES = 128
"""What each reference counts against the limit on text, which bounds their number."""
MAX_STRING_BYTES = 2 * MAX_FILE_BYTES
"""Leaves room for base64 and JSON escapes."""

_unclaimed: ContextVar[dict[str, Callable[[], bytes]]] = ContextVar("unclaimed")


def claim_image(text: str) -> Callable[[], bytes] | None:
    """If the text is a reference, return a function that reads its file. That function raises ValueError."""
    return _unclaimed.get({}).pop(text, None)


def discard_references(value: object) -> None:
    """Claim the references in a JSON value that the model will not see, so that they do not count as text."""
    unclaimed = _unclaimed.get({})
    pending = [value]
    while pending and unclaimed:
        item = pending.pop()
        if isinstance(item, str):
            unclaimed.pop(item, None)
        elif isinstance(item, dict | list):
            pending += item.values() if isinstance(item, dict) else item


class SpooledBody:
    """A request body. Beyond :data:`MAX_BODY_IN_MEMORY`, it moves to a file that has no name."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(MAX_BODY_IN_MEMORY)  # noqa: SIM115
        self._lock = threading.Lock()
        self.size = 0

    async def write(self, chunk: bytes) -> None:
        """Append a chunk. Raises :class:`ApiError` if the disk is full."""
        self.size += len(chunk)
        if self.size <= MAX_BODY_IN_MEMORY:
            self._file.write(chunk)
            return
        try:
            await trio.to_thread.run_sync(self._write_to_disk, chunk)
        except OSError as error:
            text = f"Cannot store this request in the temporary directory: {error.strerror}. Send fewer images."
            raise ApiError(413, text, code="too_large") from error

    def _write_to_disk(self, chunk: bytes) -> None:
        self._file.write(chunk)
        self._file.flush()

    def close(self) -> None:
        with suppress(OSError):  # A failed write fails again.
            self._file.close()

    def read(self, start: int, size: int) -> bytes:
        with self._lock:
            self._file.seek(start)
            return self._file.read(size)

    def parse[Result](self, parser: Callable[[bytes], Result]) -> tuple[Result, bytes]:
        """Return the parser's result, and the body without its images. Blocks. Raises :class:`ApiError`."""
        prefix = secrets.token_hex(8)
        spans = {f"{prefix}{index}": span for index, span in enumerate(self._find_strings())}
        while True:
            text = self._with_references(spans)
            unclaimed: dict[str, Callable[[], bytes]] = {key: partial(self._image, span) for key, span in spans.items()}
            token = _unclaimed.set(unclaimed)
            try:
                result = parser(text)
            finally:
                _unclaimed.reset(token)
            if not unclaimed:
                return result, text
            spans = {key: span for key, span in spans.items() if key not in unclaimed}

    def _find_strings(self) -> list[range]:
        """Return the positions of the strings that start like base64, without their quotes."""
        spans: list[range] = []
        position = 0
        num_image_bytes = 0
        while position < self.size - 1:
            _check_text_size(position - num_image_bytes)
            # The block's first byte only shows whether a quote after it is escaped.
            found = BASE64_START.search(self.read(position, BLOCK_BYTES + OVERLAP_BYTES), 1)
            if found is None:
                position += BLOCK_BYTES
                continue
            start = position + found.start() + 1
            position = self._next_quote(start)
            if self.read(position - 1, 1) != b"\\":
                spans.append(range(start, position))
                num_image_bytes += position - start - REFERENCE_COST_BYTES
        return spans

    def _next_quote(self, position: int) -> int:
        while block := self.read(position, BLOCK_BYTES):
            if (offset := block.find(b'"')) >= 0:
                return position + offset
            position += len(block)
        return position

    def _with_references(self, spans: dict[str, range]) -> bytes:
        _check_text_size(self.size - sum(map(len, spans.values())))
        pieces = []
        position = 0
        for reference, span in spans.items():
            pieces += [self.read(position, span.start - position), reference.encode()]
            position = span.stop
        return b"".join([*pieces, self.read(position, self.size - position)])

    def _image(self, span: range) -> bytes:
        if len(span) > MAX_STRING_BYTES:
            raise ValueError(TOO_LARGE)
        try:
            text = json.loads(self.read(span.start - 1, len(span) + 2))
        except ValueError:
            raise ValueError("is not a valid JSON string") from None
        return decode_inline(text)


def _check_text_size(size: int) -> None:
    if size > MAX_BODY:
        raise ApiError(413, f"The body has over {MAX_BODY} bytes besides images, the limit here.", code="too_large")
