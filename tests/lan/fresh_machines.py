"""Test machines with a fresh install, a mock Hugging Face hub and optional memory limits."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from dsdpmodels._cgroups import folders
from tests.lan.namespaces import NamespaceLan
from tests.lan.processes import DIE_WITH_PARENT, HANG_TIMEOUT_S
from tests.lan.terminals import Machines
from tests.support.processes import DSDP, spawn
from tests.support.waiting import block_until

ROOT = Path(__file__).resolve().parents[2]
MEMORY_LIMIT_FILES = ("memory.max", "memory.limit_in_bytes")
"""The memory limit files of cgroup v2 and v1."""


class FreshMachines(Machines):
    """Freshly installed machines, each with its own caches and a mock hub on loopback."""

    def __init__(
        self, lan: NamespaceLan, folder: Path, stack: contextlib.ExitStack, memory: Mapping[str, int] | None = None
    ) -> None:
        """`memory` limits the total bytes of each machine's processes, which are killed if they exceed it.

        Without cgroups, the limit is reported to the processes but not enforced.
        """
        super().__init__(lan, folder, stack)
        self._memory_limits = {
            machine: (size, stack.enter_context(memory_cgroup(f"{lan.name}-{machine}", size)))
            for machine, size in (memory or {}).items()
        }

    def command(self, machine: str) -> list[str]:
        command = super().command(machine)
        if machine not in self._memory_limits:
            return command
        size, group = self._memory_limits[machine]
        if group is not None:  # the cgroup is visible only in the host's mount namespace
            enter = ["nsenter", f"--net=/run/netns/{self.lan.namespace(machine)}"]
            return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs"), *enter]
        meminfo = self.folder / f"meminfo-{machine}"
        lines = [f"Mem{name}: {size >> 10} kB\n" for name in ("Total", "Free", "Available")]
        meminfo.write_text("".join(lines) + "SwapTotal: 0 kB\nSwapFree: 0 kB\n")
        return [*command, "sh", "-c", 'mount --bind "$0" /proc/meminfo && exec "$@"', str(meminfo)]

    def serve_hub(self, folder: Path, stack: contextlib.ExitStack) -> None:
        for machine in self.lan.machines:
            hub_command = sys.executable, "-m", "tests.support.hub_server", str(folder)
            command = [*DIE_WITH_PARENT, *self.lan.command(machine), *hub_command]
            hub = stack.enter_context(
                spawn(command, cwd=ROOT, stdin=subprocess.PIPE, text=True)
            )
            assert hub.stdout is not None
            self.environment[machine] |= {
                "HF_ENDPOINT": hub.stdout.readline().strip(), "HF_HOME": str(self.folder / machine / "hf"),
                "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_XET": "1",
            }  # fmt: skip

    def run(self, machine: str, *argv: str, text: str = "") -> str:
        """Run any program, and return its output."""
        environment = {**os.environ, **self.environment[machine], "PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            [*self.command(machine), *argv],
            env=environment,
            input=text,
            capture_output=True,
            text=True,
            timeout=HANG_TIMEOUT_S,
        )
        assert done.returncode == 0, f"{argv}: {done.stderr}"
        return done.stdout

    def wait_until_ready(self, machine: str) -> None:
        """Poll `dsdp status --check`. It runs outside the machine's memory limit, which may not leave room for it."""
        command = [*super().command(machine), *DSDP, "status", "--check"]
        environment = {**os.environ, **self.environment[machine], "PYTHONPATH": str(ROOT)}

        def is_ready() -> bool:
            return subprocess.run(command, env=environment, timeout=HANG_TIMEOUT_S).returncode == 0

        block_until(is_ready, what="the cluster can serve requests")

    def ask(self, machine: str, api: str, model: str, tokens: int) -> tuple[str, int]:
        """Request an explanation over HTTP. Return the response and its number of drafted tokens."""
        question = {"role": "user", "content": "Explain in a few sentences why the sky is blue."}
        body = json.dumps({"model": model, "max_tokens": tokens, "temperature": 0, "messages": [question]})
        argv = ["curl", "-sS", f"{api}/chat/completions", "-H", "Content-Type: application/json", "-d", body]
        answer = json.loads(self.run(machine, *argv))
        assert "choices" in answer, answer
        drafted = answer["usage"]["completion_tokens_details"]["accepted_prediction_tokens"]
        return answer["choices"][0]["message"]["content"], drafted


@contextlib.contextmanager
def memory_cgroup(name: str, size: int) -> Iterator[Path | None]:
    """Yield a cgroup limited to ``size`` bytes, or None if cgroups cannot be created."""
    group = next(filter(None, (_group(parent / name, size) for parent in folders("memory"))), None)
    try:
        yield group
    finally:
        if group is not None:
            group.rmdir()


def _group(folder: Path, size: int) -> Path | None:
    try:
        folder.mkdir()
    except OSError:
        return None
    with contextlib.suppress(OSError):
        for limit in (folder / name for name in MEMORY_LIMIT_FILES):
            if limit.exists():
                limit.write_text(str(size))
                return folder
    folder.rmdir()
    return None
