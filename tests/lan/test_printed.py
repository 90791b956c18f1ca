"""Run the commands in the guides and ``--help`` verbatim, each on a suitably prepared machine.

The test model replaces real models, and stubs replace firewall tools and ``reboot``.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from dsdproto.identity import node_id_text
from reference_nodes.paths import cluster_dir
from reference_nodes.trust import create_identity, load_cluster
from reference_nodes.trust.members import Member, remember
from tests.lan.command_runner import Forked
from tests.lan.deployments import token_source
from tests.lan.lan import why_no_namespaces
from tests.lan.namespaces import run
from tests.lan.terminals import Machines
from tests.project.command_runners import VERBATIM_TEST, parts, runner_of, words_of
from tests.support.live_nodes import TARGET, drafter
from tests.support.printed_commands import all_lines

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}"),
]

STUB_SCRIPTS = {
    "sudo": 'exec "$@"',
    "reboot": "echo reboots",
    # Like firewalld, allow only one kind of change per call.
    "firewall-cmd": 'case "$*" in --reload) ;; *--add-port*--add-service*|*--add-service*--add-port*) exit 2 ;; '
    '"--permanent --add-service="*|"--permanent --add-port="*/tcp) ;; *) exit 2 ;; esac',
    "ufw": 'case "$*" in "allow from "*" to any port "*" proto tcp"|"allow "*/udp|"allow "*/tcp) ;; *) exit 2 ;; esac',
}
READY_MESSAGES = {"up": r"Press Ctrl-C", "serve": r"  discovery ", "token": r"for a machine to join at"}
"""The readiness message of each command that runs until Ctrl-C."""
LAPTOP = bytes(range(1, 33))
"""The node id of examples: it begins with aebagb."""


def substitute_examples(line: str) -> str:
    """Substitute models and machines that exist in the test."""
    line = re.sub(r"(--draft-model )(smollm2\S*|\./\S+)", rf"\g<1>{drafter(1)}", line)
    line = re.sub(r"(?<![\w/])(smollm2\S*|\./Llama\S+)", TARGET, line)
    line = re.sub(r"up --roles leader,verifier$", rf"\g<0> --model {TARGET}", line)
    line = line.replace("--host 192.168.1.5", "--host 10.77.0.2").replace("192.168.1.5:", "10.77.0.1:")
    return line.replace("aebagb-...", node_id_text(LAPTOP))


class Homes:
    """Initial contents of ``$DSDP_HOME``. Each command gets a fresh copy."""

    def __init__(self, folder: Path, first: Path, joined: Path) -> None:
        self._folder, self._joined, self._count = folder, joined, 0
        self._authority = folder / "authority"
        shutil.copytree(cluster_dir(first), cluster_dir(self._authority))
        cluster = load_cluster(cluster_dir(self._authority))
        for name in ("default", "client", "laptop"):
            create_identity(cluster, self._authority, name)
        remember(cluster, Member(LAPTOP, None, "laptop", "192.168.1.7", "2026-01-01 00:00:00+00:00"))
        create_identity(cluster, joined, "second")

    def for_command(self, name: str, line: str) -> Path:
        self._count += 1
        home = self._folder / f"home{self._count}"
        if name in ("token", "revoke", "renew", "backup"):
            shutil.copytree(self._authority, home)
        elif name not in ("init", "join") and "dsdp-join-" not in line and "TOKEN" not in line:
            shutil.copytree(self._joined, home)
        return home


def test_commands_work_as_printed(machines: Machines) -> None:
    for name, text in STUB_SCRIPTS.items():
        program = machines.folder / "bin" / name
        program.parent.mkdir(exist_ok=True)
        program.write_text(f"#!/bin/sh\n{text}\n")
        program.chmod(0o755)
    run("ip", "-n", machines.lan.namespace("two"), "link", "add", "wlan0", "type", "veth", "peer", "air")
    run("ip", "-n", machines.lan.namespace("two"), "link", "set", "air", "up")
    run("ip", "-n", machines.lan.namespace("two"), "address", "add", "192.168.2.6/24", "dev", "wlan0")
    run("ip", "-n", machines.lan.namespace("two"), "link", "set", "wlan0", "up")

    first = machines.type("one", f"dsdp up --model {TARGET} --no-http")
    token = token_source(first)
    machines.type("two", f"dsdp join {token()}").wait_for_exit()
    homes = Homes(machines.folder, machines.folder / "one", machines.folder / "two")
    (machines.folder / "key.txt").write_text("a-key-that-is-long-enough\n")
    failures = {}
    # Select the complete command lines that are assigned to this test.
    lines = {
        each.line for each in all_lines() if each.whole and {runner_of(part) for part in parts(each)} == {VERBATIM_TEST}
    }
    assert len(lines) > 30
    for line in sorted(lines):
        command = next((words[1] for part in line.split(" && ") if (words := words_of(part))[0] == "dsdp"), "")
        home = homes.for_command(command, line)
        command_line = re.split(r" \| ", substitute_examples(line))[0].replace("/var/lib/dsdp", str(home))
        command_line = re.sub(r" (key\.txt|cluster\.backup|drafter-home)", rf" {machines.folder}/\1", command_line)
        if line == "dsdp revoke aebagb":  # The next line revokes the same machine, and the cluster remembers.
            command_line += f" && {command_line} --undo"
        if "TOKEN" in line or "dsdp-join-" in line:
            command_line = re.sub(r"TOKEN|dsdp-join-\S+", token(), command_line)
        environment = {
            "DSDP_HOME": str(home), "HOME": str(home), "PATH": f"{machines.folder}/bin:/usr/sbin:/usr/bin:/bin",
        }  # fmt: skip
        try:
            run_line(machines, command_line, environment)
        except AssertionError as error:
            failures[line] = str(error)[-600:]
    assert failures == {}, json.dumps(failures, indent=1)
    assert node_id_text(LAPTOP).startswith("aebagb")


def run_line(machines: Machines, line: str, environment: dict[str, str]) -> None:
    """Run a command on the second machine. Servers are stopped with Ctrl-C."""
    for part in re.split(r" && ", line):
        words = words_of(part)
        if words[0] != "dsdp":
            machines.shell("two", part, environment).wait_for_exit()
            continue
        if words[1] == "drain":
            selection = re.sub(r"--timeout \d+", "", shlex.join(words[2:]))  # The other options select the node.
            serve = shlex.split(f"serve --roles voter --peer 10.77.0.1:7171 {selection}")
            fork(machines, serve, environment).wait_for_output(READY_MESSAGES["serve"])
        terminal = fork(machines, words[1:], environment)
        if words[1] in READY_MESSAGES and "--fleet" not in words:
            terminal.wait_for_output(READY_MESSAGES[words[1]])
            terminal.interrupt(130 if words[1] == "token" else 0)  # `token` is interrupted before it finishes
        else:
            terminal.wait_for_exit()


def fork(machines: Machines, words: list[str], environment: dict[str, str]) -> Forked:
    out = machines.folder / f"out{len(list(machines.folder.glob('out*')))}"
    return machines.begun(Forked(machines.lan.namespace("two"), words, environment, "Say hi\n", out))
