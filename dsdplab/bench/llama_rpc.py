"""llama.cpp's RPC backend with layers split across machines: the baseline for `dsdp bench split`.

The user supplies llama.cpp binaries built with ``GGML_RPC=ON``. Each runs as a local single-threaded process. A relay
adds an adjustable delay between ``llama-server`` and each RPC server.
"""

from __future__ import annotations

import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from dsdplab.bench.delay import SlowRelay
from dsdplab.bench.llamacpp import TRIAL_PROMPT, TRIAL_TOKENS, kinds_of
from dsdpmodels.base import BackendError
from dsdpmodels.files._gguf.export import write_gguf
from dsdpmodels.files.hf_files import read_config, read_weights
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.http_client import REQUEST_ERRORS, HttpClient, is_loading
from reference_nodes.errors import UsageError

SERVER, RPC_SERVER_NAMES = "llama-server", ("ggml-rpc-server", "rpc-server")
"""Executable names. The RPC server had a different name in earlier versions."""
LOOPBACK = "127.0.0.1"
CONTEXT = 4096
LOAD_TIMEOUT_S = 600.0
"""Seconds to wait for a server to load its model."""


@dataclass(frozen=True, slots=True)
class Programs:
    """Paths of llama.cpp's executables."""

    server: Path
    stage: Path

    @staticmethod
    def find(folder: Path) -> Programs:
        """Find the executables in ``folder``. Raises UsageError if one is missing."""
        stage = next((folder / name for name in RPC_SERVER_NAMES if (folder / name).is_file()), None)
        if stage is None or not (folder / SERVER).is_file():
            missing = RPC_SERVER_NAMES[0] if stage is None else SERVER
            raise UsageError(
                f"there is no {missing} in {folder}: build llama.cpp with -DGGML_RPC=ON, and pass the directory of its "
                "executables"
            )
        return Programs(folder / SERVER, stage)


@dataclass(slots=True)
class RpcModel:
    """A running model, split across one or more servers."""

    address: str
    """URL of ``llama-server``."""
    relays: list[SlowRelay] = field(default_factory=list)

    def pace(self, prompt: Sequence[int], max_tokens: int, rtt: float) -> float:
        """Return greedy decoding speed in tokens per second, with a round-trip time of ``rtt`` seconds.

        Raises BackendError.
        """
        for relay in self.relays:
            relay.rtt = rtt
        body = {"prompt": list(prompt), "n_predict": max_tokens, "temperature": 0.0, "cache_prompt": False}
        try:
            with closing(HttpClient(self.address, LOAD_TIMEOUT_S)) as client:
                timings = client.request("/completion", body | {"ignore_eos": True})["timings"]
        except (*REQUEST_ERRORS, KeyError) as error:
            raise BackendError(f"llama-server did not answer: {error!r}") from error
        # The first token is produced by the prefill.
        return 1e3 * max(1, timings["predicted_n"] - 1) / timings["predicted_ms"]


@contextmanager
def open_rpc_models(programs: Programs, files: ModelFiles, cuts: Sequence[Sequence[range]]) -> Iterator[list[RpcModel]]:
    """Start one deployment per entry of `cuts`, which gives the layers of each machine.

    The weights have the same precision as DSDP's. llama.cpp places the output head with the last layers.
    Raises BackendError, with the end of its log, if a process exits.
    """
    if files.path is None:
        raise BackendError(f"{files.name} has no weights that llama.cpp can load: omit --llamacpp")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dsdp-gguf-")))
        weights, model = read_weights(files.path), folder / "model.gguf"
        write_gguf(model, read_config(files.path), weights, files.path, kinds_of(weights)[-1])
        flash = max(("off", "on"), key=lambda setting: _trial_rate(programs, model, setting, folder))
        yield [_start(programs, model, layer_ranges, flash, folder, stack) for layer_ranges in cuts]


def _trial_rate(programs: Programs, model: Path, flash: str, folder: Path) -> float:
    """Return tokens per second on one machine, with flash attention "on" or "off". The first run may be slow."""
    with ExitStack() as stack:
        server = _start(programs, model, (), flash, folder, stack)
        return max(server.pace(TRIAL_PROMPT, TRIAL_TOKENS, 0.0) for _ in range(2))


def _start(
    programs: Programs, model: Path, layer_ranges: Sequence[range], flash: str, folder: Path, stack: ExitStack
) -> RpcModel:
    relays: list[SlowRelay] = []
    for _ in layer_ranges[1:]:
        port = _free_port()
        _run([programs.stage, "-H", LOOPBACK, "-p", port, "-t", 1], folder / f"stage-{port}.log", port, stack)
        relays.append(SlowRelay(port))
        stack.enter_context(relays[-1])
    port = _free_port()
    command = [programs.server, "-m", model, "--host", LOOPBACK, "--port", port, "-c", CONTEXT, "-np", 1]
    command += ["-t", 1, "-tb", 1, "--fit", "off", "--flash-attn", flash, "-ngl", 0]
    if relays:
        remote_layers = sum(map(len, layer_ranges[1:])) + 1  # the output counts as a layer
        shares = [len(part) for part in layer_ranges[1:-1]] + [len(layer_ranges[-1]) + 1]
        command[-1] = remote_layers
        command += ["--rpc", ",".join(f"{LOOPBACK}:{relay.port}" for relay in relays)]
        command += ["--tensor-split", ",".join(map(str, shares))]
    _run(command, folder / f"server-{port}.log", port, stack)
    found = RpcModel(f"http://{LOOPBACK}:{port}", relays)
    _await_model(found.address, folder / f"server-{port}.log")
    return found


def _run(command: Sequence[object], log: Path, port: int, stack: ExitStack) -> None:
    """Start a process that is killed when `stack` closes, and wait until it listens."""
    with log.open("wb") as file:
        process = stack.enter_context(subprocess.Popen([str(word) for word in command], stdout=file, stderr=file))
    stack.callback(process.kill)
    end = time.monotonic() + LOAD_TIMEOUT_S
    while time.monotonic() < end:
        if process.poll() is not None:
            log_tail = log.read_text(errors="replace").splitlines()[-5:]
            raise BackendError(f"{Path(str(command[0])).name} has exited: {' | '.join(log_tail)}")
        try:
            socket.create_connection((LOOPBACK, port)).close()
            return
        except ConnectionRefusedError:
            time.sleep(0.05)
    raise BackendError(f"{Path(str(command[0])).name} is not listening after {LOAD_TIMEOUT_S:.0f} s")


def _await_model(address: str, log: Path) -> None:
    end = time.monotonic() + LOAD_TIMEOUT_S
    while time.monotonic() < end:
        try:
            with closing(HttpClient(address, LOAD_TIMEOUT_S)) as client:
                client.fetch("/health")
            return
        except REQUEST_ERRORS as error:
            if not is_loading(error):
                log_tail = log.read_text(errors="replace").splitlines()[-5:]
                raise BackendError(f"llama-server has exited: {' | '.join(log_tail)}") from error
            time.sleep(0.2)
    raise BackendError(f"llama-server has not loaded the model after {LOAD_TIMEOUT_S:.0f} s")


def _free_port() -> int:
    with socket.create_server((LOOPBACK, 0)) as found:
        port: int = found.getsockname()[1]
        return port
