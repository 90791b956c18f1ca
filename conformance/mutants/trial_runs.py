"""One broken, odd or unchanged testee in a process of its own, and cases run against it."""

from __future__ import annotations

import json
import os
import queue
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO

from conformance.case import Case, Rung, load
from conformance.door.dial import Dial, DialDoor
from conformance.door.exec import ExecDoor
from conformance.mutants import _fork_server as warm
from conformance.mutants.kinds import CHAOS, EXEC, STARTED
from conformance.mutants.patching import PATCHES, Patch
from conformance.reach._listen_addresses import reserve_addresses as free_places
from conformance.reach.pki import issue
from conformance.runner import Options, Runner
from conformance.testee import Door
from conformance.verdict import Verdict
from dsdproto.errors import DsdpError
from dsdproto.registry import Role

START_SECONDS = 60.0
END_SECONDS = 2.0
PROBES = {
    EXEC: "frame/one", "verifier": "verifier/greedy", "drafter": "drafter/attached-first",
    "leader": "leader/solo-greedy", "voter": "voter/promise", "client": "client/whole-stream",
    "stage": "stage/chain", CHAOS: "chaos/verifier-killed", STARTED: "leader/solo-greedy",
}  # fmt: skip
"""A happy path for each role, which a mutant should pass that is broken somewhere else."""


class NoTestee(DsdpError):
    """A mutant or odd node that does not start; says what it printed."""


@dataclass(frozen=True)
class Order:
    """What one worker process is to do.

    :param subject: name of a mutant or odd node, or `none`.
    :param ids: of the cases; empty: all live cases of the role.
    :param patches: in place of a subject's: for mutants that are in no table.
    :param first: stop at the first case that fails.
    :param confirm: a failure that rests on time gets a second try. Mutants get none: most of them fall by what does not
        come, and the controls show that it comes from a node that is not broken.
    """

    subject: str
    role: str
    besides: tuple[str, ...]
    arguments: tuple[str, ...]
    ids: tuple[str, ...]
    seed: int
    patience: float
    jobs: int
    patches: tuple[Patch, ...] = ()
    first: bool = False
    confirm: bool = False


@dataclass(frozen=True)
class Answer:
    verdicts: dict[str, str]
    reasons: dict[str, str]
    trouble: str
    seconds: float


def carry_out(order: Order) -> Answer:
    """Start the testee, run the cases, end the testee. Never raises: what goes wrong is ``trouble``."""
    begin = time.monotonic()
    cases = chosen(order)
    try:
        with _door(order) as door:
            runner = Runner(door, Options(order.seed, order.patience, order.jobs, order.first, confirm=order.confirm))
            # The happy path by itself: what comes behind it may bring a mutant down.
            first = [case for case in cases if case.id == PROBES[order.role] and order.ids]
            results = runner.run(first) if first else []
            results += runner.run([case for case in cases if case not in first])
        trouble = runner.interrupted
    except (DsdpError, OSError) as error:
        return Answer({}, {}, str(error), time.monotonic() - begin)
    verdicts = {result.case.id: result.outcome.verdict.value for result in results}
    reasons = {result.case.id: result.outcome.reason for result in results if result.outcome.verdict != Verdict.PASS}
    if trouble and any(verdict in ("FAIL", "WARN") for verdict in verdicts.values()):
        trouble = ""  # a testee that falls over is a testee that failed
    return Answer(verdicts, reasons, trouble, time.monotonic() - begin)


def chosen(order: Order) -> list[Case]:
    """The cases of an order."""
    registry = load()
    if order.ids:
        return [registry[case_id] for case_id in dict.fromkeys(order.ids)]
    return [case for case in registry if case.rung is Rung.LIVE and case.role is Role[order.role.upper()]]


@contextmanager
def _door(order: Order) -> Iterator[Door]:
    with tempfile.TemporaryDirectory(prefix="dsdp-selftest-") as directory:
        subject = order.subject
        if order.patches:
            path = Path(directory, "patches.json")
            path.write_text(json.dumps([asdict(patch) for patch in order.patches]), "utf-8")
            subject = f"{PATCHES}{path}"
        if order.role in (EXEC, CHAOS, STARTED):
            command = [sys.executable, "-m", "conformance.mutants", subject, order.role]
            with ExecDoor(command, patience=order.patience) as door:
                yield door
            return
        # Each node has an identity and a vote journal of its own.
        authority, identity = issue(Path(directory))
        roles = ",".join((order.role, *order.besides))
        dials = order.ids and any("peers" in case.needs for case in chosen(order))
        with free_places(1 if dials else 0) as listen:
            told = [part for host, port in listen for part in ("--peer", f"{host}:{port}")]
            arguments = [subject, "--roles", roles, "--identity", str(identity), *told, *order.arguments]
            with _node(arguments, START_SECONDS * max(1.0, order.patience)) as port:
                dial = Dial.at(f"127.0.0.1:{port}", authority)
                with DialDoor(dial, (Role[order.role.upper()],), listen, order.patience) as door:
                    yield door


@contextmanager
def _node(arguments: Sequence[str], seconds: float) -> Iterator[int]:
    """Port of a live node. It ends when its input does, and is killed if it does not."""
    (stdin, give), (take, stdout) = os.pipe(), os.pipe()
    with tempfile.TemporaryFile() as said:
        node = warm.start(arguments, stdin, stdout, said.fileno())
        os.close(stdin)
        os.close(stdout)
        try:
            yield _port(take, said, seconds)
        finally:
            os.close(give)
            if not node.ended(END_SECONDS):
                node.kill()


def _port(pipe: int, said: IO[bytes], seconds: float) -> int:
    # In a thread: not every system can wait for a pipe.
    lines: queue.SimpleQueue[bytes] = queue.SimpleQueue()

    def read() -> None:
        with os.fdopen(pipe, "rb") as output:
            lines.put(output.readline())
            while output.readline():  # A client prints a line for each session, and a full pipe would block it.
                pass

    threading.Thread(target=read, daemon=True).start()
    line = b""
    with suppress(queue.Empty):
        line = lines.get(timeout=seconds)
    if not line:
        said.seek(0)
        tail = said.read().decode(errors="replace").strip().splitlines()[-3:]
        raise NoTestee(f"the node under test does not start: {' / '.join(tail) or 'no output'}")
    return int(json.loads(line)["port"])
