"""``dsdp bench head``: the speedup from a model's draft head, compared with llama.cpp's server on the same file."""

from __future__ import annotations

import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import trio

from dsdplab.bench import _mix, llamacpp
from dsdplab.bench._random_families import Widths, write_qwen
from dsdplab.bench._temporary_home import temporary_home
from dsdplab.bench.cluster import contracts, shortened, stream
from dsdplab.bench.cluster import open_bench as open_cluster
from dsdplab.bench.cluster import require_whole as check_cluster_intact
from dsdplab.bench.spread import spread as quartiles
from dsdplab.bench.spread import spread_text
from dsdplab.profile.measure import machine
from dsdproto.wire.messages import Contract
from reference_nodes.cli.local import LocalCluster
from reference_nodes.cli.output import table
from reference_nodes.display.progress import Progress, say
from reference_nodes.errors import UsageError
from reference_nodes.text.models.fetching import ensure_model
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.vocabulary import Vocabulary

TARGET_WIDTHS = Widths(64, 1280, 6, 1, 4, 12, 4352, 248320 // 4)
"""Qwen3.8-27B with all layers but a quarter of each width, which preserves the cost ratio of draft to forward pass."""
DRAFTER_WIDTHS = replace(TARGET_WIDTHS, layers=4, hidden=256, heads=1, key_heads=1, value_heads=1, inner=256)
"""A draft model so small that, like a remote drafter, it takes almost no CPU time from the target."""
NO_DRAFTS, WITH_HEAD, WITH_HEAD_AND_DRAFTER = "DSDP alone", "DSDP with the head", "DSDP with the head and a drafter"
WARM_UP_TOKENS = 24
"""Warm-up length in tokens. During warm-up the leader also measures the benefit of the head."""

RunRequest = Callable[[Contract], Awaitable[tuple[float, Sequence[int], int]]]
"""Runs one request. Returns tokens per second after the first token, the tokens, and the number of rounds (or 0)."""


async def bench_head(
    model: str | None, drafter: str | None, threads: int, rounds: int, tokens: int, logs: Path
) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report.

    :param model: a GGUF file, or None to generate a random model and a drafter for it.

    Raises UsageError, ModelError, BackendError.
    """
    async with AsyncExitStack() as stack:
        is_random = model is None
        if model is None:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dsdp-head-")))
            stack.enter_context(temporary_home(folder))
            say("writing a model with random weights")
            model = str(write_qwen(folder / "random-qwen.gguf", TARGET_WIDTHS, head=True))
            drafter = drafter or str(write_qwen(folder / "random-drafter.gguf", DRAFTER_WIDTHS, drafter=True))
        gguf = ensure_model(model).gguf
        if gguf is None:
            raise UsageError(f"{model} is not a GGUF file, which llama.cpp needs; use one such as ORG/NAME-GGUF:Q4_K_M")
        vocabulary, modes, clusters = Vocabulary(model), dict[str, RunRequest](), []
        # Do the slow work before starting the nodes, which would otherwise miss this process's heartbeats.
        requests = _make_requests(vocabulary, is_random, rounds + 1, tokens)
        say("llama.cpp: looking for its fastest settings")
        flash = llamacpp.flash_attention_is_faster(gguf, threads, requests[0].prompt)
        servers = [
            llamacpp.Engine(name, gguf, threads, vocabulary, flash_attention=flash)
            for name in (llamacpp.PLAIN, llamacpp.HEAD)
        ]
        for name, drafters in {WITH_HEAD: [], **({WITH_HEAD_AND_DRAFTER: [drafter]} if drafter else {})}.items():
            (logs / name).mkdir()
            opening = open_cluster(model, drafters, logs / name, target_options=("--threads", str(threads)))
            clusters.append(await stack.enter_async_context(opening))
            modes[name] = partial(_run_dsdp, clusters[-1], 1)
        llamacpp_modes = {server.name: partial(_run_llamacpp, server) for server in servers}
        found = await _run_interleaved(
            {NO_DRAFTS: partial(_run_dsdp, clusters[0], 0), **modes, **llamacpp_modes}, requests
        )
        for cluster in clusters:
            check_cluster_intact(cluster)
    rates = {name: [rate for rate, _, _ in answers] for name, answers in found.items()}
    texts = {
        tuple(output for _, output, _ in found[name])
        for name in (NO_DRAFTS, WITH_HEAD, WITH_HEAD_AND_DRAFTER)
        if name in found
    }

    def speedup(one: str, other: str) -> dict[str, float] | None:
        return quartiles([a / b for a, b in zip(rates[one], rates[other])]) if one in rates else None

    return {
        "machine": machine(threads),
        "model": vocabulary.name,
        "random": is_random,
        "tokens_per_s": {name: quartiles(each) for name, each in rates.items()},
        "tokens_a_round": {
            name: round(sum(len(output) for _, output, _ in answers) / count, 2)
            for name, answers in found.items()
            if (count := sum(count for _, _, count in answers))
        },
        "identical": len(texts) == 1,
        "over_llamacpp_with_head": speedup(WITH_HEAD, llamacpp.HEAD),
        "over_llamacpp_without": speedup(WITH_HEAD, llamacpp.PLAIN),
        "head_adds": speedup(WITH_HEAD, NO_DRAFTS),
        "drafter_adds": speedup(WITH_HEAD_AND_DRAFTER, WITH_HEAD),
    }


def _make_requests(vocabulary: Vocabulary, is_random: bool, count: int, tokens: int) -> list[Contract]:
    """Return short prompts from the mix, or for a random model, prompts that start at different points of its cycle."""
    if is_random:
        (template,) = contracts(vocabulary, [Prompt("t0", raw=True)], tokens, 0.0, 0)
        return [replace(template, prompt=(*template.prompt, 300 + number)) for number in range(count)]
    requests = contracts(vocabulary, _mix.HELD_OUT.prompts(), tokens, 0.0, 0)
    return [each for each in requests if len(each.prompt) + 2 * tokens < llamacpp.CONTEXT // 2][:count]


async def _run_interleaved(
    modes: dict[str, RunRequest], requests: Sequence[Contract]
) -> dict[str, list[tuple[float, Sequence[int], int]]]:
    progress, names = Progress(), list(modes)
    found: dict[str, list[tuple[float, Sequence[int], int]]] = {name: [] for name in names}
    for name in names:
        await modes[name](shortened(requests[0], WARM_UP_TOKENS))
    for number, contract in enumerate(requests[1:]):
        for name in names[number % len(names) :] + names[: number % len(names)]:
            progress(name, number, len(requests) - 1)
            found[name].append(await modes[name](contract))
    progress.finish()
    return found


async def _run_dsdp(cluster: LocalCluster, drafters: int, contract: Contract) -> tuple[float, Sequence[int], int]:
    done = await stream(cluster, contract, drafters)
    assert done.stats is not None
    return (len(done.tokens) - 1) / (done.seconds - done.first), tuple(done.tokens), done.stats.rounds


async def _run_llamacpp(engine: llamacpp.Engine, contract: Contract) -> tuple[float, Sequence[int], int]:
    done = await trio.to_thread.run_sync(engine.answer, contract.prompt, contract.max_tokens)
    return 1 / done.seconds_per_token, done.tokens, 0


def head_text(found: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = [
        (name, spread_text(rate), found["tokens_a_round"].get(name, "")) for name, rate in found["tokens_per_s"].items()
    ]
    weights = "random weights, and a head that is right three times in four" if found["random"] else found["model"]
    lines = [f"{found['machine']['cpu']}; {weights}", "", table(("", "tokens a second", "tokens a round"), rows), ""]
    for key, text in (
        ("over_llamacpp_with_head", "with the head, over llama.cpp with it"),
        ("over_llamacpp_without", "with the head, over llama.cpp without it"),
        ("head_adds", "with the head, over DSDP alone"),
        ("drafter_adds", "with a drafter too, over the head alone"),
    ):
        lines += [f"{text}: {spread_text(found[key])}"] if found[key] else []
    return "\n".join([*lines, f"DSDP's texts are {'identical' if found['identical'] else 'NOT IDENTICAL'}."])
