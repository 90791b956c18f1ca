"""``dsdp drain``: hand off active sessions, then stop this machine's node."""

from __future__ import annotations

import argparse
import json
import os
import time
from pathlib import Path
from typing import Any

import trio

from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_node, home_of
from reference_nodes.cli.output import say
from reference_nodes.cli.runner import run_trio
from reference_nodes.errors import NodeError

POLL_INTERVAL_S = 0.1
TAKEN_WITHIN = 1.0
"""Seconds to wait for the node to pick up the request file, before a signal is sent instead."""


class NotRunning(NodeError):
    """There is no node to drain."""

    code = "not-running"


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "drain",
        run,
        COMMANDS["drain"],
        "Stop this machine's node (`dsdp up` or `dsdp serve`) gracefully. It stops accepting sessions, hands off "
        "those that it verifies to other machines with the same model, finishes the rest, and exits within a minute. "
        "Ctrl-C also hands off sessions, but does not wait for the rest.",
        "dsdp drain\ndsdp drain && sudo reboot\ndsdp drain --name second       one of several nodes on this machine",
    )
    add_node(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    return run_trio(_drain, args)


async def _request_drain(directory: Path, process: int) -> None:
    """Request a drain through a file. Fall back to a signal, which is all that nodes up to version 0.3.0 support.

    The node must never get both, because a second request stops it immediately.
    """
    from reference_nodes._lifecycle.draining import DRAIN
    from reference_nodes._local.pid_file import REQUEST, ask_to_drain, process_of, take_request

    ask_to_drain(directory)
    with trio.move_on_after(TAKEN_WITHIN):
        while (directory / REQUEST).exists():
            await trio.sleep(POLL_INTERVAL_S)
    if DRAIN is not None and take_request(directory) and process_of(directory) == process:
        os.kill(process, DRAIN)


async def _drain(args: argparse.Namespace) -> int:
    from reference_nodes._local.pid_file import process_of
    from reference_nodes.trust import load_identity

    directory = load_identity(home_of(args), args.name, check=False).directory
    process = process_of(directory)
    if process is None:
        raise NotRunning(
            f"no node named {args.name!r} is running on this machine.",
            "Use --name for another node. If another user started it, run this command as that user.",
        )
    begin = time.monotonic()
    try:
        await _request_drain(directory, process)
    except PermissionError as error:
        raise NotRunning(f"the node (process {process}) belongs to another user.", "Drain it as that user.") from error
    if not args.json:
        say("stopping: waiting for active sessions to finish or move")
    while process_of(directory) == process:
        await trio.sleep(POLL_INTERVAL_S)
    seconds = round(time.monotonic() - begin, 1)
    if args.json:
        print(json.dumps({"drained": True, "seconds": seconds}))
    else:
        say(f"stopped after {seconds:g} s")
    return 0
