"""The address of a machine changes, or comes late, while its node runs: others find it again by multicast DNS."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from reference_nodes.trust import create_identity, init_cluster
from tests.lan.lan import available_networks
from tests.lan.processes import Process, Watch
from tests.support.live_nodes import TARGET

pytestmark = pytest.mark.skipif("namespaces" not in available_networks(), reason="needs network namespaces")


class Pair:
    """A node that leads and verifies on machine a, a client on machine b, who find each other by multicast alone."""

    def __init__(self, lan: Any, home: Path) -> None:
        self.lan, self.home, self.watch = lan, home, Watch()
        cluster = init_cluster(home / "cluster", "test")
        self.ids = {name: create_identity(cluster, home, name) for name in lan.machines}
        self.processes: dict[str, Process] = {}

    def start(self, machine: str, **config: Any) -> None:
        document = {
            "config": {
                "home": str(self.home),
                "identity": machine,
                "interfaces": ["eth0"],
                "redial": {"first": 0.05, "longest": 0.5},
                "heartbeat_ms": 500,
                **config,
            },
            "forward": 0.0,
        }
        self.processes[machine] = Process(
            self.lan, machine, "tests.lan.member", document, self.watch, self.home / f"{machine}.log"
        )

    def links(self, machine: str) -> int:
        """Nodes that a machine is linked to now."""
        reports = [line for line in self.processes[machine].lines if line["event"] == "links"]
        return len(reports[-1]["nodes"]) if reports else 0

    def until_linked(self, count: int = 1) -> None:
        log = self.processes["a"]
        self.watch.until(lambda: self.links("b") == count, f"b has {count} links; a says:\n{log.tail()}", 60.0)


@contextmanager
def pair(home: Path) -> Iterator[Pair]:
    from tests.lan.namespaces import open_namespaces

    with open_namespaces(("a", "b"), None) as lan:
        both = Pair(lan, home)
        try:
            yield both
        finally:
            for process in both.processes.values():
                process.close()


SERVER_CONFIG: dict[str, Any] = {"roles": ["leader", "verifier"], "target": TARGET, "follow": ["eth0"]}


@pytest.mark.slow
def test_a_new_lease_is_followed(tmp_path: Path) -> None:
    from tests.lan.namespaces import run

    with pair(tmp_path) as both:
        both.start("a", host=both.lan.ip("a"), **SERVER_CONFIG)
        both.start("b", roles=["client"], host=None)
        both.until_linked()
        machine = both.lan.namespace("a")
        run("ip", "-n", machine, "address", "flush", "dev", "eth0")
        run("ip", "-n", machine, "address", "add", "10.77.0.99/24", "dev", "eth0")
        both.until_linked(0)
        both.until_linked()
        assert "10.77.0.99 is new" in both.processes["a"].log.read_text()


@pytest.mark.slow
def test_an_interface_that_gets_its_address_late_is_used_then(tmp_path: Path) -> None:
    from tests.lan.namespaces import run

    with pair(tmp_path) as both:
        machine = both.lan.namespace("a")
        run("ip", "-n", machine, "address", "flush", "dev", "eth0")
        both.start("b", roles=["client"], host=None)
        both.start("a", host=None, **SERVER_CONFIG)
        assert both.processes["a"].expect("ready")["port"] is None
        run("ip", "-n", machine, "address", "add", "10.77.0.50/24", "dev", "eth0")
        both.until_linked()
