"""Request queue and timeouts for one remote stage of a pipeline-parallel model (SPEC.md, LY-5, LY-7 and LY-8).

The verifier that owns the model keeps one :class:`StageClient` for each stage that it has reserved. Once the stage
confirms (SEATED), the verifier sends it hidden states, one row per token (ROWS), and receives the output (PASSED).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from dsdproto._coordinates import ENTRY_BYTES, awaited
from dsdproto.effects import Key
from dsdproto.errors import PeerError
from dsdproto.policy.cost import CostModel
from dsdproto.registry import MAX_ROWS, UNANSWERED_ROWS, ErrorCode, Scope
from dsdproto.roles.work import LayersWork
from dsdproto.wire.messages import Passed, Rows

TIMEOUT_FACTOR = 8
"""Response timeout as a multiple of the usual response time. It applies only if a replacement stage exists."""
MIN_TIMEOUT_S = 1.0
"""Minimum response timeout in seconds."""
INITIAL_TIMEOUT_S = 10.0
"""Response timeout in seconds until a response time has been measured."""
SEATED_TIMEOUT_S = 60.0
"""Seconds that a stage may take to allocate memory and confirm the reservation."""
RTT_SMOOTHING = 0.2
"""Weight of the latest sample in the moving average of the round-trip time."""
OVERHEAD_ROWS = 8
"""Approximate fixed cost of a message, in rows."""


@dataclass(frozen=True, slots=True, eq=False)
class RowChunk:
    """A chunk of the rows of one forward pass."""

    of: list[bytes | None]
    """list that collects the results of all chunks"""
    number: int
    work: LayersWork
    turn: int
    """generation of its layer range when it was queued; chunks from before a stage was lost are discarded"""


@dataclass(slots=True, eq=False)
class StageClient:
    """One reserved stage, which computes layers ``first`` to ``last``."""

    key: Key
    name: str
    """human-readable name of its machine"""
    first: int
    last: int
    """exclusive"""
    most: int
    """maximum bytes of rows in a request or response"""
    since: float
    """time at which the reservation was requested"""
    seated: bool = False
    """whether the stage has confirmed the reservation"""
    job: int = 0  # sequence number of the last request
    queue: deque[RowChunk] = field(default_factory=deque)
    _in_flight: deque[tuple[RowChunk, bool, float]] = field(default_factory=deque)
    """chunks in flight, each with whether output rows are expected, and its send time"""
    _responded_at: float = 0.0
    """time of the last response"""
    cost: CostModel = field(default_factory=CostModel)
    away: float = 0.0
    """moving average of the network round-trip time, in seconds"""
    _row_seconds: float = 0.0
    """decaying maximum of the seconds per row; 0 if unknown"""
    last_s: float = 0.0
    """seconds that the last response took, including the network but not the wait for earlier responses"""
    latency_s: float = 0.0
    """the same, including that wait"""

    def next(self, now: float, back: bool) -> Rows | None:
        """Return the next request to send, or None if the queue is empty or too many are in flight.

        :param back: always request the output rows, because a later stage needs them.
        """
        # A chunk that ends inside an image does not count toward the limit, since the stage waits for the rest.
        complete = [chunk for chunk, _, _ in self._in_flight if not awaited(chunk.work.coordinates)]
        if not self.queue or len(complete) >= UNANSWERED_ROWS:
            return None
        chunk = self.queue.popleft()
        self.job += 1
        work, back = chunk.work, back or chunk.work.wanted
        self._in_flight.append((chunk, back, now))
        omit_output = None if back else 1
        restore = 1 if work.restore else None
        return Rows(
            job=self.job,
            slots=work.slots,
            parents=work.parents,
            rows=work.rows,
            quiet=omit_output,
            restore=restore,
            coordinates=work.coordinates or None,
        )

    def passed(self, passed: Passed, now: float) -> RowChunk:
        """Return the chunk that a response is for. Raises PeerError if it is out of order or has the wrong size."""
        expected_job = self.job - len(self._in_flight) + 1
        if not self._in_flight or passed.job != expected_job:
            text = (
                f"a pipeline stage answered out of order: got a response to job {passed.job}, expected {expected_job}"
            )
            raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "LY-5", text, scope=Scope.SESSION)
        chunk, return_rows, sent = self._in_flight.popleft()
        size = len(chunk.work.rows) if return_rows else 0
        if len(passed.rows) != size:
            text = f"a pipeline stage returned {len(passed.rows)} bytes of hidden states, expected {size}"
            raise PeerError(ErrorCode.MESSAGE_INVALID, "LY-5", text, scope=Scope.SESSION)
        # Exclude the time spent waiting for the previous response.
        seconds = now - max(sent, self._responded_at)
        self._row_seconds = max(seconds / (len(chunk.work.slots) + OVERHEAD_ROWS), 0.9 * self._row_seconds)
        self._responded_at, self.last_s = now, seconds
        self.latency_s = now - sent
        compute_s = seconds if passed.compute_us is None else min(passed.compute_us / 1e6, seconds)
        self.cost.observe(len(chunk.work.slots), compute_s)
        self.away += RTT_SMOOTHING * (seconds - compute_s - self.away)
        return chunk

    @property
    def busy(self) -> bool:
        """Whether the stage's window of outstanding chunks is full."""
        return len(self.queue) + len(self._in_flight) >= UNANSWERED_ROWS

    @property
    def waiting_since(self) -> float | None:
        """The time since which the stage's next response is outstanding, or None if nothing is pending."""
        if not self.seated:
            return self.since
        return max(self._in_flight[0][2], self._responded_at) if self._in_flight else None

    def refuses(self, now: float) -> bool:
        """Return whether the stage has failed to confirm the reservation in time."""
        return not self.seated and now >= self.since + SEATED_TIMEOUT_S

    @property
    def late(self) -> float | None:
        """The deadline for the stage's next response, or None if nothing is pending."""
        if not self.seated:
            return self.since + INITIAL_TIMEOUT_S
        if not self._in_flight:
            return None
        chunk, _, sent = self._in_flight[0]
        timeout_s = (
            TIMEOUT_FACTOR
            * self._row_seconds
            * (len(chunk.work.slots) + awaited(chunk.work.coordinates) + OVERHEAD_ROWS)
        )
        return max(sent, self._responded_at) + (max(MIN_TIMEOUT_S, timeout_s) if timeout_s else INITIAL_TIMEOUT_S)


def split_rows(work: LayersWork, most: int) -> list[LayersWork]:
    """Split ``work`` into chunks of at most ``most`` bytes, with at least one row each."""
    size = len(work.rows) // len(work.slots)
    step = min(max(1, most // size), MAX_ROWS)
    chunks = []
    for at in range(0, len(work.slots), step):
        rows = work.rows[at * size : (at + step) * size]
        chunk = slice(at, at + step)
        coordinates = work.coordinates[at * ENTRY_BYTES : (at + step) * ENTRY_BYTES]
        chunks.append(LayersWork(work.slots[chunk], work.parents[chunk], rows, work.wanted, coordinates=coordinates))
    return chunks
