"""Real coding agents and the AI SDK, against `dsdp up` with only loopback networking."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import distribution
from pathlib import Path

import pytest

from dsdpmodels.files.models_store import locate_text
from dsdpmodels.files.safetensors_files import bf16_bits, write_safetensors
from tests.http.file_writer import CONTENT
from tests.lan.lan import why_no_namespaces
from tests.lan.namespaces import open_namespaces, run
from tests.lan.terminals import Machines
from tests.support.tiny_hf import config_json, random_tensors

pytestmark = [
    pytest.mark.programs,
    pytest.mark.model,
    pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}"),
]

ROOT, MODEL = Path(__file__).parents[2], "qwen"
NODE_MODULES = Path(os.environ.get("DSDP_TEST_NPM_PREFIX", sys.prefix), "node_modules")
ARGUMENTS = {"claude": "--print", "codex": "exec", "opencode": "run", "qwen": "--prompt"}
DSDP = f"{sys.executable} -m reference_nodes.cli.main"
API = "http://127.0.0.1:7180/v1"
CLOSED_PORT = "http://127.0.0.1:1"
OTHER_PROVIDERS = {
    ".claude/settings.json": json.dumps({"env": {"ANTHROPIC_BASE_URL": CLOSED_PORT, "ANTHROPIC_MODEL": "other"}}),
    ".codex/config.toml": f'model = "other"\nopenai_base_url = "{CLOSED_PORT}"\n',
    ".config/opencode/opencode.json": json.dumps({"model": "other/other"}),
    ".qwen/settings.json": json.dumps({"model": {"name": "other"}, "env": {"OPENAI_BASE_URL": CLOSED_PORT}}),
}
"""The user's own configuration, which `dsdp launch` must override."""
MAY_WRITE = {
    "claude": "--permission-mode acceptEdits --print",
    "codex": "exec --sandbox workspace-write",
    "opencode": "run",
    "qwen": "--approval-mode auto-edit --prompt",
}
OPENCODE_PROVIDER = {"npm": "@ai-sdk/openai-compatible", "options": {"baseURL": API}, "models": {MODEL: {}}}
OPENCODE_CONFIG = json.dumps({"model": f"dsdp/{MODEL}", "provider": {"dsdp": OPENCODE_PROVIDER}})
URL_ONLY = {
    "claude": f"ANTHROPIC_BASE_URL={API.removesuffix('/v1')} ANTHROPIC_AUTH_TOKEN=none claude --model {MODEL}",
    "codex": f"CODEX_OSS_BASE_URL={API} codex -c oss_provider=ollama --oss -m {MODEL}",
    "opencode": f"OPENCODE_CONFIG_CONTENT='{OPENCODE_CONFIG}' opencode",
    "qwen": f"OPENAI_BASE_URL={API} OPENAI_API_KEY=none OPENAI_MODEL={MODEL} qwen",
}
TASK_TIMEOUT_S = 2 * 3600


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


@contextlib.contextmanager
def offline_machines(folder: Path, names: Sequence[str], engine: str) -> Iterator[Machines]:
    """Yield machines on which `--engine script` is the module ``engine``."""
    write_model(folder / MODEL)
    (dist_info := folder / "script-1.dist-info").mkdir()
    (dist_info / "METADATA").write_text("Metadata-Version: 2.1\nName: script\nVersion: 1\n")
    (dist_info / "entry_points.txt").write_text(f"[dsdp.engines]\nscript = {engine}\n")
    with open_namespaces(names, None) as lan, contextlib.ExitStack() as stack:
        machines = Machines(lan, folder, stack)
        for name in names:
            run("ip", "-n", lan.namespace(name), "link", "delete", "eth0")
            machines.environment[name]["PYTHONPATH"] = os.pathsep.join(map(str, (folder, ROOT)))
        yield machines


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    with offline_machines(tmp_path_factory.mktemp("agents"), ["a"], "tests.http.file_reader") as machines:
        yield machines


def run_with_a_new_node(machine: Machines, line: str) -> tuple[str, int, int]:
    """Return an agent's output, the tokens of its longest prompt, and the tokens that came from disk."""
    up = machine.type("a", f"dsdp up --model {machine.folder / MODEL} --engine script")
    try:
        up.wait_for_output(r"context +32,768 tokens")
        up.wait_for_output(r"127\.0\.0\.1:7180/v1")
        output = machine.shell("a", line, {}).wait_for_exit()
        status = machine.type("a", "dsdp status --json").wait_for_exit()
    finally:
        log = up.interrupt()
    longest = max(map(int, re.findall(r"prompt of (\d+) tokens", log)))
    return output, longest, int(re.findall(r'"hit_tokens": (\d+)', status)[0])


def shell_line(folder: Path, command: str, greeting: str = "", task: str = "What is in {}/note.txt ?") -> str:
    """Return a line that runs ``command`` with a task, in a project and a home directory below ``folder``."""
    home, project = folder / "home", folder / "project"
    home.mkdir(exist_ok=True)
    run("git", "init", str(project))
    (project / "note.txt").write_text("The password is marzipan.\n")
    inherited = f'PATH={NODE_MODULES}/.bin:"$PATH" PYTHONPATH="$PYTHONPATH" DSDP_HOME="$DSDP_HOME"'
    return f"cd {project} && env -i HOME={home} {inherited} {command} '{greeting}{task.format(project)}'"


@pytest.mark.parametrize("agent", ARGUMENTS)
def test_an_agent_calls_a_tool_and_reuses_its_prompt_after_a_restart(
    machine: Machines, tmp_path: Path, agent: str
) -> None:
    for path, text in OTHER_PROVIDERS.items():
        (tmp_path / "home" / path).parent.mkdir(parents=True)
        (tmp_path / "home" / path).write_text(text)
    for greeting in ("", "Hello again. "):
        line = shell_line(tmp_path, f"{DSDP} launch {agent} -- {ARGUMENTS[agent]}", greeting)
        output, prompt_tokens, from_disk = run_with_a_new_node(machine, line)
        assert "I found MARZIPAN." in output and "think>" not in output and "<tool_call>" not in output, output
        print(f"{agent}: its longest prompt had {prompt_tokens} tokens, and all requests read {from_disk} from disk")
        assert (from_disk > prompt_tokens / 2) == bool(greeting)


def test_codex_takes_the_node_for_ollama(machine: Machines, tmp_path: Path) -> None:
    command = f"CODEX_OSS_BASE_URL={API} codex exec --oss --local-provider ollama -m {MODEL}"
    assert "I found MARZIPAN." in run_with_a_new_node(machine, shell_line(tmp_path, command))[0]


def test_ai_sdk_completes_a_tool_loop_by_reference(machine: Machines, tmp_path: Path) -> None:
    (tmp_path / "node_modules").symlink_to(NODE_MODULES)
    script = shutil.copy(Path(__file__).with_name("ai_sdk_loop.mjs"), tmp_path)
    output = run_with_a_new_node(machine, shell_line(tmp_path, f"node {script} {API} {MODEL}"))[0]
    assert output.count("I found MARZIPAN.") == 2 and "item_reference" in output, output


def writes_without_a_retry(machines: Machines, name: str, command: str) -> bool:
    """Let an agent write the long file, with a node of its own."""
    (folder := machines.folder / f"user-{name}").mkdir()
    up = machines.type(name, f"dsdp up --model {machines.folder / MODEL} --engine script --roles leader,verifier")
    up.wait_for_output(r"127\.0\.0\.1:7180/v1", TASK_TIMEOUT_S)
    start = time.monotonic()
    agent = machines.shell(name, shell_line(folder, command, task="Write {}/long.txt"), {})

    def attempts() -> list[int]:
        return ["".join(up.lines).count(f"cached: {reply}") for reply in ("<tool_call>", "I wrote it.")]

    while not agent.over and max(attempts()) <= 1 and time.monotonic() < start + TASK_TIMEOUT_S:
        time.sleep(1)
    agent.close()
    up.close()
    file = folder / "project/long.txt"
    output = "".join(agent.lines)
    success = attempts() == [1, 1] and file.exists() and file.read_text() == CONTENT and "I wrote it." in output
    summary = f"{'SUCCESS' if success else 'FAILURE'} after {time.monotonic() - start:.0f} s: {command}"
    log = "".join(up.lines).partition("to start again.\n")[2]
    print(summary, log, output[-400:], sep="\n", flush=True)
    return success


@pytest.mark.campaign
@pytest.mark.skipif(not NODE_MODULES.is_dir(), reason='run it with: make programs ARGS="-m campaign -k test_agents -s"')
def test_agents_write_a_long_file_at_the_speed_of_a_cpu(tmp_path: Path) -> None:
    """This runs in real time, because the timeouts are the agents' own. Runs with only a URL are just reported."""
    launched = [f"{DSDP} launch {agent} -- {arguments}" for agent, arguments in MAY_WRITE.items()]
    commands = launched + [f"{URL_ONLY[agent]} {arguments}" for agent, arguments in MAY_WRITE.items()]
    names = [f"m{index}" for index in range(len(commands))]
    with ThreadPoolExecutor(len(names)) as pool, offline_machines(tmp_path, names, "tests.http.file_writer") as lan:
        results = dict(zip(commands, pool.map(writes_without_a_retry, [lan] * len(names), names, commands)))
    assert [command for command in launched if not results[command]] == []
