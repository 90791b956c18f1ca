"""Find the Linux control groups (cgroups) of this process: its container's or service's, and their ancestors.

Each may have its own limits, and the most restrictive one applies.
"""

from __future__ import annotations

from pathlib import Path

CGROUP_ROOT = Path("/sys/fs/cgroup")
PROC_CGROUP = Path("/proc/self/cgroup")
"""One line for each hierarchy, `NUMBER:CONTROLLERS:PATH`; version 2 has number 0 and names no controllers."""


def folders(controller: str, mounted: Path = CGROUP_ROOT, own: Path = PROC_CGROUP) -> list[Path]:
    """Return the cgroup v1 and v2 folders for ``controller`` ("memory", "cpu"), from this process's group upwards.

    Missing folders are skipped: a container sees its own group as the root, although the path in `own` may start above
    it.
    """
    try:
        lines = [line.split(":", 2) for line in own.read_text().splitlines()]
    except OSError:
        lines = []
    path_by_root = {mounted: "", mounted / controller: ""}
    for _, controllers, path in (line for line in lines if len(line) == 3):
        if not controllers:
            path_by_root[mounted] = path
        elif controller in controllers.split(","):
            named = mounted / controller  # usually a link to a folder for several controllers, such as "cpu,cpuacct"
            path_by_root[named if named.is_dir() else mounted / controllers] = path
    found = []
    for root, path in path_by_root.items():
        names = [] if ".." in path.split("/") else path.strip("/").split("/")
        candidates = [root.joinpath(*names[first:]) for first in range(len(names))]
        group = next((each for each in candidates if each.is_dir()), root.joinpath(*names))
        found += [each for each in (group, *group.parents) if each.is_relative_to(root) and each.is_dir()]
    return found
