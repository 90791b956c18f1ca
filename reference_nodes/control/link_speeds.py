"""Decide when to measure the links to other members, and which figures to report (clause PL-16). No I/O."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from math import inf

from dsdproto.registry import MAX_NEIGHBOURS
from reference_nodes.cluster.placement.machines import LinkSpeed

WINDOW = 3
"""Samples of which the best is reported. Other traffic only makes a link look worse than it is."""
MIN_REPORTED_CHANGE = 1.5
"""Ratio by which a figure must change to be reported again, so that noise does not move layers."""
MIN_RTT_S = 0.001
"""Shorter round trips count as equal."""
CONFIRM_INTERVAL_S = 20.0
"""Seconds until the next sample, while there are few or the latest one differs from the reported figures."""
INTERVAL_S = 300.0


@dataclass(slots=True)
class _Link:
    reported: LinkSpeed
    samples: deque[LinkSpeed] = field(default_factory=lambda: deque(maxlen=WINDOW))
    connection: int = 0
    due: float = -inf


class LinkSpeeds:
    """This machine's measurements of its links, by the peer's ID. They outlast a peer's restart."""

    def __init__(self) -> None:
        self._links: dict[str, _Link] = {}

    def reported(self) -> dict[str, LinkSpeed]:
        """Return the figures for the peers."""
        return {peer: link.reported for peer, link in self._links.items()}

    def due(self, peer: str, connection: int) -> float:
        """Return when to measure a link. A new ``connection`` may have another route, so it is measured at once."""
        link = self._links.get(peer)
        return link.due if link and link.connection == connection else -inf

    def record(self, peer: str, connection: int, sample: LinkSpeed, now: float) -> None:
        """Add a measurement."""
        link = self._links.pop(peer, None) or _Link(sample)
        link.samples.append(sample)
        rates = [each.bytes_per_s for each in link.samples if each.bytes_per_s]
        best = LinkSpeed(min(each.rtt_s for each in link.samples), max(rates, default=None))
        if _differs(best, link.reported):
            link.reported = best
        is_settled = len(link.samples) == WINDOW and not _differs(sample, link.reported)
        link.connection = connection
        link.due = now + (INTERVAL_S if is_settled else CONFIRM_INTERVAL_S)
        self._links[peer] = link
        if len(self._links) > MAX_NEIGHBOURS:
            del self._links[next(iter(self._links))]


def _differs(one: LinkSpeed, other: LinkSpeed) -> bool:
    rtts = [max(each.rtt_s, MIN_RTT_S) for each in (one, other)]
    rates = [each.bytes_per_s or 1.0 for each in (one, other)]
    return any(max(pair) > MIN_REPORTED_CHANGE * min(pair) for pair in (rtts, rates))
