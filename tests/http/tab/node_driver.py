"""Run the web UI's browser drafter (a "tab") in Node.js, and act as its leader on a manual clock."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from conformance.examples.python.models import vocabulary_digest
from dsdproto import _testing
from dsdproto.connection import Connection, Side
from dsdproto.effects import LinkDown, Received
from dsdproto.registry import Feature, Role
from dsdproto.testmodel import TestModel
from dsdproto.wire.messages import Attach, Contract
from tests.support.processes import spawn

DRAFT = TestModel.parse("tm-1:v=4096,s=7,a=52429,d=1")  # the deterministic test model, with 80% agreement
FEATURES = tuple(map(int, (Feature.TREES, Feature.SCORES, Feature.PARAMETERS)))
ID = _testing.node_id("tab")


def command(script: str) -> list[str]:
    """Return the command line. Before 20.19, Node.js needs a flag to load the web UI's .js files as modules."""
    return ["node", "--experimental-detect-module", str(Path(__file__).with_name(script))]


@contextmanager
def node_process() -> Iterator[subprocess.Popen[str]]:
    """Run the script that controls the drafter's clock and socket. It exits when its stdin closes."""
    with spawn(command("puppet.mjs"), stdin=subprocess.PIPE, text=True) as process:
        yield process


def contract(prompt: tuple[int, ...], max_tokens: int = 1000, **changes: Any) -> Contract:
    return _testing.contract(prompt, max_tokens, (DRAFT.vocabulary, vocabulary_digest(DRAFT.vocabulary)), **changes)


def attach(contract: Contract, credit: int = 1, window: int = 4, width: int = 3) -> Attach:
    return Attach(session=bytes(16), contract=contract, committed=(), credit=credit, window=window, width=width)


class Tab:
    """A new DraftNode in the Node.js process, linked to a reference Connection. Times are in milliseconds."""

    def __init__(self, process: subprocess.Popen[str], positions: int = 2048, step: float = 20.0) -> None:
        """``positions`` is the KV cache size, and ``step`` is the duration of a forward pass."""
        self._process = process
        self._events: list[dict[str, Any]] = []
        self._messages: list[Any] = []
        self.link: Connection | None = None
        self.close_reason: str | None = None
        """why the link ended, as the leader saw it"""
        self.now = 0.0
        self.do("make", DRAFT.name, ID.hex(), positions, step)

    def do(self, *command: Any) -> None:
        """Run one puppet.mjs command, and relay messages between the tab and the link."""
        assert self._process.stdin and self._process.stdout
        print(json.dumps(command), file=self._process.stdin, flush=True)
        answer = json.loads(self._process.stdout.readline())
        self.now = answer["now"]
        self._events += answer["events"]
        if self.link is None:
            return
        sent = bytes.fromhex("".join(event["value"] for event in answer["events"] if event["kind"] == "send"))
        for event in self.link.receive(sent, self.now / 1000):
            if isinstance(event, Received):
                self._messages.append((event.channel, event.message))
            elif isinstance(event, LinkDown):
                self.close_reason = event.reason
        self._write()

    def accept(self) -> None:
        """Accept the tab's connection."""
        hello = _testing.hello("leader", [Role.LEADER], features=FEATURES, cluster=b"c" * 16)
        self.link, self.close_reason = Connection(Side.ACCEPTOR, hello, ID, bytes(16), self.now / 1000), None
        self._write()
        assert self.link.open, self.close_reason

    def send(self, channel: int, message: Any) -> None:
        assert self.link is not None
        self.link.send(channel, message)
        self._write()

    def _write(self) -> None:
        if self.link is not None and (data := self.link.data_to_send()):
            self.do("bytes", data.hex())

    def take_messages(self) -> list[tuple[int, Any]]:
        """Return the (channel, message) pairs that the tab has sent since the last call."""
        messages, self._messages = self._messages, []
        return messages

    def take_events(self, kind: str, field: str = "value") -> list[Any]:
        """Return ``field`` of each event of this kind since the last call for that kind."""
        found = [event[field] for event in self._events if event["kind"] == kind]
        self._events = [event for event in self._events if event["kind"] != kind]
        return found
