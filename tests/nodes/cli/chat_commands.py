"""Run chat commands against a node, with pipes or a terminal."""

from __future__ import annotations

import fcntl
import io
import json
import pty
import struct
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout

import pytest

from reference_nodes.cli.main import main
from reference_nodes.client import make_contract
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.live_nodes import TARGET, target_only
from tests.support.processes import DSDP, spawn

TIMEOUT_S = 120.0
MAX_TOKENS = 12


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a one-node cluster, whose data directory is set in the environment."""
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DSDP_HOME", str(home))
        dsdp("init").check_returncode()
        serve = ["serve", "--roles", "leader,verifier", "--model", TARGET, "--host", "127.0.0.1", "--no-mdns", "--json"]
        with spawn([*DSDP, *serve, "--until-eof"], stdin=subprocess.PIPE) as node:
            assert node.stdin is not None and node.stdout is not None
            ready = json.loads(node.stdout.readline())
            yield f"{ready['host']}:{ready['port']}"
            node.stdin.close()
            assert node.wait(TIMEOUT_S) == 0


def dsdp(*argv: str, text: str = "") -> subprocess.CompletedProcess[str]:
    """Run a command in this process, because starting another takes far longer than the response."""
    out, err = io.StringIO(), io.StringIO()
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(out), redirect_stderr(err):
        patch.setattr(sys, "stdin", stdin_with(text))
        try:
            code = main(argv)
        except SystemExit as refusal:
            code = int(refusal.code or 0)
    return subprocess.CompletedProcess(argv, code, out.getvalue(), err.getvalue())


def expected_text(*messages: str, tokens: int = MAX_TOKENS) -> str:
    """Return the output without speculation. The test model renders tokens as their ids."""
    vocabulary = Vocabulary(TARGET)
    prompt = vocabulary.encode_chat([{"role": "user", "content": text} for text in messages])
    return " ".join(
        map(str, target_only(make_contract((vocabulary.size, vocabulary.digest), prompt, max_tokens=tokens)))
    )


def stdin_with(text: str) -> io.TextIOWrapper:
    return io.TextIOWrapper(io.BufferedReader(io.BytesIO(text.encode())))


ROWS = 4


def open_terminal(width: int) -> tuple[int, int]:
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", ROWS, width, 0, 0))
    return ours, theirs
