"""`--chat-template` replaces one model's template for everything that sends requests from this machine."""

import subprocess

import httpx
import pytest

from reference_nodes.cli import up_command
from reference_nodes.cli.main import main
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.vocabulary import Vocabulary
from tests.nodes.cli.chat_commands import dsdp
from tests.support.ports import free_ports
from tests.support.processes import DSDP, read_events, spawn
from tests.support.scripted_model import write_scripted_model
from tests.support.tiny_gguf import write_gguf

TEMPLATE = "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}{{ '\\n' }}"


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    assert main(["init"]) == 0


@pytest.fixture
def up(monkeypatch):
    """Run `dsdp up` until it has saved its options."""
    monkeypatch.setattr(up_command, "start", lambda args, http, took: took() or 0)
    return lambda *options: main(["up", "--no-http", "--interface", "127.0.0.1", *map(str, options)])


def prompt_of(model):
    vocabulary = Vocabulary(str(model))
    return vocabulary.decode(vocabulary.encode(Prompt("Hi")))


def test_the_api_and_the_commands_use_it(tmp_path):
    model = write_scripted_model(tmp_path / "mine", ["Yes"], "{{ raise_exception('the wrong template') }}")
    (tmp_path / "t.jinja").write_text(TEMPLATE, "utf-16")
    options = f"--roles leader,verifier --host 127.0.0.1 --no-mdns --json --until-eof --http {free_ports(1)[0]}"
    command = [*DSDP, "serve", "--model", str(model), "--chat-template", "t.jinja", *options.split()]
    with spawn(command, stdin=subprocess.PIPE) as node:
        ready = read_events(node, "ready")["ready"]
        body = {"messages": [{"role": "user", "content": "Hi"}], "temperature": 0}
        reply = httpx.post(f"{ready['api']}/chat/completions", json=body, trust_env=False, timeout=60).json()
        assert reply["choices"][0]["message"]["content"] == "Yes"
        assert dsdp("run", "Hi", "--peer", f"127.0.0.1:{ready['port']}").stdout == "Yes\n"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--chat-template", TEMPLATE], "[user]Hi\n"),
        (["--chat-template-file", "t.jinja"], "[user]Hi\n"),
        (["--chat-template", "chatml"], "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n"),
    ],
)
def test_it_stays_with_its_model_until_it_is_forgotten(tmp_path, monkeypatch, up, options, expected):
    model, other = write_gguf(tmp_path / "mine.gguf"), write_gguf(tmp_path / "other.gguf")
    (tmp_path / "t.jinja").write_text(TEMPLATE)
    own = prompt_of(model)
    assert up("--model", "mine.gguf", *options) == 0
    monkeypatch.chdir(tmp_path / "home")
    assert up("--model", other) == 0
    assert [prompt_of(model), prompt_of(other)] == [expected, own]
    assert up("--forget", "chat-template") == 0
    assert prompt_of(model) == own


def test_a_failed_start_changes_no_template(tmp_path, monkeypatch, up):
    model, other = write_gguf(tmp_path / "mine.gguf"), write_gguf(tmp_path / "other.gguf")
    own = prompt_of(other)
    assert up("--model", model, "--chat-template", TEMPLATE) == 0
    monkeypatch.setattr(up_command, "start", lambda args, http, took: 1)
    assert up("--model", other, "--chat-template", "chatml") == 1
    assert [prompt_of(model), prompt_of(other)] == ["[user]Hi\n", own]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--chat-template chatml", "needs --model"),
        ("--model tm-1 --chat-template missing.jinja", "is not a file, a Jinja template or one of: chatml, "),
        ("--model tm-1 --chat-template {%for", "the chat template is broken"),
        ("--model tm-1 --chat-template {{1}}", "the chat template refuses this conversation"),
    ],
)
def test_a_template_that_cannot_work_is_refused(up, capsys, options, message):
    assert up(*options.split()) == 2
    assert message in capsys.readouterr().err
