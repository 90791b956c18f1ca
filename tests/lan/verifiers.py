"""A leader, two verifiers of one target and a client on a LAN, as real processes: the second verifier comes later."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from reference_nodes.trust import create_identity, init_cluster
from tests.lan.cluster import RECONNECT_BACKOFF_S, Stream
from tests.lan.lan import Delay, Lan, open_lan
from tests.lan.processes import Process, Watch, tails
from tests.lan.reader import contract_of
from tests.support.live_nodes import TARGET, target_only, vocabulary

LEADER, FIRST, SECOND, CLIENT = MACHINES = ("l", "v", "w", "r")
ROLES = {LEADER: "leader", FIRST: "verifier", SECOND: "verifier", CLIENT: "client"}
PROMPT = [token % 500 for token in range(7, 4007)]
FORWARD_S = 0.02
PREFILL_S = 0.01
"""Seconds to prefill 64 positions. A small model on a CPU takes ten times as long."""


class Verifiers:
    """Made by :func:`open_verifiers`."""

    def __init__(self, lan: Lan, home: Path) -> None:
        self.lan, self.home, self.watch = lan, home, Watch()
        self.processes: dict[str, Process] = {}
        self.ids: dict[str, str] = {}
        self._names = itertools.count(1)

    @property
    def reader(self) -> Process:
        return self.processes[CLIENT]

    def tails(self) -> str:
        return tails(list(self.processes.values()))

    def spawn(self, machine: str, *, errs: bool = False) -> None:
        """Start a machine's process. With ``errs``, it exports corrupted KV state."""
        config: dict[str, Any] = {
            "home": str(self.home),
            "identity": machine,
            "name": machine,
            "peers": [self.lan.address(machine, other) for other in MACHINES[:3] if other != machine],
            "redial": RECONNECT_BACKOFF_S,
            "roles": [ROLES[machine]],
            "host": None,
        }
        if machine != CLIENT:
            config["host"], config["port"] = self.lan.listen(machine)
        if ROLES[machine] == "verifier":
            config["target"] = TARGET
        module = "tests.lan.reader" if machine == CLIENT else "tests.lan.member"
        document = {
            "config": config,
            "forward": FORWARD_S,
            "reads": PREFILL_S,
            "errs": errs,
            "deferred": machine == SECOND,
        }
        log = self.home / f"{machine}.log"
        self.processes[machine] = Process(self.lan, machine, module, document, self.watch, log)

    def start(self, machine: str, *, errs: bool = False) -> None:
        """Start a machine's node, and wait until it can be reached."""
        if machine == SECOND:
            self.processes[machine].send_command(do="start")
        else:
            self.spawn(machine, errs=errs)
        process = self.processes[machine]
        line = process.expect("ready")
        self.ids[machine] = line["node"]
        if machine != CLIENT:
            self.lan.listening(machine, line["port"])

    def open(self, tokens: int, followers: int = 0) -> Stream:
        """A `solo` session with a long prompt."""
        size, digest = vocabulary()
        contract_fields = {"vocabulary": [size, digest.hex()], "prompt": PROMPT, "max_tokens": tokens, "seed": 1}
        contract_fields |= {"temperature": 0.8}
        stream = Stream(self, f"s{next(self._names)}", target_only(contract_of(contract_fields)), len(PROMPT))
        leader = self.ids[LEADER]
        self.reader.send_command(
            do="open", name=stream.name, contract=contract_fields, leader=leader, followers=followers
        )
        return stream

    def status(self, machine: str) -> dict[str, Any]:
        """Return the status document of a running machine."""

        def answer() -> dict[str, Any] | None:
            lines = self.reader.lines[since:]
            return next((line for line in lines if line["event"] == "status" and line["name"] == name), None)

        while True:
            name, since = f"q{next(self._names)}", len(self.reader.lines)
            self.reader.send_command(do="status", name=name)
            found = self.watch.until(answer, "the nodes answer a STATUS_REQUEST")["nodes"]
            if self.ids[machine] in found:  # else the client has no link to it yet
                document: dict[str, Any] = found[self.ids[machine]]
                return document


@contextmanager
def open_verifiers(kind: str, home: Path, delay: Delay | None = None, *, errs: bool = False) -> Iterator[Verifiers]:
    """Start all nodes except the second verifier. With ``errs``, the first exports corrupted KV state."""
    authority = init_cluster(home / "cluster", "lan")
    for machine in MACHINES:
        create_identity(authority, home, machine)
    with open_lan(kind, MACHINES, delay=delay) as lan:
        found = Verifiers(lan, home)
        try:
            found.spawn(SECOND)  # On a busy machine, its imports take longer than a whole stream.
            found.start(LEADER)
            found.start(FIRST, errs=errs)
            found.start(CLIENT)
            found.processes[SECOND].expect("imported")
            yield found
        finally:
            for process in found.processes.values():
                process.close()
