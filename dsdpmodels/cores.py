"""How many threads are worth starting here."""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path

from dsdpsystem import _processors

from .groups import folders

NO_QUOTA = 1 << 16


def usual_threads() -> int:
    """For whoever was not told a number: what OMP_NUM_THREADS says, as to other programs, or one for each
    performance core. A forward pass is as slow as its slowest thread.
    """
    said = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(said) if said.isdigit() and int(said) else _performance_cores()


@cache
def _performance_cores() -> int:
    return min(_processors.performance_cores(usable_processors()), _granted())


@cache
def physical_cores() -> int:
    """The cores that this process may use: two threads of one core share what computes. At least 1.

    Knows affinity, and the quota of a container; where neither is to be had, the machine's processors.
    """
    return min(_processors.physical_cores(usable_processors()), _granted())


def worth_starting() -> int:
    """How many processes that compute make sense side by side: a machine may have more processors than we may use."""
    return min(len(usable_processors()), _granted())


def _granted() -> int:
    """Processors' worth of time that the tightest control group leaves."""
    found = [_quota(group / "cpu.max") for group in folders("cpu")]
    found += [_quota(group / "cpu.cfs_quota_us", group / "cpu.cfs_period_us") for group in folders("cpu")]
    return min(found, default=NO_QUOTA)


def usable_processors() -> frozenset[int]:
    """Numbers of the processors that the system would run this process on."""
    return _processors.usable()


def _quota(*paths: Path) -> int:
    """Processors' worth of time that a group may take, rounded up. ``paths``: of files with the time and its period."""
    try:
        most, period = map(int, " ".join(path.read_text() for path in paths).split())
        return max(1, -(-most // period)) if most > 0 else NO_QUOTA
    except (OSError, ValueError):  # "max", or no such thing
        return NO_QUOTA
