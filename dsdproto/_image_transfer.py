"""Fetch a request's image embeddings from the peer before a role's state machine sees it (clauses IM-3 to IM-5).

The receiver of an OPEN, ASSIGN or ENLIST holds it back and requests the missing embeddings on its channel. A link
fetches for several channels at a time, so that a small image does not wait for a large one. A channel that needs the
same image as an earlier one waits, and then finds it in the cache.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from math import inf

from dsdproto._images import digest_of, in_range
from dsdproto.effects import Key, Received, Refuse, Send, SetTimer, Speaker
from dsdproto.errors import PeerError
from dsdproto.registry import DEFAULT_RETENTION_S, IMAGE_CHUNK_BYTES, MAX_IMAGE_BYTES, ErrorCode, Feature, Scope
from dsdproto.wire.messages import Assign, Enlist, Image, ImageData, ImageRequest, Open, Progress

TIMER = ("images", None)
WITH_ROWS = (Open, Assign, Enlist)
"""Opening messages whose receiver needs the embeddings. Drafters do not."""
WINDOW = 8
"""Maximum unanswered requests per channel."""
MAX_CONCURRENT = 8
"""Maximum downloads in progress per link."""
PROGRESS_INTERVAL_S = 5.0
STALL_TIMEOUT_S = 30.0
MAX_CACHE_BYTES = 2 * MAX_IMAGE_BYTES
MAX_CACHE_ENTRIES = 1024
MAX_LINK_BYTES = 8 * MAX_IMAGE_BYTES
"""Maximum bytes of embeddings across all open channels of one link."""
MAX_DEFERRED = 256
"""Messages that may arrive on a channel while its embeddings are incomplete."""


@dataclass(slots=True)
class _Download:
    opening: Open | Assign | Enlist
    report_at: float
    """when PROGRESS is due next; infinite unless the opener is a leader that supports it"""
    deferred: list[Received] = field(default_factory=list)
    complete: dict[Image, bytes] = field(default_factory=dict)
    """embeddings by :func:`_identity`"""
    buffer: bytearray = field(default_factory=bytearray)
    """received part of the image that the oldest request is for"""
    unsent: deque[tuple[Image, int]] = field(default_factory=deque)  # (image, byte offset) per chunk
    unanswered: deque[tuple[Image, int]] = field(default_factory=deque)  # (image, length in bytes) per chunk
    deadline: float | None = None
    """None while it waits for an earlier download on its link"""

    @property
    def domain(self) -> bytes | None:
        """The cache namespace of its embeddings, or None if they must not be cached (clause IM-5)."""
        if isinstance(self.opening, Open):
            return None if self.opening.domain == bytes(32) else self.opening.domain or b""
        return self.opening.domain if isinstance(self.opening, Assign) else None

    def overlaps(self, other: _Download) -> bool:
        """Return whether both need the same image."""
        digests = {image.digest for image in other.opening.contract.images or ()}
        return any(image.digest in digests for image in self.opening.contract.images or ())


@dataclass(slots=True)
class ImageTransfer(Speaker):
    """One node's uploads and downloads, keyed by (link, channel). Does no I/O.

    After each call, run :meth:`advance` and collect the sends, refusals and timers queued in ``out``.
    """

    max_retention_s: float = DEFAULT_RETENTION_S
    """the operator's limit for cached prefixes, which also applies to embeddings"""
    downloads: dict[Key, _Download] = field(default_factory=dict)
    _uploads: dict[Key, tuple[Image, ...]] = field(default_factory=dict)
    _allowance: dict[Key, int] = field(default_factory=dict)
    """bytes that the peer may still request"""
    _reserved: dict[Key, int] = field(default_factory=dict)
    _cache: dict[tuple[int, bytes, Image], tuple[bytes, float]] = field(default_factory=dict)
    """(link, cache namespace, image) -> (embeddings, expiry), least recently used first"""
    _timer: float | None = None

    def offer(self, key: Key, images: tuple[Image, ...]) -> None:
        """Serve requests for ``images`` on a channel that this node has opened."""
        self._uploads[key] = images
        self._allowance[key] = sum([image.size for image in images])

    def close(self, key: Key) -> None:
        """Forget a closed channel."""
        for table in (self.downloads, self._uploads, self._allowance, self._reserved):
            table.pop(key, None)

    def link_down(self, link: int) -> None:
        for key in (*self._uploads, *self._reserved):
            if key[0] == link:
                self.close(key)
        self._cache = {name: entry for name, entry in self._cache.items() if name[0] != link}

    def clear_cache(self) -> None:
        self._cache = {}

    def intercepts(self, event: Received) -> bool:
        """Return whether ``event`` goes to :meth:`receive` instead of a role."""
        message = event.message
        if type(message) in WITH_ROWS:
            return any(image.data is None for image in message.contract.images or ())
        return type(message) in (ImageRequest, ImageData) or (event.link, event.channel) in self.downloads

    def receive(self, event: Received, now: float, features: Collection[int] = ()) -> None:
        """Handle an intercepted message that does not close its channel. Raises PeerError to refuse it.

        :param features: those of the message's link.
        """
        key = (event.link, event.channel)
        message = event.message
        if isinstance(message, WITH_ROWS):
            reports = isinstance(message, Assign) and Feature.PROGRESS in features
            self._enqueue(key, _Download(message, now + PROGRESS_INTERVAL_S if reports else inf))
        elif isinstance(message, ImageRequest):
            self._serve(key, message)
        elif isinstance(message, ImageData):
            self._store(key, message.data, now)
            self._report_progress(event.link, now)
        elif len(self.downloads[key].deferred) < MAX_DEFERRED:
            self.downloads[key].deferred.append(event)
        else:
            raise PeerError(ErrorCode.OVERLOADED, "IM-3", "too many messages arrived before the image rows")

    def timer_fired(self, now: float) -> None:
        self._timer = None
        self._cache = {name: entry for name, entry in self._cache.items() if now < entry[1]}

    def advance(self, now: float) -> list[Received]:
        """Apply timeouts and send requests. Return the held messages of the channels whose download is complete."""
        ready: list[Received] = []
        active: dict[int, list[_Download]] = {}
        for key, download in list(self.downloads.items()):
            earlier = active.setdefault(key[0], [])
            if download.deadline is None:
                if len(earlier) >= MAX_CONCURRENT or any(map(download.overlaps, earlier)):
                    continue
                download.deadline = now + STALL_TIMEOUT_S
                self._plan(key[0], download)
            if not (download.unsent or download.unanswered):
                ready += self._finish(key, download, now)
            elif now >= download.deadline:
                text = f"no image rows arrived for {STALL_TIMEOUT_S:g} s"
                self.out.append(Refuse(*key, PeerError(ErrorCode.CONTRACT_INVALID, "IM-3", text)))
                self.close(key)
            else:
                self._request(key, download)
                earlier.append(download)
        deadlines = [each.deadline for each in self.downloads.values() if each.deadline is not None]
        due = min([*deadlines, *[expiry for _, expiry in self._cache.values()]], default=None)
        if due is not None and (self._timer is None or due < self._timer):
            self._timer = due
            self.out.append(SetTimer(TIMER, due))
        return ready

    def _report_progress(self, link: int, now: float) -> None:
        """Keep a leader waiting while its images arrive. The time that they take depends on the link (clause FC-5)."""
        for key, download in self.downloads.items():
            if key[0] == link and now >= download.report_at:
                download.report_at = now + PROGRESS_INTERVAL_S
                self.out.append(Send(*key, Progress(place=0, computed=0)))

    def _enqueue(self, key: Key, download: _Download) -> None:
        size = sum([image.size for image in download.opening.contract.images or ()])
        used = sum([count for other, count in self._reserved.items() if other[0] == key[0]])
        if used + size > MAX_LINK_BYTES:
            text = f"this peer's sessions already hold {used} bytes of image rows; the limit is {MAX_LINK_BYTES}"
            raise PeerError(ErrorCode.OVERLOADED, "IM-3", text)
        self._reserved[key] = size
        self.downloads[key] = download

    def _plan(self, link: int, download: _Download) -> None:
        for image in dict.fromkeys(map(_identity, download.opening.contract.images or ())):
            if download.domain is not None and (entry := self._cache.get((link, download.domain, image))):
                download.complete[image] = entry[0]
            else:
                download.unsent += [(image, offset) for offset in range(0, image.size, IMAGE_CHUNK_BYTES)]

    def _request(self, key: Key, download: _Download) -> None:
        while download.unsent and len(download.unanswered) < WINDOW:
            image, offset = download.unsent.popleft()
            length = min(IMAGE_CHUNK_BYTES, image.size - offset)
            download.unanswered.append((image, length))
            self.out.append(Send(*key, ImageRequest(digest=image.digest, offset=offset, length=length)))

    def _serve(self, key: Key, request: ImageRequest) -> None:
        if key not in self._uploads:
            raise _error(ErrorCode.MESSAGE_UNEXPECTED, "IM-3", "this channel has no image rows to request")
        data = next((image.data for image in self._uploads[key] if image.digest == request.digest), None)
        end = request.offset + request.length
        self._allowance[key] -= request.length
        if data is None or end > len(data) or self._allowance[key] < 0:
            raise _error(ErrorCode.MESSAGE_INVALID, "IM-3", "IMAGE_REQUEST goes beyond the images of this contract")
        self.out.append(Send(*key, ImageData(data=data[request.offset : end])))

    def _store(self, key: Key, data: bytes, now: float) -> None:
        download = self.downloads.get(key)
        if download is None or not download.unanswered:
            raise _error(ErrorCode.MESSAGE_UNEXPECTED, "IM-3", "IMAGE_DATA without an IMAGE_REQUEST")
        image, length = download.unanswered.popleft()
        if len(data) != length:
            raise _error(ErrorCode.MESSAGE_INVALID, "IM-3", f"IMAGE_DATA has {len(data)} bytes instead of {length}")
        download.deadline = now + STALL_TIMEOUT_S
        download.buffer += data
        if len(download.buffer) < image.size:
            return
        rows = bytes(download.buffer)
        download.buffer.clear()
        if digest_of(image.height, image.width, image.hidden, rows) != image.digest:
            raise PeerError(ErrorCode.CONTRACT_INVALID, "IM-4", "an image's rows do not match its digest")
        if not in_range(rows):
            raise PeerError(ErrorCode.CONTRACT_INVALID, "IM-4", "an image's rows contain NaN, infinity or huge values")
        download.complete[image] = rows

    def _finish(self, key: Key, download: _Download, now: float) -> list[Received]:
        del self.downloads[key]
        retention_s = min(DEFAULT_RETENTION_S, self.max_retention_s)
        if download.domain is not None and retention_s:
            for image, rows in download.complete.items():
                self._cache.pop((key[0], download.domain, image), None)
                self._cache[key[0], download.domain, image] = (rows, now + retention_s)
        size = sum([len(rows) for rows, _ in self._cache.values()])
        while size > MAX_CACHE_BYTES or len(self._cache) > MAX_CACHE_ENTRIES:
            size -= len(self._cache.pop(next(iter(self._cache)))[0])
        contract = download.opening.contract
        images = tuple([replace(image, data=download.complete[_identity(image)]) for image in contract.images or ()])
        opening = replace(download.opening, contract=replace(contract, images=images))
        return [Received(*key, opening), *download.deferred]


def _identity(image: Image) -> Image:
    """Return an image's cache key. It includes the shape, since a peer can claim a known digest for another one."""
    return replace(image, position=0)


def _error(code: ErrorCode, clause: str, text: str) -> PeerError:
    return PeerError(code, clause, text, scope=Scope.SESSION)
