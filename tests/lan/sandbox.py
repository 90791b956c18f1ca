"""A file system and processes of its own for one program, as a container or a service manager gives it.

``unshare`` and mounts take the place of Docker and systemd: the program sees the system, this checkout and one folder
that is kept, all else is read-only or absent, and in a container it is process 1.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SEEN = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc", sys.base_prefix, sys.prefix, str(ROOT))
"""What the program sees of this machine, at the same place, and cannot write."""
BUILD = r"""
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
    """How programs are started in it.

    :param root: an empty folder; :param kept: the one that stays, and :param place: where the program sees it.
    :param user: its number, which has no name.
    """

    root: Path
    kept: Path
    place: str
    user: int
    environment: Mapping[str, str]

    def command(self) -> Sequence[str]:
        """Before a program's own words. Needs the rights of root, or of a user namespace with its own mounts."""
        variables = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1", **self.environment}
        clean = ("env", "-i", *(f"{name}={value}" for name, value in variables.items()))
        seen = dict.fromkeys(SEEN)
        apart = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", BUILD, "sh")
        return (*apart, str(self.root), str(self.kept), self.place, str(self.user), *seen, "--", *clean)
