"""A week with `dsdp up` on a network without multicast: a restart, a question, another address, a third machine."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

import pytest

from tests.lan.lan import namespaces_fault
from tests.lan.namespaces import open_namespaces, run
from tests.lan.terminals import Machines

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(namespaces_fault()), reason=f"needs network namespaces: {namespaces_fault()}"),
]
NO_MULTICAST = "table bridge quiet { chain pass { type filter hook forward priority 0; udp dport 5353 drop; }; }"
JOIN = r"(dsdp up dsdp-join-\S+)"


def test_it_remembers(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        lan = stack.enter_context(open_namespaces(("one", "two", "three"), None))
        run("ip", "netns", "exec", lan.switch, "nft", "-f", "-", text=NO_MULTICAST)
        machines = Machines(lan, tmp_path, stack)
        one = machines.type("one", "dsdp up --model tm-1 --max-context 777 --port 7300")
        one.shows(JOIN)
        one.interrupt()
        one = machines.type("one", "dsdp up")
        one.shows("(?s)as before .*--max-context 777.*context +777 .* port 7300")

        two = machines.type("two", one.shows(JOIN))
        two.shows("linked .*leader")
        one.shows(rf"(?s)joined .*{JOIN}\s+page +http")
        assert "note" not in machines.type("two", "dsdp run Hi --max-tokens 3").ends()

        run("ip", "-n", lan.namespace("one"), "address", "flush", "dev", "eth0")
        run("ip", "-n", lan.namespace("one"), "address", "add", "10.77.0.99/24", "dev", "eth0")
        three = machines.type("three", one.shows(f"(?s)has another address.*?{JOIN}"))
        three.shows(r"linked .* at 10\.77\.0\.2:")
        two.shows(r"linked .* at 10\.77\.0\.99:")
        nodes = json.loads(machines.type("two", "dsdp status --json").ends())["nodes"]
        assert sorted(node["address"] for node in nodes) == ["10.77.0.2:7171", "10.77.0.3:7171", "10.77.0.99:7300"]
        said = "".join(one.lines)
        assert "Traceback" not in said and "refused" not in said, said
