"""Subprocesses that never outlive their test. `tests.lan.terminals` adds waiting for text that a person reads."""

import json
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress

DSDP = [sys.executable, "-m", "reference_nodes.cli.main"]


@contextmanager
def spawn(command, *, graceful=False, **options):
    """Yield a process with a pipe from its stdout, and kill it at the end. ``options`` are those of `Popen`.

    ``graceful`` first gives it a minute after SIGTERM, to stop its own children.
    """
    with subprocess.Popen(command, **{"stdout": subprocess.PIPE, **options}) as process:
        try:
            yield process
        finally:
            if graceful:
                process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(60)
            process.kill()


def read_events(process, *names):
    """Read the output of a `--json` command until all these events have come. Return the latest event of each name."""
    events = {}
    while missing := set(names) - events.keys():
        line = process.stdout.readline()
        if not line:
            errors = process.stderr.read() if process.stderr else ""
            raise AssertionError(f"{process.args} ended without {missing}, after {events}\n{errors}")
        event = json.loads(line)
        events[event["event"]] = event
    return events


def read_event(process, name):
    return read_events(process, name)[name]


def discard_output(pipe):
    """Keep reading, because a full pipe would block the process."""
    threading.Thread(target=pipe.read, daemon=True).start()
