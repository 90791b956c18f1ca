"""A real DNS server for a benchmark, in a private network. The machine's resolver is neither queried nor changed.

Nodes use the system resolver, which only ``/etc/resolv.conf`` can redirect. So the benchmark re-executes itself in new
user, mount and network namespaces, where that file is replaced by a bind mount and all of 127.0.0.0/8 is free.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from dsdproto.errors import NodeError
from reference_nodes.cli.processes import ChildFailed, tail

RUN_DIR_VARIABLE = "_DSDP_PRIVATE_DNS"
"""Environment variable that holds the run's temporary directory. It is set only inside the namespaces."""
ZONE = "dsdp.test"
PROGRAMS = {"dnsmasq": "dnsmasq", "ip": "iproute2", "mount": "mount", "setpriv": "util-linux", "unshare": "util-linux"}
"""Required programs and their Debian packages."""
DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
"""Command prefix that kills the child when this process exits for any reason."""
# systemd-resolved and nscd answer through sockets in the file system, which a network namespace does not hide.
ENTER = """set -e
ip link set lo up
mount --bind "$0/resolv.conf" /etc/resolv.conf
[ ! -e /etc/nsswitch.conf ] || mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf
[ ! -d /var/run/nscd ] || mount -t tmpfs none /var/run/nscd
exec "$@"
"""


def namespace_run_dir() -> Path | None:
    """Return the run's temporary directory, or None if this process is outside the namespaces."""
    return Path(os.environ[RUN_DIR_VARIABLE]) if RUN_DIR_VARIABLE in os.environ else None


def run_inside(command: Sequence[str]) -> int:
    """Run a command in new namespaces and return its exit code. Raises NodeError if this machine cannot."""
    if sys.platform != "linux":
        raise NodeError("this benchmark needs Linux namespaces for its DNS server.", "Run it on Linux.")
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])
    missing = [name for name in PROGRAMS if shutil.which(name, path=path) is None]
    if missing:
        packages = " ".join(sorted({PROGRAMS[name] for name in missing}))
        raise NodeError(f"this benchmark needs {', '.join(missing)}.", f"On Debian: apt-get install {packages}")
    with tempfile.TemporaryDirectory(prefix="dsdp-", ignore_cleanup_errors=True) as folder:
        Path(folder, "resolv.conf").write_text("nameserver 127.0.0.1\n", "ascii")
        Path(folder, "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files dns\n", "ascii")
        enter = ["unshare", "--user", "--map-root-user", "--net", "--mount", "sh", "-c", ENTER, folder]
        environment = {**os.environ, "PATH": path, RUN_DIR_VARIABLE: folder}
        tried = subprocess.run([*enter, "true"], env=environment, capture_output=True, text=True, check=False)
        if tried.returncode:
            text = f"this benchmark cannot create the namespaces for its DNS server: {tried.stderr.strip()}"
            raise NodeError(text, "Run it as root outside a container, or allow user namespaces.")
        return subprocess.call([*enter, *DIE_WITH_PARENT, *command], env=environment)


@dataclass(frozen=True, slots=True)
class Dns:
    """A running dnsmasq. Created by :func:`open_dns`."""

    process: subprocess.Popen[bytes]
    hosts: Path

    def publish(self, name: str, addresses: Iterable[str]) -> None:
        """Replace all of the server's records with this name and these addresses."""
        fresh = self.hosts.with_suffix(".new")
        fresh.write_text("".join(f"{address} {name}\n" for address in addresses), "ascii")
        fresh.replace(self.hosts)
        self.process.send_signal(signal.SIGHUP)


@asynccontextmanager
async def open_dns(folder: Path, logs: Path) -> AsyncIterator[Dns]:
    """Run dnsmasq for :data:`ZONE` during the block. Must run inside the namespaces. Raises ChildFailed."""
    hosts, log = folder / "hosts", logs / "dnsmasq.log"
    hosts.touch()
    command = [*DIE_WITH_PARENT, "dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"]
    command += [f"--addn-hosts={hosts}", f"--local=/{ZONE}/", "--listen-address=127.0.0.1", "--bind-interfaces"]
    with log.open("ab") as file:
        # The parent-death signal follows the spawning thread. Trio would use a worker that exits after 10 s idle.
        process = subprocess.Popen(command, stdout=file, stderr=file, start_new_session=True)
    try:
        # SIGHUP would kill dnsmasq until it has read the hosts file once.
        while str(hosts) not in log.read_text("utf-8", "replace"):
            if process.poll() is not None:
                raise ChildFailed(f"dnsmasq exited. The end of its log ({log}):\n{tail(log)}")
            await trio.sleep(0.05)
        yield Dns(process, hosts)
    finally:
        process.kill()
        process.wait()
