"""``dsdp bench http``: HTTP overhead, and throughput with concurrent chats compared with llama.cpp's server.

Overhead is measured on one node: each prompt alternates between the native client and the HTTP API, and the fastest
run of each counts. The concurrent chats use the target node's own HTTP API.

Each response is recorded with the seconds until its first text (`first`) and its last (`seconds`).
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import trio

from dsdplab.bench.http_client import ChatConnection, TimedResponse
from dsdplab.bench.llama_server import open_llama_server
from dsdplab.bench.llamacpp import missing
from dsdplab.bench.spread import spread as quartiles
from dsdplab.bench.spread import spread_text
from dsdproto.roles.client import NOBODY as NO_PREFIX_SHARING
from reference_nodes.cli.local import LocalCluster, check_models, draft_names, members_for, open_local
from reference_nodes.cli.output import table
from reference_nodes.client import make_contract
from reference_nodes.display.progress import say
from reference_nodes.http import HttpOptions, serve_http
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.response.generation import generate
from reference_nodes.text.vocabulary import Vocabulary

DSDP_SERVER, LLAMA_SERVER = "DSDP", "llama-server"
CONTEXT = 768
"""Context size per chat in llama.cpp's server, in tokens."""


@dataclass(frozen=True, slots=True)
class Load:
    """The result of running a number of concurrent chats against one server."""

    server: str
    chats: int
    seconds: float
    answers: Sequence[TimedResponse]

    @property
    def rate(self) -> float:
        return len(self.answers) / self.seconds

    def document(self) -> dict[str, Any]:
        """Return this run's entry in the ``--json`` report."""
        return {
            "server": self.server,
            "chats": self.chats,
            "requests": len(self.answers),
            "requests_per_s": round(self.rate, 3),
            "first_token_ms": quartiles([1000 * timed.first for timed in self.answers], 1),
            "answer_s": quartiles([timed.seconds for timed in self.answers]),
        }


async def bench_http(args: argparse.Namespace, prompts: list[Prompt], logs: Path) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report."""
    drafters = draft_names(args.drafters, args.model)
    check_models(args.model, drafters)
    vocabulary = Vocabulary(args.model)
    note = missing() if vocabulary.files.dense else "llama.cpp has no such model and was left out"
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(
            open_local(
                args.model,
                members_for(args.model, drafters),
                say,
                logs=logs,
                mdns=False,
                in_order=True,
                target_options=("--http", "0"),
            )
        )
        server = await cluster.node.nursery.start(serve_http, cluster.node, HttpOptions(port=0))
        async with ChatConnection(server.address) as connection:
            overhead = await _measure_overhead(cluster, connection, vocabulary, prompts, args)
        servers = {DSDP_SERVER: cluster.target.ready["api"].removesuffix("/v1")}
        if not note and not args.no_llamacpp:
            threads = args.llamacpp_threads or os.cpu_count() or 1
            opened = open_llama_server(vocabulary.files, max(args.chats), CONTEXT, threads)
            servers[LLAMA_SERVER] = await trio.to_thread.run_sync(stack.enter_context, opened)
        loads = [
            max(
                [await _load(name, address, chats, repeat, prompts, args) for repeat in range(args.repeat)],
                key=lambda load: load.rate,
            )
            for chats in args.chats
            for name, address in servers.items()
        ]
    return {
        "model": args.model,
        "drafters": drafters,
        "max_tokens": args.max_tokens,
        **overhead,
        "load": [load.document() for load in loads],
        "notes": [note] if note else [],
    }


# ---------------------------------------------------------------- HTTP overhead


async def _measure_overhead(
    cluster: LocalCluster,
    connection: ChatConnection,
    vocabulary: Vocabulary,
    prompts: Sequence[Prompt],
    args: argparse.Namespace,
) -> dict[str, Any]:
    """Run each prompt natively and over HTTP, alternating the order. Keep the fastest, least disturbed run of each."""

    async def native(prompt: Prompt) -> TimedResponse:
        return await _native(cluster, vocabulary, prompt, args.max_tokens)

    salts = itertools.count(1)

    async def http(prompt: Prompt) -> TimedResponse:
        # A unique salt bypasses the prefix cache, which the native requests do not use either.
        return await connection.ask(**_fields(prompt, args.max_tokens), cache_salt=str(next(salts)))

    first: dict[Any, list[float]] = {native: [], http: []}
    total_s: dict[Any, list[float]] = {native: [], http: []}
    for method in (native, http):
        await method(prompts[0])
    same = 0
    for prompt in prompts:
        runs: dict[Any, list[TimedResponse]] = {native: [], http: []}
        for number in range(args.pairs):
            for method in (native, http) if number % 2 else (http, native):
                runs[method].append(await method(prompt))
        same += len({timed.text for method in runs.values() for timed in method}) == 1
        for method, timed in runs.items():
            first[method].append(min(one.first for one in timed))
            total_s[method].append(min(one.seconds for one in timed))
    found = {
        "http_overhead_ms": round(1000 * statistics.median(b - a for a, b in zip(first[native], first[http])), 2),
        "http_overhead_share": round(sum(total_s[http]) / sum(total_s[native]) - 1, 4),
        "native_first_token_ms": quartiles([1000 * value for value in first[native]], 1),
        "prompts": len(prompts),
        "pairs": args.pairs,
        "same_text": same,
    }
    say(added_text(found))
    return found


async def _native(cluster: LocalCluster, vocabulary: Vocabulary, prompt: Prompt, max_tokens: int) -> TimedResponse:
    """Tokenize, generate and detokenize, as ``dsdp run`` does."""
    begin = time.perf_counter()
    contract = make_contract(
        (vocabulary.size, vocabulary.digest),
        vocabulary.encode(prompt),
        max_tokens=max_tokens,
        stop_tokens=vocabulary.stop_tokens,
    )
    stream, parts = vocabulary.stream(), []
    first = last = 0.0

    def show(tokens: tuple[int, ...], origins: bytes) -> None:
        nonlocal first, last
        if text := stream.push(tokens):
            last = time.perf_counter() - begin
            first = first or last
            parts.append(text)

    await generate(cluster.node, contract, leader=cluster.leader, show=show, domain=NO_PREFIX_SHARING)
    return TimedResponse("".join([*parts, stream.finish()]), first, last)


# ---------------------------------------------------------------- concurrent chats


async def _load(
    name: str, address: str, chats: int, repeat: int, prompts: Sequence[Prompt], args: argparse.Namespace
) -> Load:
    """Run ``chats`` users who send requests back to back. Every prompt is unique, to avoid cache hits."""
    answers: list[TimedResponse] = []

    async def user(number: int) -> None:
        async with ChatConnection(address) as connection:
            for turn in range(args.questions):
                prompt = prompts[(number * args.questions + turn) % len(prompts)]
                fresh = replace(prompt, text=f"({chats}.{repeat}.{number}.{turn}) {prompt.text}")
                answers.append(await connection.ask(**_fields(fresh, args.max_tokens)))

    begin = time.perf_counter()
    async with trio.open_nursery() as nursery:
        for number in range(chats):
            nursery.start_soon(user, number)
    load = Load(name, chats, time.perf_counter() - begin, answers)
    say(f"{chats} chats at once, {name}: {load.rate:.2f} requests/s")
    return load


def _fields(prompt: Prompt, max_tokens: int) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": prompt.text}], "max_tokens": max_tokens, "temperature": 0}


def http_text(report: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = [
        (
            f"{load['chats']} chats, {load['server']}",
            f"{load['requests_per_s']:.2f}",
            spread_text(load["first_token_ms"]),
            spread_text(load["answer_s"]),
        )
        for load in report["load"]
    ]
    head = ("", "requests/s", "first token, ms", "answer, s")
    return "\n".join([table(head, rows), "", added_text(report), *report["notes"]])


def added_text(found: dict[str, Any]) -> str:
    """Describe the HTTP overhead in one sentence."""
    return (
        f"HTTP adds {found['http_overhead_ms']:.1f} ms to the first token and "
        f"{100 * found['http_overhead_share']:.1f} % to the time of an answer"
    )
