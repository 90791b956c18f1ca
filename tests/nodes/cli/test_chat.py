"""`dsdp run` with several prompts, and `dsdp chat`, against a running node."""

from __future__ import annotations

import json
import os
import pty
import subprocess
from pathlib import Path

import pytest

from reference_nodes.cli.chat_command import question
from reference_nodes.text.vocabulary import Vocabulary
from tests.nodes.cli.chat_commands import MAX_TOKENS, TIMEOUT_S, dsdp, expected_text
from tests.nodes.cli.chat_commands import address as address
from tests.support.live_nodes import TARGET
from tests.support.processes import DSDP, spawn


def test_system_prompt_stop_string_and_quiet(address: str) -> None:
    stop = expected_text("Be short.", "Hi").split()[4]
    argv = ["run", "Hi", "-n", str(MAX_TOKENS), "--peer", address, "--system", "Be short.", "--stop", stop]
    result = dsdp(*argv, "--quiet")
    assert (result.stdout, result.stderr) == (expected_text("Be short.", "Hi").partition(stop)[0] + "\n", "")
    report = json.loads(dsdp(*argv, "--json").stdout)
    assert report["finish"] == "stop_string" and report["text"] + "\n" == result.stdout
    assert len(report["token_ids"]) == len(report["origins"]) == report["tokens"] <= MAX_TOKENS


def test_second_request_reports_cached_system_prompt(address: str) -> None:
    system = " ".join(map(str, range(100, 200)))
    argv = ["-n", "1", "--peer", address, "--system", system, "--json"]
    first, second = (json.loads(dsdp("run", message, *argv).stdout)["cached_tokens"] for message in ("Hi", "Bye"))
    prompt = Vocabulary(TARGET).encode_chat([{"role": "system", "content": system}])
    assert first == 0 and 0.9 * len(prompt) < second <= len(prompt) + 1


def test_many_prompts_and_one_from_a_pipe(address: str, tmp_path: Path) -> None:
    file = tmp_path / "questions.csv"
    file.write_text("id;question\r\n1;Hi\r\n2;Naïve?\r\n", "utf-16", newline="")
    argv = ["run", "-n", str(MAX_TOKENS), "--peer", address]
    rows = [json.loads(line) for line in dsdp(*argv, "--prompts", str(file), "--json").stdout.splitlines()]
    assert [(row["prompt"], row["text"]) for row in rows] == [
        ("Hi", expected_text("Hi")),
        ("Naïve?", expected_text("Naïve?")),
    ]
    assert dsdp(*argv, "--quiet", text="Hi").stdout == expected_text("Hi") + "\n"
    for wrong in (["x", "--prompts", str(file)], ["x", "--raw", "--system", "y"], ["x", "--stop", ""]):
        assert dsdp(*argv, *wrong).returncode == 2
    other = dsdp(*argv, "x", "--model", "tm-1:v=512,s=8")
    assert other.returncode == 2 and f"serves {TARGET}, not tm-1:v=512,s=8" in other.stderr


def test_a_conversation_is_remembered(address: str) -> None:
    lines = ["Hi", "/again", "And?", "/clear", "/system Be short.", "And?", "/dance", "/etc/fstab?", "/quit", "never"]
    result = dsdp("chat", "-n", str(MAX_TOKENS), "--peer", address, text="\n".join(lines) + "\n")
    first = expected_text("Hi")
    second = expected_text("Be short.", "And?")
    assert result.stdout.splitlines() == [
        first,
        first,
        expected_text("Hi", first, "And?"),
        second,
        expected_text("Be short.", "And?", second, "/etc/fstab?"),
    ], result.stderr
    assert "unknown command /dance" in result.stderr and result.returncode == 1


def test_first_question_may_be_an_argument(address: str) -> None:
    result = dsdp("chat", "Hi", "-n", str(MAX_TOKENS), "--peer", address, text="And?\n")
    assert result.stdout.splitlines() == [expected_text("Hi"), expected_text("Hi", expected_text("Hi"), "And?")], (
        result.stderr
    )


def test_missing_response_is_a_failure(address: str) -> None:
    result = dsdp("chat", "--peer", address, "--model", "tm-1:v=64,s=1", text="Hi\n")
    assert (result.stdout, result.returncode) == ("", 1) and TARGET in result.stderr


@pytest.mark.slow
def test_run_without_a_prompt_is_a_chat_on_a_terminal(address: str) -> None:
    keyboard, terminal = pty.openpty()
    command = [*DSDP, "run", "-t", "0", "-n", str(MAX_TOKENS), "--peer", address]
    with spawn(command, stdin=terminal, stderr=subprocess.STDOUT, text=True) as chat:
        os.close(terminal)
        os.write(keyboard, b"Hi\n/quit\n")
        out, _ = chat.communicate(timeout=TIMEOUT_S)
    os.close(keyboard)
    assert chat.returncode == 0 and expected_text("Hi") in out and "/help" in out


def test_a_question_of_several_lines() -> None:
    lines = iter(['"""one', "  two", 'three"""', " four ", '"""five"""'])

    def read(prompt: str) -> str:
        for line in lines:
            return line
        raise EOFError

    assert [question(read) for _ in range(4)] == ["one\n  two\nthree", "four", "five", None]


def test_no_piped_message_is_lost_in_silence(address: str) -> None:
    options = ["--peer", address, "-n", str(MAX_TOKENS), "--quiet"]
    unclosed = dsdp("chat", *options, text='"""one\ntwo\n')
    assert (unclosed.returncode, unclosed.stdout) == (0, expected_text("one\ntwo") + "\n")
    assert dsdp("chat", *options, text="/usr is full\n").returncode == 1
