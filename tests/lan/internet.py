"""A laptop and a rented machine, each behind a router with NAT, and 40 ms there and back between the routers.

::

    laptop 192.168.1.2 --- home 203.0.113.77 ~~~~~~ 203.0.113.5 provider --- 172.31.0.2 cloud
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.lan.fresh_machines import ROOT
from tests.lan.lan import Delay
from tests.lan.namespaces import open_namespaces, run
from tests.lan.terminals import Machines

ROUND_TRIP_S = 0.04
SITES = {"laptop": ("home", "192.168.1", "203.0.113.77"), "cloud": ("provider", "172.31.0", "203.0.113.5")}
"""For each machine: its router, its subnet and the router's public address."""
HOSTS = "127.0.0.1 localhost\n203.0.113.5 llm.example.com\n192.168.1.1 proxy.example.com\n"
NAT = """table ip router {
    chain arriving { type nat hook prerouting priority dstnat; }
    chain leaving { type nat hook postrouting priority srcnat; oifname eth0 masquerade; }
    chain passing { type filter hook forward priority 0; iifname eth0 ct state new ct status ! dnat drop; }
}"""

NO_TARGET_STARTUP = """
from dsdpmodels import base, loading

def load_target(*_, **__):
    raise base.ModelError("this laptop has no room for it")

loading.load_target = load_target
"""
"""Startup code that keeps a laptop from loading the test model, which is cheap enough to run locally."""


class Internet(Machines):
    """No connection from outside passes a router until a port is forwarded."""

    def command(self, machine: str) -> list[str]:
        """Return a command prefix that resolves :data:`HOSTS` and has a private /run for WireGuard's socket."""
        own = 'mount --bind "$0" /etc/hosts && mount -t tmpfs none /run && exec "$@"'
        return [*super().command(machine), "sh", "-c", own, str(self.folder / "hosts")]

    def begun(self, terminal: Any) -> Any:
        """Register a terminal, and print its output at teardown to help debug failures."""
        self._stack.callback(lambda: print(f"{self.folder.name}$ {terminal.line}\n{''.join(terminal.lines)}"))
        return super().begun(terminal)

    def forward(self, protocol: str, port: int) -> None:
        """Forward a port from the provider's public address to the rented machine."""
        self._nft("provider", f"add rule router arriving iifname eth0 {protocol} dport {port} dnat to 172.31.0.2")

    def block_outbound(self) -> None:
        """Block the laptop's traffic beyond its router."""
        self._nft("home", "add rule router passing drop")

    def disable_laptop_target(self) -> None:
        """Prevent the laptop from loading any target."""
        (self.folder / "sitecustomize.py").write_text(NO_TARGET_STARTUP)
        self.environment["laptop"]["PYTHONPATH"] = f"{self.folder}:{ROOT}"

    def build(self) -> None:
        self.folder.mkdir(exist_ok=True)
        (self.folder / "hosts").write_text(HOSTS)
        for machine, (router, network, public) in SITES.items():
            inner, outer = self.lan.namespace(machine), self.lan.namespace(router)
            run("ip", "-n", inner, "link", "set", "eth0", "down", "name", "unplugged")
            run("ip", "-n", inner, "address", "flush", "dev", "unplugged")
            steps = f"""address flush dev eth0
                address add {public}/24 dev eth0
                link add lan type veth peer name eth0 netns {inner}
                address add {network}.1/24 dev lan
                link set lan up"""
            run("ip", "-n", outer, "-batch", "-", text=steps)
            steps = f"address add {network}.2/24 dev eth0\nlink set eth0 up\nroute add default via {network}.1"
            run("ip", "-n", inner, "-batch", "-", text=steps)
            run(*self.lan.command(router), "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
            self._nft(router, NAT)

    def _nft(self, router: str, script: str) -> None:
        run(*self.lan.command(router), "nft", "-f", "-", text=script)


@contextlib.contextmanager
def open_internet(folder: Path) -> Iterator[Internet]:
    """Yield the network, with empty data directories in ``folder``. All commands are stopped on exit."""
    names = ("home", "provider", *SITES)
    with open_namespaces(names, Delay(ROUND_TRIP_S / 2)) as lan, contextlib.ExitStack() as stack:
        internet = Internet(lan, folder, stack)
        internet.build()
        yield internet
