"""``dsdp bench load``: throughput when a node has more sessions than its KV cache holds.

All sessions of a run start at once, on one node that leads and verifies, with clients in the same process: no network
and no drafters. A run's result is its tokens per second from the first request to the last token, including prefill;
the best run is the peak. Runs are interleaved and the best for each load counts, since other activity on the machine
can only slow them down.
"""

from __future__ import annotations

import argparse
import math
import random
import time
from dataclasses import dataclass, field
from typing import Any

import trio

from dsdplab.bench._prefill_stalls import CHAT_MAX_TOKENS, CHATS, measure_stalls
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import vocabulary_of
from dsdproto.registry import Role
from dsdproto.roles.client import NOBODY, Committed
from dsdproto.roles.verifier import Verifier
from dsdproto.wire.messages import Contract
from reference_nodes.cli.output import figures
from reference_nodes.client import make_contract, open_session
from reference_nodes.display.progress import Progress, say
from reference_nodes.node import Node, NodeConfig, open_node

CACHED_SESSIONS = 8
"""Default KV cache size, in complete sessions."""
DRAFT_POSITIONS = 64
"""KV cache positions that a verifier reserves for each session's drafts."""


@dataclass(slots=True)
class Run:
    """Measurements of a group of sessions that started together. Times are in seconds."""

    sessions: int
    seconds: float = 0.0
    processor: float = 0.0
    """CPU seconds."""
    tokens: int = 0
    first: list[float] = field(default_factory=list)
    """Time to first token of each session."""
    gap: float = 0.0
    """Longest time between two blocks of one stream."""
    displaced: int = 0
    """Number of sessions whose KV cache was evicted to make room for others."""

    @property
    def rate(self) -> float:
        return self.tokens / self.seconds

    def document(self, peak: float) -> dict[str, Any]:
        """Return this run's entry in the ``--json`` report."""
        return {
            "sessions": self.sessions,
            "tokens_per_s": round(self.rate, 2),
            "throughput_over_peak": round(self.rate / peak, 4),
            "longest_wait_s": round(max(*self.first, self.gap), 3),
            "median_wait_s": round(sorted(self.first)[len(self.first) // 2], 3),
            "longest_gap_s": round(self.gap, 3),
            "displaced": self.displaced,
            "seconds": round(self.seconds, 2),
            "tokens_per_processor_s": round(self.tokens / self.processor, 2),
        }


async def bench_load(args: argparse.Namespace) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report."""
    length = args.prompt_tokens + args.max_tokens
    cache = args.cache_tokens or CACHED_SESSIONS * (length + DRAFT_POSITIONS)
    if args.long_prompt:
        cache = max(
            cache, args.long_prompt + DRAFT_POSITIONS + CHATS * (args.prompt_tokens + CHAT_MAX_TOKENS + DRAFT_POSITIONS)
        )
    config = NodeConfig(
        roles=(Role.CLIENT, Role.LEADER, Role.VERIFIER),
        target=args.model,
        compute=Compute(cache_tokens=cache),
        max_wait=math.inf,  # never reject a queued session, however slow this machine is
        plain_loopback=True,
        host=None,
    )
    vocabulary = vocabulary_of(locate(args.model))
    best: dict[int, Run] = {}
    progress = Progress()
    async with open_node(config, say) as node:
        await _run(node, args, vocabulary, 1, 8)  # warm-up: compiles kernels and faults in memory
        total = args.repeat * len(args.sessions)
        for number in range(total):
            progress("runs", number, total)
            sessions = args.sessions[number % len(args.sessions)]
            run = await _run(node, args, vocabulary, sessions, args.max_tokens)
            best[sessions] = max(run, best.get(sessions, run), key=lambda each: each.rate)
        progress("runs", total, total)
        progress.finish()
        stalls = await _measure_long_prompt(node, args, vocabulary) if args.long_prompt else {}
    peak = max(run.rate for run in best.values())
    return {
        "model": args.model,
        "prompt_tokens": args.prompt_tokens,
        "max_tokens": args.max_tokens,
        "cache_tokens": cache,
        "peak_tokens_per_s": round(peak, 2),
        "runs": [run.document(peak) for run in best.values()],
        **stalls,
    }


async def _measure_long_prompt(node: Node, args: argparse.Namespace, vocabulary: tuple[int, bytes]) -> dict[str, Any]:
    """Measure how long running chats stall while another user's long prompt is prefilled."""
    say(f"measuring a prompt of {args.long_prompt} tokens while {CHATS} chats are running")
    rng = random.Random(f"{args.seed}/beside")
    chats = [
        make_contract(vocabulary, rng.choices(range(vocabulary[0]), k=args.prompt_tokens), max_tokens=CHAT_MAX_TOKENS)
        for _ in range(CHATS)
    ]
    long = make_contract(vocabulary, rng.choices(range(vocabulary[0]), k=args.long_prompt), max_tokens=1)
    return {"beside": (await measure_stalls(node, chats, long)).document(args.long_prompt)}


async def _run(
    node: Node, args: argparse.Namespace, vocabulary: tuple[int, bytes], sessions: int, max_tokens: int
) -> Run:
    run = Run(sessions)
    verifier = node.host.machine.roles[Role.VERIFIER]
    assert isinstance(verifier, Verifier)
    before = verifier.queue.displaced
    prompts = [
        random.Random(f"{args.seed}/{number}").choices(range(vocabulary[0]), k=args.prompt_tokens)
        for number in range(sessions)
    ]
    begin, used = time.perf_counter(), time.process_time()
    async with trio.open_nursery() as nursery:
        for prompt in prompts:
            nursery.start_soon(_session, node, make_contract(vocabulary, prompt, max_tokens=max_tokens), run)
    run.seconds, run.processor = time.perf_counter() - begin, time.process_time() - used
    run.displaced = verifier.queue.displaced - before
    return run


async def _session(node: Node, contract: Contract, run: Run) -> None:
    begin = last = time.perf_counter()
    async with open_session(node, contract, max_drafters=0, domain=NOBODY) as session:
        async for item in session:
            if isinstance(item, Committed):
                now = time.perf_counter()
                if last == begin:
                    run.first.append(now - begin)
                else:
                    run.gap = max(run.gap, now - last)
                last = now
                run.tokens += len(item.tokens)


def load_text(found: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = {
        f"{run['sessions']} sessions": f"{run['tokens_per_s']:.1f} tokens/s, {run['throughput_over_peak']:.0%} of the "
        f"peak; time to first token {run['median_wait_s']:.1f} s median, {run['longest_wait_s']:.1f} s at most"
        for run in found["runs"]
    }
    if stalls := found.get("beside"):
        rows[f"{stalls['chats']} chats beside a prompt of {stalls['prompt_tokens']} tokens"] = (
            f"{stalls['longest_gap_s']:.2f} s without a token, {stalls['longest_gap_before_s']:.2f} s before it "
            f"came; its own first token after {stalls['first_token_s']:.1f} s"
        )
    title = (
        f"{found['model']}, sessions of {found['prompt_tokens']} + {found['max_tokens']} tokens, a cache of "
        f"{found['cache_tokens']}"
    )
    return f"{title}\n\n{figures(rows)}"
