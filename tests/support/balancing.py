"""Divide tests among workers and slices by their durations."""

import zlib
from collections import defaultdict
from dataclasses import dataclass, field

from tests.support.durations import estimate

MAX_GROUP_S = 120
"""A longer file is split. Each part sets up the module's fixtures again, so this must be well above their cost."""
LONG_GROUP_S = 20
RUN_MARKERS = ("slow", "alone", "campaign", "vllm", "programs", "platforms")
"""These decide which run a test belongs to."""


@dataclass
class Group:
    """Consecutive tests of one file, which stay in one slice and on one worker to share their fixtures."""

    name: str
    tests: dict = field(default_factory=dict)
    """Estimated seconds by pytest item."""

    @property
    def seconds(self):
        return sum(self.tests.values())


def make_groups(items, durations):
    """Return groups in a fixed order that mixes the folders, so that some workers compute while others wait."""
    parts = defaultdict(list)
    for item in items:
        markers = [name for name in RUN_MARKERS if item.get_closest_marker(name)]
        seconds = estimate(durations, item.nodeid, "slow" in markers)
        name = "-".join([item.nodeid.partition("::")[0], *markers])
        groups = parts[name]
        if not groups or groups[-1].seconds + seconds > MAX_GROUP_S:
            groups.append(Group(f"{name}-{len(groups)}"))
        groups[-1].tests[item] = seconds
    every = [group for groups in parts.values() for group in groups]
    return sorted(every, key=lambda group: (zlib.crc32(group.name.encode()), group.name))


def longest_first(groups):
    """Move long groups to the front, so that no worker is left alone with one at the end."""
    return sorted(groups, key=lambda group: -max(group.seconds, LONG_GROUP_S))


def take_slice(groups, selected, index, count):
    """Return the ``selected`` items in slice ``index`` of ``count``, which is within one group of an equal share.

    Slices are consecutive ranges of groups, so a new test or duration only moves their boundaries. Bin packing would
    reshuffle them, and a weekly rotation would then miss many tests.
    """
    sizes = [sum(seconds for item, seconds in group.tests.items() if item in selected) for group in groups]
    total, start, taken = sum(sizes), 0.0, set()
    for group, size in zip(groups, sizes):
        if size and int((start + size / 2) / total * count) == index:
            taken.update(group.tests)
        start += size
    return taken & selected
