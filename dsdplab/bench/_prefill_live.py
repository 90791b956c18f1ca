"""``dsdp bench prefill --live``: time to first token on real nodes, over an emulated link.

Two machines run ``dsdp up``. Requests alternate between allowing the second machine to help and forbidding it.
"""

from __future__ import annotations

import random
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from dsdplab.bench._emulated_hosts import LinkShape, can_emulate, linked, open_host
from dsdplab.bench._published import Header
from dsdplab.bench._random_families import FAMILY_SLICES, write_slice
from dsdplab.bench._scaling import Cluster, split_cores, until_second_verifies
from dsdplab.bench._scaling_conditions import ETHERNET
from dsdplab.bench._temporary_home import temporary_home
from dsdplab.bench._up_cluster import DSDP, open_client, start_machine, wait_for_event
from dsdproto import _testing
from reference_nodes.cli.output import table
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError
from reference_nodes.text.models.fetching import ensure_model
from reference_nodes.text.vocabulary import Vocabulary

RANDOM_MODELS: dict[str, Callable[[Path], Path]] = {
    "gemma-3-4b": partial(write_slice, model=FAMILY_SLICES["gemma-3-4b"]),
    "qwen3.5-4b": partial(write_slice, model=Header.published("unsloth:qwen3.5-4b").select(range(4))),
    "gpt-oss-20b": partial(write_slice, model=Header.published("gpt-oss-20b").select(range(4))),
}
"""Writers of GGUF files with random weights at real widths, and six, four and four layers."""
WARM_UP_TOKENS = 256
RESPONSE_TOKENS = 4


def bench_live_prefill(models: Sequence[str], tokens: int, megabits: int, rounds: int) -> dict[str, Any]:
    """Return the ``--json`` report. Raises UsageError, ModelError, ChildFailed."""
    if not can_emulate():
        raise UsageError("this benchmark needs Linux, iproute2 and root to emulate a link; or omit --live")
    cores = len(split_cores()[0])
    link = LinkShape(megabits * 1e6, ETHERNET.rtt_s)
    results = []
    for name in models:
        say(f"starting two machines with {name}")
        with tempfile.TemporaryDirectory(prefix="dsdp-prefill-") as scratch:
            folder = Path(scratch)
            with temporary_home(folder) if name in RANDOM_MODELS else nullcontext():
                model = str(RANDOM_MODELS[name](folder / f"{name}.gguf")) if name in RANDOM_MODELS else name
                ensure_model(model)
                results.append({"model": name} | run_trio(_measure, model, folder, link, tokens, rounds))
    return {
        "tokens": tokens,
        "megabits": megabits,
        "cores": cores,
        "models": results,
        "identical": all(each["identical"] for each in results),
    }


@asynccontextmanager
async def _open_pair(model: str, folder: Path, link: LinkShape) -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as stack:
        hosts = [stack.enter_context(open_host(number, link.mtu)) for number in (1, 2)]
        stack.enter_context(linked(hosts[0], hosts[1], link))
        cores = split_cores()
        up = ["env", "HF_HUB_OFFLINE=1", *DSDP, "up", "--model", model, "--no-http", "--json"]
        command = [*hosts[0].prefix, *up, "--roles", "leader,verifier"]
        first = await stack.enter_async_context(start_machine(folder / "first", cores[0], command))
        ready = await wait_for_event(*first, "ready")
        command = [*hosts[1].prefix, *up, "--roles", "verifier", (await wait_for_event(*first, "token"))["token"]]
        second = await stack.enter_async_context(start_machine(folder / "second", cores[1], command))
        await wait_for_event(*second, "ready")
        stack.enter_context(hosts[0].entered())
        cluster = Cluster(*await stack.enter_async_context(open_client(folder / "first", ready)))
        await until_second_verifies(cluster)
        yield cluster


async def _measure(model: str, folder: Path, link: LinkShape, tokens: int, rounds: int) -> dict[str, Any]:
    vocabulary = Vocabulary(model)
    prompt = tuple(random.Random(0).choices(range(vocabulary.size), k=tokens))
    request = _testing.contract(prompt, RESPONSE_TOKENS, (vocabulary.size, vocabulary.digest))
    seconds: list[list[float]] = [[], []]
    together = []
    texts = set()
    async with _open_pair(model, folder, link) as pair:
        setups = [*enumerate([replace(pair, followers=0), pair])]
        for _, cluster in setups:
            await cluster.ask(replace(request, prompt=prompt[:WARM_UP_TOKENS]))
        say(f"timing the prefill of {tokens} tokens")
        for number in range(rounds):
            for helped, cluster in setups[:: -1 if number % 2 else 1]:
                answer, positions = await cluster.first_token(request)
                seconds[helped].append(round(answer.first, 3))
                together += [positions] * helped
                texts.add(tuple(answer.tokens))
    return {
        "one_machine_s": seconds[0],
        "two_machines_s": seconds[1],
        "speedup": round(sum(seconds[0]) / sum(seconds[1]), 3),
        "positions_together": together,
        "identical": len(texts) == 1,
    }


def live_prefill_text(report: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = []
    for each in report["models"]:
        times = [", ".join(f"{value:.1f}" for value in each[name]) for name in ("one_machine_s", "two_machines_s")]
        rows.append((each["model"], *times, f"{each['speedup']:.2f}", ", ".join(map(str, each["positions_together"]))))
    head = "model", "one machine, s", "two machines, s", "speedup", "positions together"
    title = "First token after {tokens} tokens, {cores} core(s) per machine, {megabits} Mbit/s".format(**report)
    same = "All texts are identical." if report["identical"] else "THE TEXTS DIFFER."
    return f"{title}\n\n{table(head, rows)}\n\n{same} The link is emulated."
