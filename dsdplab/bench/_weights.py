"""Time the download of a model from a serving node. The fetcher is this module, run as a second process."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import trio

from dsdpmodels.base import ModelError
from dsdpmodels.files import _peers
from dsdpmodels.files._store import remove
from dsdpmodels.files.models_store import quiet
from dsdpmodels.files.scratch import silent
from dsdproto.registry import Role
from reference_nodes.client import make_contract
from reference_nodes.control.benchmark import seconds_per_token
from reference_nodes.display.progress import say
from reference_nodes.network.weights.client import find_sources
from reference_nodes.network.weights.server import SharedModel
from reference_nodes.node import Node, NodeConfig, open_node
from reference_nodes.text.models.fetching import ensure_model
from reference_nodes.text.response.generation import generate
from reference_nodes.trust import create_identity, init_cluster, read_identity

NAME = "benchmark-model"
NUM_TOKENS = 12


class _PeakMemory:
    """The growth of this process's resident memory. Its samples double as a progress callback."""

    def __init__(self) -> None:
        self._process = psutil.Process()
        self._baseline = self._process.memory_info().rss
        self.extra_mb = 0.0

    def sample(self, *progress: object) -> None:
        self.extra_mb = max(self.extra_mb, (self._process.memory_info().rss - self._baseline) / 1e6)


async def bench_weights(model: str, runs: int) -> dict[str, Any]:
    """Return the report of ``dsdp bench weights``. Raises ModelError and BackendError."""
    files = ensure_model(model)
    say(f"loading {model}")
    shared = SharedModel(NAME, _peers.shared_files(files.directory, files.gguf), is_target=True)
    with TemporaryDirectory() as folder:
        home = Path(folder)
        cluster = init_cluster(home / "cluster", "benchmark")
        roles = Role.CLIENT, Role.LEADER, Role.VERIFIER
        config = NodeConfig(roles, create_identity(cluster, home, "source"), target=model)
        async with open_node(config) as node:
            node.weights.lookup = {NAME: shared}.get
            node.weights.is_busy = node.has_active_sessions
            await _token_seconds(node)
            identity = create_identity(cluster, home, "fetcher")
            command = [sys.executable, "-m", __name__, str(identity.directory), str(node.port)]
            environment = os.environ | {"DSDP_HOME": folder}
            say("downloading it from a second process")
            memory = _PeakMemory()
            fetcher = await trio.lowlevel.open_process(command, env=environment, stdout=subprocess.PIPE)
            try:
                report = await _first_download(fetcher, memory)
                say(f"downloaded in {report['transfer_s']:.1f} s; timing responses")
                ratios = [await _slowdown(node, psutil.Process(fetcher.pid)) for _ in range(runs)]
            finally:
                fetcher.kill()
                with trio.CancelScope(shield=True):
                    await fetcher.wait()
    size = sum(path.stat().st_size for path in shared.files.values())
    return report | {
        "model": model,
        "bytes": size,
        "mb_per_s": size / 1e6 / report["transfer_s"],
        "source_extra_mb": memory.extra_mb,
        "slowdown": statistics.median(ratios),
        "slowdowns": ratios,
    }


def weights_text(report: dict[str, Any]) -> str:
    return (
        "{model}: {mb_per_s:.0f} MB/s, after {prepare_s:.1f} s for hashing and headers\n"
        "extra memory: {source_extra_mb:.0f} MB at the source, {fetcher_extra_mb:.0f} MB at the fetcher\n"
        "time per token during a download: {slowdown:+.1%}"
    ).format(**report)


async def _first_download(fetcher: trio.Process, memory: _PeakMemory) -> dict[str, Any]:
    assert fetcher.stdout is not None
    while True:
        memory.sample()
        with trio.move_on_after(0.1):
            if line := await fetcher.stdout.receive_some():
                return dict(json.loads(line))
            raise ModelError("the download failed; see the error above")


async def _slowdown(node: Node, fetcher: psutil.Process) -> float:
    """Return the relative increase in the time per token while the fetcher runs."""
    concurrent = await _token_seconds(node)
    fetcher.suspend()
    await trio.sleep(0.2)  # The source responds to the outstanding requests.
    alone = await _token_seconds(node)
    fetcher.resume()
    return concurrent / alone - 1


async def _token_seconds(node: Node) -> float:
    (offer,) = node.hello.models
    contract = make_contract((offer.vocabulary_size, offer.vocabulary_digest), [1, 2, 3], max_tokens=NUM_TOKENS)
    return seconds_per_token(await generate(node, contract, max_drafters=0))


def _fetch(directory: str, port: str) -> None:
    """Download the model and print the measurements. Then repeat the download for as long as the source is there."""
    with _peers.use_peers(partial(find_sources, read_identity(Path(directory)), [("127.0.0.1", int(port))])):
        memory = _PeakMemory()
        started = time.perf_counter()
        _peers.fetch_headers(NAME, memory.sample)
        prepared = time.perf_counter()
        if _peers.fetch_model(NAME, memory.sample, silent):
            report = {"prepare_s": prepared - started, "transfer_s": time.perf_counter() - prepared}
            remove(NAME)
            print(json.dumps(report | {"fetcher_extra_mb": memory.extra_mb}), flush=True)
            while _peers.fetch_model(NAME, quiet, silent):
                remove(NAME)


if __name__ == "__main__":
    _fetch(*sys.argv[1:])
