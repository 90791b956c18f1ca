"""The status messages of `dsdp run` while it waits for tokens."""

from __future__ import annotations

import io
import subprocess
import sys

from dsdproto.roles.client import Waiting
from reference_nodes.text.response.wait_status import CLEAR, WaitingLine


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


# Waiting(queue position, prefilled tokens, prompt tokens). None means that the wait is over.
UPDATES = (Waiting(3, 0, 6000), Waiting(1, 0, 6000), Waiting(0, 64, 6000), Waiting(0, 128, 6000), None, None)


def test_terminal_status_line_is_overwritten_and_cleared() -> None:
    line = WaitingLine(terminal := Terminal())
    for update in UPDATES:
        line(update)
    assert terminal.getvalue().split(CLEAR)[1:] == [
        "waiting, 2 before you",
        "waiting, next in turn",
        "prefill: 64 of 6,000 tokens",
        "prefill: 128 of 6,000 tokens",
        "",
    ]


def test_file_gets_one_line_per_queue_position() -> None:
    line = WaitingLine(file := io.StringIO())
    for update in UPDATES:
        line(update)
    assert file.getvalue().splitlines() == [
        "waiting, 2 before you",
        "waiting, next in turn",
        "prefill: 64 of 6,000 tokens",
    ]


# Prints a response to stdout in two chunks, with status and log lines on stderr before, between and after them.
SCRIPT = """
import logging
from dsdproto.roles.client import Waiting
from reference_nodes.cli.output import WholeAnswer
from reference_nodes.display.progress import say
from reference_nodes.text.response.wait_status import WaitingLine

line = WaitingLine()
line(Waiting(2, 0, 0))
with WholeAnswer() as answer:
    answer.say([("The sky ", 0)])
    line(Waiting(0, 64, 2000))
    logging.getLogger("dsdp.peers").warning("a machine is gone")
    answer.say([("is blue.", 1)])
say("2 tokens")
"""


def test_response_is_intact_when_streams_share_a_file() -> None:
    """``dsdp run ... > answer.txt 2>&1``."""
    command = [sys.executable, "-c", SCRIPT]
    together = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True).stdout
    notes = ["prefill: 64 of 2,000 tokens", "a machine is gone"]
    assert together.splitlines() == ["waiting, 1 before you", "The sky is blue.", *notes, "2 tokens"]
    apart = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (apart.stdout, apart.stderr.splitlines()[1:3]) == ("The sky is blue.\n", notes)
