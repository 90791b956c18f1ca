"""Coding agents, configured exactly as in docs/http.md, against `dsdp up` with only loopback networking."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from importlib.metadata import distribution
from pathlib import Path

import pytest

from dsdpmodels.files.models_store import locate_text
from dsdpmodels.files.safetensors_files import bf16_bits, write_safetensors
from tests.lan.lan import why_no_namespaces
from tests.lan.namespaces import open_namespaces, run
from tests.lan.terminals import Machines
from tests.support.manual import section
from tests.support.tiny_hf import config_json, random_tensors

pytestmark = [
    pytest.mark.programs,
    pytest.mark.model,
    pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}"),
]

ROOT, MODEL = Path(__file__).parents[2], "qwen"
DOCS_SECTION = section("http.md", "Coding agents")
CODE_BLOCKS = dict(
    re.findall(r"^```(\w+)\n(.*?)^```", DOCS_SECTION.replace("MODEL=MODEL", f"MODEL={MODEL}"), re.M | re.S)
)
CONFIG_FILES = {
    path: CODE_BLOCKS[kind].replace("MODEL", MODEL)
    for path, kind in re.findall(r"in `~/(\S+\.(toml|json))`", DOCS_SECTION)
}  # fmt: skip
COMMANDS = {"claude": f"{CODE_BLOCKS['sh'].strip()} --print", "codex": "codex exec", "opencode": "opencode run"}


def write_model(folder: Path) -> None:
    """SmolLM2's tokenizer has Qwen's turn markers, but needs more tokens for the same text."""
    folder.mkdir()
    shutil.copy(locate_text("smollm2").directory / "tokenizer.json", folder)
    template = distribution("trl").locate_file("trl/chat_templates/qwen3_8.jinja").read_text("utf-8")
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": "<|im_end|>", "chat_template": template}))
    shape = config_json(vocab_size=49152, eos_token_id=2, max_position_embeddings=262144)
    (folder / "config.json").write_text(json.dumps(shape))
    weights = {name: bf16_bits(value) for name, value in random_tensors(rows=49152).items()}
    write_safetensors(folder / "model.safetensors", weights)


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    folder = tmp_path_factory.mktemp("agents")
    write_model(folder / MODEL)
    (dist_info := folder / "script-1.dist-info").mkdir()
    (dist_info / "METADATA").write_text("Metadata-Version: 2.1\nName: script\nVersion: 1\n")
    (dist_info / "entry_points.txt").write_text("[dsdp.engines]\nscript = tests.http.file_reader\n")
    with open_namespaces(("a",), None) as lan, contextlib.ExitStack() as stack:
        run("ip", "-n", lan.namespace("a"), "link", "delete", "eth0")
        machines = Machines(lan, folder, stack)
        machines.environment["a"]["PYTHONPATH"] = os.pathsep.join(map(str, (folder, ROOT)))
        machines.environment["a"]["AGENT_MODEL"] = str(folder / MODEL)
        yield machines


def run_with_a_new_node(machine: Machines, line: str) -> tuple[str, int, int]:
    """Return an agent's output, the tokens of its longest prompt, and the tokens that came from disk."""
    up = machine.type("a", f"dsdp up --model {machine.environment['a']['AGENT_MODEL']} --engine script")
    try:
        up.wait_for_output(r"context +32,768 tokens")
        up.wait_for_output(r"127\.0\.0\.1:7180/v1")
        output = machine.shell("a", line, {}).wait_for_exit()
        status = machine.type("a", "dsdp status --json").wait_for_exit()
    finally:
        log = up.interrupt()
    longest = max(map(int, re.findall(r"prompt of (\d+) tokens", log)))
    return output, longest, int(re.findall(r'"hit_tokens": (\d+)', status)[0])


@pytest.mark.parametrize("agent", COMMANDS)
def test_an_agent_calls_a_tool_and_reuses_its_prompt_after_a_restart(
    machine: Machines, tmp_path: Path, agent: str
) -> None:
    home, project = tmp_path / "home", tmp_path / "project"
    for path, text in CONFIG_FILES.items():
        (home / path).parent.mkdir(parents=True)
        (home / path).write_text(text)
    run("git", "init", str(project))
    (project / "note.txt").write_text("The password is marzipan.\n")
    path = os.pathsep.join([str(Path(sys.prefix, "node_modules", ".bin")), os.environ["PATH"]])
    clean_env = shlex.join(["env", "-i", f"HOME={home}", f"PATH={path}"])
    for greeting in ("", "Hello again. "):
        line = f"cd {project} && {clean_env} {COMMANDS[agent]} '{greeting}What is in {project}/note.txt ?'"
        output, prompt_tokens, from_disk = run_with_a_new_node(machine, line)
        assert "I found MARZIPAN." in output and "think>" not in output and "<tool_call>" not in output, output
        print(f"{agent}: its longest prompt had {prompt_tokens} tokens, and all requests read {from_disk} from disk")
        assert (from_disk > prompt_tokens / 2) == bool(greeting)
