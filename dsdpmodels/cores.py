"""Choose thread and process counts from this machine's cores, CPU affinity and container quota."""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path

from dsdpsystem import _processors

from ._cgroups import folders

NO_QUOTA = 1 << 16


def usual_threads() -> int:
    """Return the default thread count: OMP_NUM_THREADS if set, otherwise one per performance core.

    Efficiency cores are excluded because a forward pass is as slow as its slowest thread.
    """
    value = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(value) if value.isdigit() and int(value) else _performance_cores()


@cache
def _performance_cores() -> int:
    return min(_processors.performance_cores(usable_processors()), _cgroup_cpu_limit())


@cache
def physical_cores() -> int:
    """Return the number of physical cores that this process may use, at least 1. SMT siblings count as one core.

    Respects CPU affinity and container quotas where available; otherwise counts all of the machine's CPUs.
    """
    return min(_processors.physical_cores(usable_processors()), _cgroup_cpu_limit())


def worth_starting() -> int:
    """Return how many CPU-bound processes to run in parallel, given CPU affinity and container quotas."""
    return min(len(usable_processors()), _cgroup_cpu_limit())


def _cgroup_cpu_limit() -> int:
    """Return the CPU quota of the most restrictive cgroup, in CPUs."""
    found = [_quota(group / "cpu.max") for group in folders("cpu")]
    found += [_quota(group / "cpu.cfs_quota_us", group / "cpu.cfs_period_us") for group in folders("cpu")]
    return min(found, default=NO_QUOTA)


def usable_processors() -> frozenset[int]:
    """Return the ids of the CPUs that this process may run on."""
    return _processors.usable()


def _quota(*paths: Path) -> int:
    """Return a cgroup's quota in CPUs, rounded up. ``paths``: the files that contain the quota and its period."""
    try:
        quota, period = map(int, " ".join(path.read_text() for path in paths).split())
        return max(1, -(-quota // period)) if quota > 0 else NO_QUOTA
    except (OSError, ValueError):  # "max", or no such file
        return NO_QUOTA
