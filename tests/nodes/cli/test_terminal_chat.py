"""`dsdp chat` and `dsdp run` as a person uses them: in a pseudo-terminal, with pipes, and without a node."""

import json
import os
import re
import socket
import sys
from contextlib import contextmanager

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reference_nodes.cli import run_command
from reference_nodes.cli.main import main
from reference_nodes.cli.word_wrap import WordWrapper
from reference_nodes.network.known_addresses import KnownAddresses, save_known
from tests.nodes.cli.chat_commands import MAX_TOKENS, dsdp, expected_text, open_terminal
from tests.nodes.cli.chat_commands import address as address
from tests.support.live_nodes import LiveCluster
from tests.support.processes import DSDP, spawn

PROMPT_READY = "\x1b[?2004h"
WIDTH = 30
CONTEXT = 16384


@contextmanager
def terminal_chat(*options):
    """Yield a function that types keys, and returns the output up to the next prompt."""
    keyboard, terminal = open_terminal(WIDTH)
    env = os.environ | {"TERM": "xterm", "NO_COLOR": "1", "PROMPT_TOOLKIT_NO_CPR": "1", "COLUMNS": str(WIDTH)}

    def type_keys(keys):
        os.write(keyboard, keys.encode())
        output = b""
        while not output.endswith(PROMPT_READY.encode()):
            output += os.read(keyboard, 1)
        return output.decode().rpartition("\x1b[?2004l")[2].replace("\r", "")

    with spawn([*DSDP, "chat", *options], env=env, stdin=terminal, stdout=terminal, stderr=terminal) as chat:
        os.close(terminal)
        try:
            type_keys("")
            yield type_keys
            os.write(keyboard, b"\x04")
            assert chat.wait() == 0
        finally:
            chat.kill()
            os.close(keyboard)


def response_in(output):
    lines = output.partition("note: the response was cut off")[0].splitlines()
    assert len(lines) > 1 and max(map(len, lines)) <= WIDTH
    return " ".join(lines)


@pytest.mark.slow
def test_paste_history_wrapping_and_help(address):
    options = ["--peer", address, "-n", str(MAX_TOKENS), "-t", "0"]
    with terminal_chat(*options) as type_keys:
        assert "/clear" in type_keys("/?\r")
        type_keys("discarded\x03")
        assert response_in(type_keys("a\x1b\rb\r")) == expected_text("a\nb")
        type_keys("/clear\r")
        assert response_in(type_keys("\x1b[200~one\r  two\rthree\x1b[201~\r")) == expected_text("one\n  two\nthree")
    with terminal_chat(*options) as type_keys:
        assert response_in(type_keys("\x1b[A\r")) == expected_text("one\n  two\nthree")
    assert os.stat(os.path.join(os.environ["DSDP_HOME"], "chat-history")).st_mode & 0o077 == 0


def test_pasted_text_is_never_a_command_or_a_delimiter(address):
    def pasted(text):
        return f"\x1b[200~{text}\x1b[201~"

    with terminal_chat("--peer", address, "-n", str(MAX_TOKENS), "-t", "0") as type_keys:
        for text in ("/usr is full.\nWhat now?", '"""Add."""\ndef add(a, b): ...', "/quit"):
            assert response_in(type_keys(pasted(text) + "\r")) == expected_text(text)
            type_keys("/clear\r")
            assert response_in(type_keys("\x1b[A\x1b[A\r")) == expected_text(text), "recalled from the history"
            type_keys("/clear\r")
        type_keys('"""' + pasted('x = """a"""') + "\r")
        assert response_in(type_keys('b"""\r')) == expected_text('x = """a"""\nb')
        type_keys("/clear\r")
        assert response_in(type_keys('"""/quit"""\r')) == expected_text("/quit")
        assert "/again" in type_keys("/help " + pasted("me") + "\r")


def test_overlong_chat_drops_old_turns(address):
    messages = ["a" * 9000, "b" * 9000]
    result = dsdp("chat", "--peer", address, "-n", "2", text="\n".join(messages))
    assert result.stdout.splitlines() == [expected_text(message, tokens=2) for message in messages]
    assert "dropped the first 2 messages" in result.stderr


def test_dash_appends_stdin(address):
    result = dsdp("run", "Why?", "--peer", address, "-n", str(MAX_TOKENS), "-", text="Because.")
    assert result.stdout == expected_text("Why?\n\nBecause.") + "\n"
    assert f"cut off after {MAX_TOKENS} tokens; raise --max-tokens" in result.stderr
    assert dsdp("run", "smollm2", "Why?", "--peer", address).returncode == 2


def test_piped_text_follows_each_prompt(address, tmp_path):
    options = ["--peer", address, "-n", str(MAX_TOKENS), "--quiet"]
    result = dsdp("run", "Why?", *options, text="Because.")
    assert (result.stdout, result.stderr) == (expected_text("Why?\n\nBecause.") + "\n", "")
    (path := tmp_path / "p.jsonl").write_text('{"prompt": "A"}\n{"messages": [{"role": "user", "content": "B"}]}')
    reports = dsdp("run", "--prompts", str(path), "--json", *options, text="text").stdout.splitlines()
    assert [json.loads(line)["text"] for line in reports] == [expected_text(f"{each}\n\ntext") for each in "AB"]


def test_run_says_that_it_waits_for_a_silent_pipe(address, monkeypatch, capsys):
    source, sink = os.pipe()
    notices = []

    def write_late(notice):
        notices.append(notice)
        with open(sink, "w") as writer:
            writer.write("late")

    monkeypatch.setattr(run_command, "STDIN_NOTICE_S", 0)
    monkeypatch.setattr(run_command, "say", write_late)
    with open(source) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        assert main(["run", "Hi", "--peer", address, "-n", str(MAX_TOKENS)]) == 0
    assert capsys.readouterr().out == expected_text("Hi\n\nlate") + "\n"
    assert len(notices) == 1 and "< /dev/null" in notices[0]


def test_run_works_under_nohup_and_with_stdin_closed(address, monkeypatch, capsys):
    with open(os.open(os.devnull, os.O_WRONLY)) as unreadable:
        for stdin in (unreadable, None):
            monkeypatch.setattr(sys, "stdin", stdin)
            assert main(["run", "Hi", "--peer", address, "-n", str(MAX_TOKENS), "--quiet"]) == 0
            assert capsys.readouterr().out == expected_text("Hi") + "\n"


@pytest.mark.parametrize("command", ["run", "chat"])
def test_only_the_context_limits_a_response_in_a_script(address, command):
    message = "a" * (CONTEXT - 1100)
    result = dsdp(command, "--peer", address, "--quiet", text=message)
    assert result.stdout == expected_text(message, tokens=1100) + "\n"
    assert "cut off after 1100 tokens; the model's context is full" in result.stderr


def pretend_terminal(monkeypatch):
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)


def test_model_name_is_a_prompt_only_in_scripts(address, monkeypatch, capsys):
    options = ["--peer", address, "-n", str(MAX_TOKENS), "--quiet"]
    script = dsdp("run", "smollm2", *options)
    assert script.stdout == expected_text("smollm2") + "\n"
    assert "dsdp chat --model smollm2" in script.stderr
    pretend_terminal(monkeypatch)
    for command in ("run", "chat"):
        assert main([command, "smollm2", *options]) == 2
        assert "dsdp chat --model smollm2" in capsys.readouterr().err
    for word in ("qwen3:8b", "llama3.2", "mistral:latest", "Qwen/Qwen3-0.6B", "SmolLM2:q4:latest"):
        assert main(["run", word, *options]) == 2
        assert f"dsdp chat --model {word}" in capsys.readouterr().err
    for word in ("TCP/IP", "llama", "python3.12", "12:30", "what?", "a" * 300):
        assert main(["run", word, *options]) == 0


@pytest.mark.usual("run")
@pytest.mark.parametrize("command", ["run", "chat"])
def test_stopped_node_is_reported_once(command, tmp_path, monkeypatch, capsys):
    identity = LiveCluster.create(tmp_path).identity()
    pretend_terminal(monkeypatch)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        save_known(identity.directory, KnownAddresses(own=(f"127.0.0.1:{closed.getsockname()[1]}",)))
        words = [command, "Hi", "--home", str(tmp_path), "--no-mdns"]
        assert main(words) == 1
        assert capsys.readouterr().err == f"dsdp {command}: no node is running. Start one with `dsdp up`.\n"
        assert main([*words, "--wait", "0.2"]) == 1
        error = capsys.readouterr().err
        assert "within 0.2 s" in error and error.count("dsdp up") == 1


def test_bare_command_prints_help():
    result = dsdp()
    assert (result.returncode, result.stdout) == (0, dsdp("--help").stdout)


def wrap(chunks, width):
    wrapper = WordWrapper(width)
    return "".join(map(wrapper.push, chunks)) + wrapper.flush()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("one two three", "one two\nthree"),
        ("if a:\n    b", "if a:\n    b"),
        ("a http://example b", "a\nhttp://example\nb"),
        ("空空空 a", "空空空\na"),
        ("one \x1b[32mtw\x1b[0mo x", "one \x1b[32mtw\x1b[0mo\nx"),
    ],
)
def test_word_wrap(text, expected):
    assert wrap([text], 7) == expected


@given(st.lists(st.text("ab \n", max_size=8)), st.integers(2, 12))
def test_word_wrap_keeps_words_and_fits_lines(chunks, width):
    text = "".join(chunks)
    wrapped = wrap(chunks, width)
    assert wrapped.split() == text.split()
    if all(len(word) <= width for word in re.findall(" *[ab]*", text)):
        assert all(len(line) <= width for line in wrapped.splitlines())
