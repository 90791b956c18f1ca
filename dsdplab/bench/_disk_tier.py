"""``dsdp bench http --workload agent`` without URLs: what the disk cache saves an agent, and what it costs.

It starts ``dsdp up`` on emulated hosts. After one cold request, each measurement begins a new chat with the same system
prompt and another task. The cache's files are dropped from the page cache first.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio

from dsdplab.bench._agent_chat import Chat, first_turn, tool_turns
from dsdplab.bench._emulated_hosts import Host, can_emulate, linked, open_host
from dsdplab.bench._live import until_idle
from dsdplab.bench._machine_load import sample_load
from dsdplab.bench._scaling import split_cores
from dsdplab.bench._scaling_conditions import ETHERNET, PROBE_S, URL, WARM_UP_PROMPT, speedup_of
from dsdplab.bench._up_cluster import DSDP, Started, cores, start_machine, wait_for_event
from dsdplab.bench.http_client import ChatConnection, TimedResponse
from reference_nodes.cli.output import table
from reference_nodes.control.probing import first_draft
from reference_nodes.disk_cache.files import FOLDER
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError

TASK = "Describe in detail when an object is finalized."
WARM_UP = [{"role": "user", "content": WARM_UP_PROMPT}]
PAIR_CHARACTERS = 1400
"""The cost is measured on prompts just long enough to be stored, since a machine's speed drifts over a long one."""
COLD, MEMORY, RESTART, UNLOAD, PEER = "cold", "from memory", "after a restart", "after an unload", "from a peer's disk"


@dataclass(slots=True)
class _Bench:
    model: str
    max_tokens: int
    folder: Path
    hosts: Sequence[Host]
    results: dict[str, TimedResponse] = field(default_factory=dict)
    status: Any = None
    """of the two machines, which shows what each of them read and fetched"""

    def cache(self, number: int) -> Path:
        return self.folder / str(number) / FOLDER

    @asynccontextmanager
    async def machine(self, number: int, processors: Sequence[int], *options: str) -> AsyncIterator[Started]:
        command = [*self.hosts[number].prefix, "env", "HF_HUB_OFFLINE=1", *DSDP, "up", "--model", self.model]
        async with start_machine(self.folder / str(number), processors, [*command, *options, "--json"]) as started:
            await wait_for_event(*started, "ready")
            yield started

    async def command(self, *words: str) -> bytes:
        environment = os.environ | {"DSDP_HOME": str(self.folder / "0")}
        command = [*self.hosts[0].prefix, *DSDP, *words]
        return (await trio.run_process(command, env=environment, capture_stdout=True)).stdout

    async def ask(self, chat: Chat, **fields: Any) -> TimedResponse:
        await until_idle()
        with self.hosts[0].entered():
            async with ChatConnection(URL) as connection:
                return await connection.ask(messages=chat, max_tokens=self.max_tokens, temperature=0, **fields)

    async def measure(self, name: str, chat: Chat, **fields: Any) -> None:
        for path in self.folder.glob(f"*/{FOLDER}/*/*/*"):
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self.results[name] = await self.ask(chat, **fields)
        say(f"{name}: first token after {self.results[name].first:.2f} s")

    async def cost(self, pairs: int) -> dict[str, float | None]:
        """Return the speed of whole cold responses with the disk over that without, on one node and equal prompts."""
        seconds: dict[str, list[float]] = {"in_memory": [], "24h": []}
        chat = first_turn("", characters=PAIR_CHARACTERS)
        for pair in range(pairs):
            for policy in sorted(seconds, reverse=bool(pair % 2)):
                response = await self.ask(chat, cache_salt=f"{pair} {policy}", prompt_cache_retention=policy)
                seconds[policy].append(response.seconds)
                say(f"cold response, retention {policy}: {response.seconds:.2f} s")
        return speedup_of(*seconds.values())

    async def from_peer(self, chat: Chat) -> None:
        """Measure two machines with half of the cores each, after moving the first one's files to the second."""
        self.cache(1).parent.mkdir()
        self.cache(0).rename(self.cache(1))
        first, second = split_cores()
        with linked(self.hosts[0], self.hosts[1], ETHERNET):
            async with self.machine(0, first) as started:
                token = (await wait_for_event(*started, "token"))["token"]
                async with self.machine(1, second, token, "--roles", "verifier"):
                    await trio.sleep(PROBE_S)
                    await self.measure(PEER, chat)
                    self.status = json.loads(await self.command("status", "--json"))


async def bench_disk_tier(model: str, max_tokens: int, pairs: int, folder: Path) -> dict[str, Any]:
    """Return the ``--json`` report. Raises UsageError, ChildFailed and NoAnswer."""
    if not can_emulate():
        raise UsageError("this benchmark needs Linux, iproute2 and root to emulate hosts; or pass a server's URL")
    split_cores()  # Only the last measurement needs two cores, so refuse before the others.
    first_draft(model)  # Emulated hosts cannot download it.
    load = await sample_load()
    again = first_turn("", TASK)
    with open_host(1, ETHERNET.mtu) as one, open_host(2, ETHERNET.mtu) as two:
        bench = _Bench(model, max_tokens, folder, (one, two))
        try:
            async with bench.machine(0, cores()):
                await bench.ask(WARM_UP)
                await bench.measure(COLD, first_turn(""))
                for number, chat in enumerate(tool_turns(first_turn("")), 1):
                    await bench.measure(f"tool result {number}", chat)
                await bench.measure(MEMORY, again, prompt_cache_retention="in_memory")
            async with bench.machine(0, cores()):
                await bench.measure(RESTART, again)
                cost = await bench.cost(pairs)
            async with bench.machine(0, cores(), "--model", "tm-1"):  # The default model cannot be unloaded.
                await bench.ask(WARM_UP, model=model)
                await bench.command("stop", model)
                await bench.measure(UNLOAD, again, model=model)
            await bench.from_peer(again)
        finally:
            for number in range(2):
                shutil.rmtree(bench.cache(number), ignore_errors=True)
    return {
        "model": model,
        "machine_load": load,
        "first_token_s": {name: round(response.first, 3) for name, response in bench.results.items()},
        "cold_with_disk": cost,
        "identical": len({bench.results[name].text for name in (MEMORY, RESTART, UNLOAD, PEER)}) == 1,
        "status": bench.status,
    }


def disk_tier_text(report: dict[str, Any]) -> str:
    """Format the report as a table."""
    times = report["first_token_s"]
    rows = [(name, f"{seconds:.2f}", f"{times[COLD] / seconds:.1f}") for name, seconds in times.items()]
    cost = report["cold_with_disk"]
    error = "" if cost["error"] is None else f" +/- {cost['error']:.3f}"
    same = "All texts are identical." if report["identical"] else "THE TEXTS DIFFER."
    note = f"Cold responses with the disk cache are {cost['speedup']:.3f}{error} times as fast as without it."
    return f"{table(('', 'first token, s', 'speedup'), rows)}\n\n{note} The peer's link is emulated. {same}"
