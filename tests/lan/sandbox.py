"""Isolate a program's file system and processes as a container or service manager would.

``unshare`` and mounts replace Docker and systemd. The program sees the system, this checkout and one persistent folder.
Everything else is read-only or absent. In a container, the program is PID 1.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
READ_ONLY_PATHS = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc", sys.base_prefix, sys.prefix, str(ROOT))
"""Host paths that are mounted read-only at the same location."""
SETUP_SCRIPT = r"""
set -e
root=$1 kept=$2 place=$3 user=$4; shift 4
mount -t tmpfs none "$root"
mkdir "$root/tmp"
mount -t tmpfs -o mode=1777 none "$root/tmp"
while [ "$1" != -- ]; do
    mkdir -p "$root$(dirname "$1")"
    if [ -L "$1" ]; then cp -P "$1" "$root$1"
    elif [ -e "$1" ]; then mkdir -p "$root$1"; mount --rbind "$1" "$root$1"; mount -o remount,ro,bind "$root$1"; fi
    shift
done
shift
mkdir -p "$root/proc" "$root/dev" "$root/sys" "$root$place"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
mount --rbind /sys "$root/sys"
chown "$user:$user" "$kept"
mount --bind "$kept" "$root$place"
mount -o remount,ro "$root"
exec chroot "$root" setpriv --reuid "$user" --regid "$user" --clear-groups --no-new-privs "$@"
"""


@dataclass(frozen=True)
class Sandbox:
    """The configuration of a sandbox.

    :param root: an empty folder.
    :param volume: the persistent folder.
    :param mount_point: its mount point in the sandbox.
    :param user: a numeric user id without a name.
    """

    root: Path
    volume: Path
    mount_point: str
    user: int
    environment: Mapping[str, str]

    def command(self) -> Sequence[str]:
        """Return the command prefix. It needs root, or a user namespace with its own mounts."""
        variables = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1", **self.environment}
        clean = ("env", "-i", *(f"{name}={value}" for name, value in variables.items()))
        paths = dict.fromkeys(READ_ONLY_PATHS)
        unshare = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", SETUP_SCRIPT, "sh")
        return (*unshare, str(self.root), str(self.volume), self.mount_point, str(self.user), *paths, "--", *clean)
