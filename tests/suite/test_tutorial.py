"""Follow conformance/TUTORIAL.md, from an empty directory to accepted drafts."""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack

import pytest

from dsdpmodels.files.models_store import home
from reference_nodes.drafter_status import REASONS
from tests.support.ports import free_ports
from tests.support.printed_commands import BLOCK, ROOT
from tests.support.processes import DSDP, spawn

TEXT = (ROOT / "conformance" / "TUTORIAL.md").read_text("utf-8")
PROGRAMS = {"dsdp": DSDP, "python": [sys.executable]}


def blocks(language):
    return [block for name, block in BLOCK.findall(TEXT) if name == language]


def test_tutorial_is_short_and_lists_every_status_reason():
    assert len(TEXT.split()) <= 3000
    assert len(blocks("python")[0].splitlines()) <= 30
    assert [reason for reason in REASONS.values() if f"| {reason} |" not in TEXT] == []


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.model
@pytest.mark.parametrize("transport", ["http", "protocol"])
def test_its_drafter_gets_drafts_accepted_by_dsdp_up(tmp_path, transport):
    """The commands run as printed, but on loopback and with a free port."""
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "models").symlink_to(home() / "models")
    (tmp_path / "dsdpmodels").symlink_to(ROOT / "dsdpmodels")
    server_source, *drafter_source = blocks("python")
    (tmp_path / "server.py").write_text(server_source, "utf-8")
    (tmp_path / "drafter.py").write_text("\n".join(drafter_source), "utf-8")
    options = {"cwd": tmp_path, "env": os.environ | {"DSDP_HOME": str(tmp_path / "home")}, "text": True}
    lines = [shlex.split(line) for block in blocks("sh") for line in block.splitlines()]
    up, join, *commands = ([*PROGRAMS[program], *words] for program, *words in lines)

    def run(*command):
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=120, **options).stdout

    with ExitStack() as stack:

        def start(*command):
            return stack.enter_context(spawn(command, graceful=True, **options)).stdout

        port, _, _ = free_ports(3)
        events = {}
        for line in start(*up, "--interface", "127.0.0.1", "--port", str(port), "--no-mdns", "--no-http", "--json"):
            event = json.loads(line)
            events[event["event"]] = event
            if {"ready", "token"} <= events.keys():
                break
        address = f"127.0.0.1:{port}"
        run(*(events["token"]["token"] if word == "TOKEN" else word for word in join))
        there = "--peer", address, "--no-mdns"
        if transport == "http":
            server, serve, ask, status = commands[:4]
            server_port = start(*server[:-1], "0").readline().split()[-1]
            serve = [word.replace(":8080", f":{server_port}").replace(":7171", f":{port}") for word in serve]
            node = start(*serve, "--interface", "127.0.0.1", "--no-mdns", "--json")
            assert any(json.loads(line).get("event") == "ready" for line in node)
            # The node reports that it is ready before it has connected to the leader.
            assert any(f"drafts; {REASONS['unused']}" in run(*status, *there) for _ in range(10))
        else:
            export, drafter, ask, status = commands[4:]
            run(*export)
            assert start(*drafter[:-1], address).readline() == "connected\n"
            assert f"drafts; {REASONS['unused']}" in run(*status, *there)
        assert run(*ask, *there).count("do re mi") > 10
        assert re.search(r"drafts.*: [1-9]\d* % of the text", shown := run(*status, *there)), shown
