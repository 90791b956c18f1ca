"""Follow conformance/TUTORIAL.md, from an empty directory to accepted drafts."""

import json
import os
import re
import shlex
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from dsdpmodels.files.models_store import home
from reference_nodes._drafter_status import REASONS
from tests.support.printed import BLOCK, ROOT

TEXT = (ROOT / "conformance" / "TUTORIAL.md").read_text("utf-8")
PROGRAMS = {"dsdp": [sys.executable, "-m", "reference_nodes.cli.main"], "python": [sys.executable]}


def blocks(language):
    return "\n".join(block for name, block in BLOCK.findall(TEXT) if name == language)


def test_it_is_short_and_lists_every_reason_of_status():
    assert len(TEXT.split()) <= 3000
    assert [reason for reason in REASONS.values() if f"| {reason} |" not in TEXT] == []


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.model
def test_its_drafter_gets_drafts_accepted_by_dsdp_up(tmp_path):
    """The commands run as printed, but on loopback and with a free port."""
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "models").symlink_to(home() / "models")
    (tmp_path / "drafter.py").write_text(blocks("python"), "utf-8")
    options = {"cwd": tmp_path, "env": os.environ | {"DSDP_HOME": str(tmp_path / "home")}, "text": True}
    lines = [shlex.split(line) for line in blocks("sh").splitlines() if line]
    up, join, export, drafter, ask, status = ([*PROGRAMS[program], *words] for program, *words in lines)

    def run(*command):
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=120, **options).stdout

    with ExitStack() as stack:

        def start(*command):
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, **options))
            stack.callback(process.terminate)
            return process.stdout

        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        events = {}
        for line in start(*up, "--interface", "127.0.0.1", "--port", str(port), "--no-mdns", "--no-http", "--json"):
            event = json.loads(line)
            events[event["event"]] = event
            if {"ready", "token"} <= events.keys():
                break
        address = f"127.0.0.1:{port}"
        run(*(events["token"]["token"] if word == "TOKEN" else word for word in join))
        run(*export)
        assert start(*drafter[:-1], address).readline() == "connected\n"
        there = "--peer", address, "--no-mdns"
        assert f"drafts; {REASONS['unused']}" in run(*status, *there)
        assert "quick brown fox" in run(*ask, *there)
        assert re.search(r"drafts.*: [1-9]\d* % of the text", shown := run(*status, *there)), shown
