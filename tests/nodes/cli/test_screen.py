"""The terminal ends up showing the full response, whatever status lines and notes are printed during it."""

from __future__ import annotations

import io
import logging
import os
import random
import re
import sys
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path

import pytest

from dsdproto.roles.client import Waiting
from reference_nodes.cli.output import WholeAnswer
from reference_nodes.cli.response_display import report_stall
from reference_nodes.display.progress import say
from reference_nodes.text.response.session_stats import Stall
from reference_nodes.text.response.wait_status import WaitingLine
from tests.nodes.cli.chat_commands import ROWS, open_terminal
from tests.support.processes import spawn

WORDS = ("a", " sky", " is", " blue.", "\n", "\n\n", " naïve", "\t", "空", "e\u0301", " " + "long" * 9, "")


class Emulator:
    """A small terminal with xterm's deferred wrap: a full row wraps at the next character, unless the cursor moves."""

    def __init__(self, width: int) -> None:
        self.width = width
        self._rows: list[dict[int, str]] = [{} for _ in range(ROWS)]
        """including scrollback"""
        self._x = self._y = 0
        self._full = False
        self._saved = (0, 0)

    @property
    def lines(self) -> list[str]:
        rows = ("".join(row.get(x, " ") for x in range(self.width)).rstrip() for row in self._rows)
        return "\n".join(rows).rstrip("\n").splitlines()

    def feed(self, text: str) -> Emulator:
        for part in re.findall(r"\x1b\[\d*.|\x1b.|.", text, re.S):
            if part[0] >= " ":
                self._print(part)
            elif not part.endswith("m"):
                self._control(part)
        return self

    def _print(self, letter: str) -> None:
        if unicodedata.combining(letter):
            return
        wide = unicodedata.east_asian_width(letter) == "W"
        if self._full or self._x + wide >= self.width:
            self._control("\n")
        self._rows[self._y - ROWS].update({self._x: letter, **({self._x + 1: ""} if wide else {})})
        self._full = self._x + 1 + wide == self.width
        self._x = min(self._x + 1 + wide, self.width - 1)

    def _control(self, code: str) -> None:
        self._full = False
        match code:
            case "\n" | "\x1bD":
                self._rows += [{}] if self._y == ROWS - 1 else []
                self._x, self._y = 0 if code == "\n" else self._x, min(self._y + 1, ROWS - 1)
            case "\r":
                self._x = 0
            case "\t":
                self._x = min(self._x // 8 * 8 + 8, self.width - 1)
            case "\x1b[A" | "\x1b[B":
                self._y = max(self._y - 1, 0) if code == "\x1b[A" else min(self._y + 1, ROWS - 1)
            case "\x1b7":
                self._saved = self._x, self._y
            case "\x1b8":
                self._x, self._y = self._saved
            case "\x1b[K" | "\x1b[J":
                self._rows[self._y - ROWS] = {x: it for x, it in self._rows[self._y - ROWS].items() if x < self._x}
                for y in range(self._y + 1, ROWS) if code == "\x1b[J" else ():
                    self._rows[y - ROWS] = {}
            case _:
                raise AssertionError(f"{code!r} is not emulated")


class Stream(io.StringIO):
    """A stream that reports ``descriptor`` as its file, and copies its output to ``terminal``."""

    def __init__(self, descriptor: int, terminal: Emulator | None) -> None:
        super().__init__()
        self._descriptor, self._terminal = descriptor, terminal

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, text: str) -> int:
        if self._terminal is not None:
            self._terminal.feed(text)
        return super().write(text)


@contextmanager
def emulated_streams(out: str, err: str, width: int) -> Iterator[tuple[Emulator, Stream, Stream]]:
    """stdout and stderr are each a ``terminal``, a ``file``, or a ``pipe`` to a program that prints what it reads."""
    terminal, descriptors = Emulator(width), (*open_terminal(width), *os.pipe(), os.open(__file__, os.O_RDONLY))
    kinds = {"terminal": descriptors[1], "pipe": descriptors[3], "file": descriptors[4]}
    stdout, stderr = (Stream(kinds[kind], None if kind == "file" else terminal) for kind in (out, err))
    try:
        with redirect_stdout(stdout), redirect_stderr(stderr):
            yield terminal, stdout, stderr
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


@pytest.fixture(autouse=True)
def xterm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.delenv("FORCE_COLOR", raising=False)


def play(rng: random.Random) -> tuple[list[str], str, list[str]]:
    """Print a response mixed with statuses and notes. Return the earlier notes, the text and the later notes."""
    line, before, text, later = WaitingLine(), list[str](), "", list[str]()
    with suppress(KeyboardInterrupt), WholeAnswer() as answer:
        for step in range(rng.randrange(60)):
            kind, note = rng.randrange(10), f"note {step}{rng.choice(WORDS[-5:])}"
            if kind < 5:
                pieces = [(rng.choice(WORDS), rng.randrange(3)) for _ in range(rng.randrange(3))]
                answer.say(pieces)
                text += "".join(piece for piece, _ in pieces)
            elif kind < 9:
                line(
                    rng.choice([None, Waiting(0, step, 6000), Waiting(0, step, 6000)]) if sys.stderr.isatty() else None
                )
            else:
                (later if text else before).append(note)
                assert logging.lastResort is not None
                say(note) if step % 2 else logging.lastResort.handle(logging.makeLogRecord({"msg": note}))
        if text and rng.randrange(4) == 0:
            raise KeyboardInterrupt
    return before, text, later


@pytest.mark.parametrize("seeds", [60, pytest.param(5000, marks=pytest.mark.campaign)])
@pytest.mark.parametrize(
    ("out", "err"), [("terminal", "terminal"), ("pipe", "terminal"), ("file", "terminal"), ("terminal", "file")]
)
def test_screen_ends_with_the_full_response(out: str, err: str, seeds: int) -> None:
    for seed in range(seeds):
        rng = random.Random(seed)
        with emulated_streams(out, err, rng.choice([5, 12, 40])) as (terminal, stdout, stderr):
            before, text, later = play(rng)
        lines = [text] if err == "file" else [*before, *([] if out == "file" else [text]), *later]
        assert terminal.lines == Emulator(terminal.width).feed("\n".join(lines)).lines, f"seed {seed}"
        assert re.sub(r"\x1b\[\d*m", "", stdout.getvalue()) == text + "\n", f"seed {seed}"
        assert err != "file" or stderr.getvalue().splitlines() == before + later, f"seed {seed}"


def test_wait_reason_appears_below_the_text() -> None:
    with emulated_streams("terminal", "terminal", 40) as (terminal, _, _), WholeAnswer() as answer:
        line = WaitingLine()
        line(Waiting(2, 0, 0))
        assert terminal.lines == ["waiting, 1 before you"]
        answer.say([("The sky", 1)])
        line(None)
        line(Waiting(0, 48, 49))
        assert terminal.lines == ["The sky", "prefill: 48 of 49 tokens"]
        report_stall(Stall(2, "lost", 0.0))
        assert terminal.lines == ["The sky", "note: interrupted after 2 tokens: lost;"]
        answer.say([(" is blue.", 0)])
        assert terminal.lines == ["The sky is blue."]
    assert terminal.lines == [
        "The sky is blue.",
        "note: interrupted after 2 tokens: lost;",
        "trying to resume",
    ]


def test_a_dumb_terminal_gets_no_escapes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "dumb")
    with emulated_streams("terminal", "terminal", 40) as (terminal, _, stderr), WholeAnswer() as answer:
        answer.say([("The sky", 1)])
        WaitingLine()(Waiting(2, 0, 0))
    assert terminal.lines == ["The sky", "waiting, 1 before you"] and "\x1b" not in stderr.getvalue()


PROGRAM = """
import random
from tests.nodes.cli.test_screen import play
for seed in range(30):
    play(random.Random(seed))
"""


@pytest.mark.slow
def test_screen_on_a_real_terminal() -> None:
    """Here stdout and stderr are buffered separately."""
    ours, theirs = open_terminal(12)
    output = b""
    with spawn([sys.executable, "-c", PROGRAM], stdout=theirs, stderr=theirs, cwd=Path(__file__).parents[3]):
        os.close(theirs)
        with suppress(OSError):  # how Linux reports that the other end is closed
            while more := os.read(ours, 4096):
                output += more
    os.close(ours)
    with emulated_streams("terminal", "terminal", 12) as (terminal, _, _):
        exec(PROGRAM)
    assert Emulator(12).feed(output.decode()).lines == terminal.lines
