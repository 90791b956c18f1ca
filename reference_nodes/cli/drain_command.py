"""``dsdp drain``: hand off active sessions, then stop this machine's node."""

from __future__ import annotations

import argparse
import json
import time
from math import inf
from pathlib import Path
from typing import Any

import trio

from dsdproto.errors import NodeError
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_node, count, home_of
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.progress import say
from reference_nodes.local.drain_files import read_report, read_stranded, stranded_text, write_request

POLL_INTERVAL_S = 0.1
MAX_TIMEOUT_S = 86_400
_EXIT_GRACE_S = 30.0
"""Seconds that a node may take to confirm a request, or to exit after the deadline."""
_FROZEN = "It may be frozen. To stop it now, kill process {}."


class _NotResponding(NodeError):
    code = "not-responding"


class NotRunning(NodeError):
    """There is no node to drain."""

    code = "not-running"


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "drain",
        run,
        COMMANDS["drain"],
        "Stop this machine's node (`dsdp up` or `dsdp serve`) gracefully. It refuses new requests, hands off the "
        "sessions that it verifies to other machines with the same model, and waits for the rest while they make "
        "progress. The command fails if any were cut off. Ctrl-C at the node also hands off sessions, but does not "
        "wait for the rest.",
        "dsdp drain\ndsdp drain && sudo reboot\ndsdp drain --timeout 600\n"
        "dsdp drain --name second       one of several nodes on this machine",
    )
    parser.add_argument(
        "--timeout",
        type=count(0, MAX_TIMEOUT_S),
        default=inf,
        metavar="SECONDS",
        help="end unfinished responses with an error after this time (default: no deadline)",
    )
    add_node(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    return run_trio(_drain, args)


async def _request_drain(directory: Path, process: int, timeout_s: float) -> None:
    """Request a drain through a file, and wait for the node to take it, unless there is a deadline anyway."""
    from reference_nodes.local.pid_file import REQUEST, process_of

    write_request(directory, timeout_s)
    if timeout_s < inf:
        return
    with trio.move_on_after(_EXIT_GRACE_S):
        while (directory / REQUEST).exists() and process_of(directory) == process:
            await trio.sleep(POLL_INTERVAL_S)
        return
    raise _NotResponding(f"the node has not confirmed the request in {_EXIT_GRACE_S:g} s.", _FROZEN.format(process))


async def _drain(args: argparse.Namespace) -> int:
    from reference_nodes.local.pid_file import process_of
    from reference_nodes.paths import no_node
    from reference_nodes.trust import load_identity

    directory = load_identity(home_of(args), args.name, check=False).directory
    process = process_of(directory)
    if process is None:
        raise NotRunning(
            f"{no_node(args.name)} is running on this machine.",
            "Use --name for another node. If another user started it, run this command as that user.",
        )
    begin, timeout_s = time.monotonic(), getattr(args, "timeout", inf)
    try:
        await _request_drain(directory, process, timeout_s)
    except PermissionError as error:
        raise NotRunning(f"the node (process {process}) belongs to another user.", "Drain it as that user.") from error
    if not args.json:
        say("stopping: waiting for active sessions to finish or move")
    with trio.move_on_after(timeout_s + _EXIT_GRACE_S) as deadline:
        while process_of(directory) == process:
            await trio.sleep(POLL_INTERVAL_S)
    if deadline.cancelled_caught:
        raise _NotResponding(
            f"the node is still running {_EXIT_GRACE_S:g} s after the deadline.", _FROZEN.format(process)
        )
    seconds = round(time.monotonic() - begin, 1)
    report = read_report(directory, process)
    failed = report is not None and any(report)
    stranded = [] if report is None else read_stranded(directory)
    if stranded and not args.json:
        say(f"warning: {stranded_text(stranded)}")
    if args.json:
        lost = report and report._asdict()
        print(json.dumps({"drained": not failed, "seconds": seconds, "lost": lost, "unavailable": stranded}))
    elif failed:
        say(f"error: after {seconds:g} s, {report}. Their clients must retry")
    else:
        say(f"stopped after {seconds:g} s")
    return int(failed)
