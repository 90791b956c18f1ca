"""The plugin in real vLLM 0.32 on a CPU (`make vllm`): drafters and their crashes never change the output.

The model is small and random, so an engine starts in seconds and its drafts can be exact.
"""

from __future__ import annotations

import http.client
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from dsdplab.bench.vllm import DraftNode, draft_nodes
from dsdplab.bench.vllm_engine import ARGUMENTS, ENVIRONMENT, Engine, dsdp_arguments
from reference_nodes.cli.main import main
from tests.support.draft_servers import assert_matches_transformers
from tests.support.ports import free_ports
from tests.support.processes import spawn
from tests.support.waiting import block_until

pytestmark = pytest.mark.vllm

Engines = tuple[Engine, Engine]
Cluster = tuple[DraftNode, dict[str, Any]]

NUM_SPECULATIVE_TOKENS = 5
TIMEOUT_S = 300.0
SEED = 20
PROMPTS = [[*range(number, 60, 3), *range(40 + number, 20, -1)] for number in (1, 2, 3)]
BLOCKS = {"num_gpu_blocks_override": 10}
"""Enough blocks for the longest request, but not for three of half that length."""
SAMPLING_CASES: dict[str, dict[str, Any]] = {
    "greedy": {"temperature": 0.0},
    "T = 0.8": {"temperature": 0.8, "seed": SEED},
    "top-p and top-k": {"temperature": 1.2, "seed": SEED, "top_p": 0.9, "top_k": 40},
    "penalties": {"temperature": 0.0, "presence_penalty": 0.5, "repetition_penalty": 1.1},
    # Long enough for all requested tokens. Drafters receive the grammar with its stop tokens.
    "grammar": {
        "temperature": 0.0,
        "structured_outputs": {"regex": "([a-z]{3,9} ){500}"},
        "stop_token_ids": [0],
    },
}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    from tests.models.random_folders import write_random_model

    return write_random_model("llama", tmp_path_factory.mktemp("model") / "tiny", SEED)


@pytest.fixture(scope="module")
def cluster(model: Path) -> Iterator[Cluster]:
    """A draft node, and the plugin's options to reach it."""
    with draft_nodes([str(model)], str(model)) as ((node,), options):
        yield node, {**options, "coupled": True}


@pytest.fixture(scope="module")
def engines(model: Path, cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engines]:
    """vLLM alone, and with drafts."""
    logs = tmp_path_factory.mktemp("logs")
    baseline = {"model": str(model), **dsdp_arguments(0, {"coupled": True})}
    drafted = {"model": str(model), **dsdp_arguments(NUM_SPECULATIVE_TOKENS, cluster[1]), **BLOCKS}
    with Engine(logs / "alone.log", baseline) as first, Engine(logs / "drafted.log", drafted) as second:
        yield first.wait(), second.wait()


def until_drafted(engine: Engine, params: dict[str, Any]) -> dict[str, Any]:
    """Ask until drafts are accepted: nodes take a moment to find each other."""
    end = time.monotonic() + TIMEOUT_S
    while time.monotonic() < end:
        result = engine.say(PROMPTS[:1], **params)  # Generate, and collect the tokens and draft counters.
        if result["accepted"]:
            return result
    raise AssertionError(
        f"no draft was accepted in {TIMEOUT_S:.0f} s; the engine's log: {engine.log.read_text()[-3000:]}"
    )


@pytest.mark.parametrize("name", SAMPLING_CASES)
def test_drafts_do_not_change_the_text(name: str, engines: Engines) -> None:
    params = {"max_tokens": 200, "ignore_eos": True, **SAMPLING_CASES[name]}
    until_drafted(engines[1], params)
    for batched in (False, True):
        expected, result = (engine.say(PROMPTS, together=batched, **params) for engine in engines)
        assert result["tokens"] == expected["tokens"]
        assert expected["drafted"] == 0 < result["accepted"] and result["steps"] < expected["steps"]


def test_request_can_opt_out_of_drafting(engines: Engines) -> None:
    params = {"max_tokens": 100, "temperature": 0.0, "extra_args": {"dsdp_max_drafters": 0}}
    expected, result = (engine.say(PROMPTS, **params) for engine in engines)
    assert result["tokens"] == expected["tokens"] and result["drafted"] == 0


def test_preempted_requests_resume(engines: Engines) -> None:
    params = {"max_tokens": 600, "ignore_eos": True, "temperature": 0.8, "seed": SEED}
    expected, result = (engine.say(PROMPTS, **params) for engine in engines)
    assert result["tokens"] == expected["tokens"] and result["accepted"] > 0
    assert result["preempted"] > 0


def node_pid(engine: Engine) -> int:
    """The process that leads the engine's sessions."""
    for status in Path("/proc").glob("[0-9]*/status"):
        try:
            parent = next(line for line in status.read_text().splitlines() if line.startswith("PPid:")).split()[1]
            if int(parent) == engine.process.pid and b"reference_nodes.engine.process" in (
                status.with_name("cmdline").read_bytes()
            ):
                return int(status.parent.name)
        except OSError:
            continue  # it ended meanwhile
    raise AssertionError("the engine has no node")


@pytest.mark.parametrize("victim", ["drafter", "node"])
def test_a_death_in_mid_stream_changes_nothing(victim: str, engines: Engines, cluster: Cluster) -> None:
    baseline, drafted = engines
    node, _ = cluster
    params = {"max_tokens": 400, "ignore_eos": True, "temperature": 0.8, "seed": SEED}
    until_drafted(drafted, params)
    dead: list[int] = []

    def inject_fault(num_tokens: int) -> None:
        if num_tokens > 300 and not dead:
            dead.append(num_tokens)
            if victim == "drafter":
                node.kill()
            else:
                os.kill(node_pid(drafted), signal.SIGKILL)

    assert drafted.say(PROMPTS, inject_fault, **params)["tokens"] == baseline.say(PROMPTS, **params)["tokens"]
    assert dead
    if victim == "drafter":
        node.start()
    assert until_drafted(drafted, params)["tokens"] == baseline.say(PROMPTS[:1], **params)["tokens"]


class Unix(http.client.HTTPConnection):
    """HTTP over a Unix socket, which needs no free port."""

    def __init__(self, path: Path) -> None:
        super().__init__("localhost", timeout=TIMEOUT_S)
        self.path = str(path)

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self.path)


@contextmanager
def server(arguments: dict[str, Any], folder: Path) -> Iterator[Path]:
    """Start vLLM's OpenAI server as users do. Yield its Unix socket, unused if ``arguments`` has a port."""
    command = [sys.executable, "-m", "vllm.entrypoints.openai.api_server"]
    port = arguments.get("port")
    command += ["--host", "127.0.0.1"] if port else ["--uds", str(folder / "socket")]
    for name, value in arguments.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            command.append(f"--{flag}" if value else f"--no-{flag}")
        else:
            command += [f"--{flag}", json.dumps(value) if isinstance(value, dict) else str(value)]
    log = folder / "server.log"
    env = os.environ | ENVIRONMENT
    with log.open("wb") as file, spawn(command, graceful=True, stdout=file, stderr=file, env=env) as process:

        def is_ready():
            assert process.poll() is None, log.read_text()[-3000:]
            connection = http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S) if port else Unix(folder / "socket")
            return _healthy(connection)

        block_until(is_ready, TIMEOUT_S, interval_s=0.5, what=f"vLLM is healthy; see {log}")
        yield folder / "socket"


def _healthy(connection: http.client.HTTPConnection) -> bool:
    try:
        connection.request("GET", "/health")
        return connection.getresponse().status == 200
    except OSError:
        return False


def test_vllm_as_a_draft_server_matches_transformers(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # vLLM may compile again for a new batch size.
    monkeypatch.setattr("dsdpmodels.translate._server_draft.REQUEST_TIMEOUT_S", TIMEOUT_S)
    (port,) = free_ports(1)
    arguments = {"model": str(model), "port": port, "max_model_len": 256, "dtype": "float32", "enforce_eager": True}
    with server(arguments, tmp_path):
        assert_matches_transformers(f"http://127.0.0.1:{port}/v1", model, top_k=20, seed=SEED)


def test_streams_of_the_server(engines: Engines, model: Path, cluster: Cluster, tmp_path: Path) -> None:
    params = {"max_tokens": 150, "temperature": 0.8, "seed": SEED, "ignore_eos": True}
    expected = engines[0].say(PROMPTS[:1], **params)["tokens"][0]
    arguments = {"model": model, **ARGUMENTS, **dsdp_arguments(NUM_SPECULATIVE_TOKENS, cluster[1])}
    del arguments["disable_log_stats"]  # no such flag
    pieces: list[list[int]] = []
    with server(arguments, tmp_path) as path:
        end = time.monotonic() + TIMEOUT_S
        while not pieces or max(map(len, pieces)) < 2:  # several tokens in one piece: drafts were accepted
            assert time.monotonic() < end
            body = {"model": str(model), "prompt": PROMPTS[0], "stream": True, "return_token_ids": True, **params}
            connection = Unix(path)
            connection.request("POST", "/v1/completions", json.dumps(body), {"Content-Type": "application/json"})
            answer = connection.getresponse()
            assert answer.status == 200, answer.read()
            lines = [line[6:].strip() for line in answer if line.startswith(b"data: ")]
            assert lines.pop() == b"[DONE]"
            pieces = [json.loads(line)["choices"][0]["token_ids"] for line in lines]
            assert [token for piece in pieces for token in piece] == expected


def test_simulator_predicts_the_engine(model: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A short run of `dsdp bench fidelity --engine vllm`."""
    few = ["--rtt", "5", "--sessions", "2", "--max-prompts", "2", "--max-tokens", "60", "--repeat", "1"]
    args = ["bench", "fidelity", "--engine", "vllm", "--model", str(model), "--draft-model", str(model), *few]
    assert main([*args, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    (cell,) = found["cells"]
    assert found["engine"].startswith("vLLM ") and found["tokens"] == 120
    assert cell["live"]["tpot_ms"] > 0 and cell["predicted"]["tpot_ms"] > 0
