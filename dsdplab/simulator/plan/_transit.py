"""Message transit time, from delay, jitter, bandwidth and the retransmission of lost segments."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from dsdplab.simulator.plan.scenario import Link
from dsdplab.simulator.plan.sizes import SEGMENT as TCP_PAYLOAD_BYTES
from dsdplab.simulator.plan.sizes import SEGMENT_BYTES as HEADER_BYTES

RETRANSMIT_MARGIN_S = 0.01
"""Seconds that the default retransmission timeout adds to two round trips."""


class LinkDirection(Protocol):
    """One direction of a link. Times are in seconds, and bandwidth is in bits per second."""

    delay: float
    jitter: float
    bandwidth: float
    loss: float
    retransmit: float
    free_at: float
    """Time at which the previous message has been fully transmitted."""

    @property
    def luck(self) -> Callable[[], float]:
        """The random number generator for jitter and loss, uniform in [0, 1)."""
        ...


def transit(way: LinkDirection, now: float, size: int) -> float:
    """Return the arrival time of a message of `size` bytes sent `now`, ignoring in-order delivery."""
    arrival = now
    if way.bandwidth:
        arrival = way.free_at = max(now, way.free_at) + 8.0 * (size + HEADER_BYTES) / way.bandwidth
    arrival += way.delay
    if way.jitter:
        arrival += way.jitter * way.luck()
    if way.loss:
        # A lost segment is retransmitted with exponential backoff, and blocks the data after it.
        for _ in range(1 + size // TCP_PAYLOAD_BYTES):
            timeout_s = way.retransmit
            while way.luck() < way.loss:
                arrival += timeout_s
                timeout_s *= 2.0
    return arrival


def retransmit_of(link: Link) -> float:
    """Return the seconds until a lost segment's first retransmission."""
    return link.retransmit or 2 * link.rtt + RETRANSMIT_MARGIN_S


@dataclass(slots=True, eq=False)
class OneWayLink:
    """One direction of a connection that never fails. Messages arrive in order."""

    link: Link
    luck: Callable[[], float]
    """The random number generator for jitter and loss."""
    delay: float = field(init=False)
    jitter: float = field(init=False)
    bandwidth: float = field(init=False)
    loss: float = field(init=False)
    retransmit: float = field(init=False)
    free_at: float = 0.0
    last: float = 0.0
    """Arrival time of the latest message."""
    plain: bool = field(init=False)
    """Whether the link has unlimited bandwidth and no loss."""

    def __post_init__(self) -> None:
        link = self.link
        self.delay, self.jitter, self.bandwidth, self.loss = link.rtt / 2, link.jitter, link.bandwidth, link.loss
        self.retransmit = retransmit_of(link)
        self.plain = not (link.bandwidth or link.loss)
