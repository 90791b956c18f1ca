"""The control groups that Linux counts this process in: a container's, a service's, and those around it.

Each may have limits of its own, and the tightest one holds.
"""

from __future__ import annotations

from pathlib import Path

MOUNTED = Path("/sys/fs/cgroup")
OWN = Path("/proc/self/cgroup")
"""One line for each hierarchy, `NUMBER:CONTROLLERS:PATH`; version 2 has number 0 and names no controllers."""


def folders(controller: str, mounted: Path = MOUNTED, own: Path = OWN) -> list[Path]:
    """Where the limits of ``controller`` stand ("memory", "cpu"), from the process's own group upwards; both versions.

    Folders that are not there are left out: a container sees its own group as the top, though the path in `own` may
    begin above it.
    """
    try:
        lines = [line.split(":", 2) for line in own.read_text().splitlines()]
    except OSError:
        lines = []
    tops = {mounted: "", mounted / controller: ""}
    for _, controllers, path in (line for line in lines if len(line) == 3):
        if not controllers:
            tops[mounted] = path
        elif controller in controllers.split(","):
            named = mounted / controller  # mostly a link to the folder of all its controllers, as "cpu,cpuacct"
            tops[named if named.is_dir() else mounted / controllers] = path
    found = []
    for top, path in tops.items():
        names = [] if ".." in path.split("/") else path.strip("/").split("/")
        ends = [top.joinpath(*names[first:]) for first in range(len(names))]
        group = next((each for each in ends if each.is_dir()), top.joinpath(*names))
        found += [each for each in (group, *group.parents) if each.is_relative_to(top) and each.is_dir()]
    return found
