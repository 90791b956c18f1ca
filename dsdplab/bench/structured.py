"""``dsdp bench structured``: structured output, with real processes and TLS.

Every stream is compared with a run without drafts, which takes one forward pass per token, even for tokens that the
grammar forces. That run is also the speed baseline.
Both prefill the prompts' common prefix only once, as servers do.
The same requests also go to llama.cpp's server.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import trio

from dsdplab.bench._structured_baseline import LlamaBaseline, open_baseline
from dsdplab.bench._structured_requests import Question, questions
from dsdplab.bench.cluster import open_bench as open_cluster
from dsdplab.bench.cluster import stream
from dsdplab.bench.spread import spread as quartiles
from dsdplab.bench.spread import spread_text
from dsdpmodels.base import BackendError
from dsdpmodels.compute import Compute
from dsdproto.roles.work import GrammarWork, ScoreItem, VerifyWork
from dsdproto.session import parameters_of
from dsdproto.wire.messages import Contract
from reference_nodes.cli.local import LocalCluster, Member, draft_names
from reference_nodes.cli.output import table
from reference_nodes.cli.processes import Child
from reference_nodes.display.progress import Progress, say
from reference_nodes.errors import UsageError
from reference_nodes.runtime.executors import VerifyExecutor
from reference_nodes.runtime.offers import load_verifier
from reference_nodes.text.response.session_stats import Generation, ratio
from reference_nodes.text.vocabulary import Vocabulary

TEMPERATURES = (0.0, 0.8)
CHAIN_LEADER, SECOND_VERIFIER = "leader-chains", "verifier-2"
"""Names of two extra nodes: a leader that asks for draft chains instead of trees, and the verifier that is killed."""
KILL_AT = 0.25
"""Fraction of all tokens after which a verifier is killed."""
BASELINE_SESSION = "alone"


@dataclass(slots=True)
class ModeResult:
    """Results for one drafting configuration."""

    name: str
    drafters: int = 0
    leader: str = ""
    tokens: int = 0
    forwards: int = 0
    streams: int = 0
    identical: int = 0
    speedups: list[float] = field(default_factory=list)
    """Speedup of each whole response, including prefill."""
    alone: float = 0.0
    """Total seconds after the first token, for the baseline."""
    seconds: float = 0.0
    """Total seconds after the first token, in this configuration."""
    whole: float = 0.0
    """Total seconds including prefill, in this configuration."""

    def add(self, wanted: BaselineResponse, done: Generation) -> None:
        """Record the response ``done``, and compare it with the baseline ``wanted``."""
        self.streams += 1
        self.identical += tuple(done.tokens) == wanted.tokens
        self.tokens += len(done.tokens)
        self.forwards += done.rounds
        self.speedups.append(wanted.seconds / done.seconds)
        self.alone += wanted.seconds - wanted.first
        self.seconds += done.last - done.first
        self.whole += done.seconds

    def over(self, beside: LlamaBaseline) -> float | None:
        """Return tokens per second relative to llama.cpp's server, or None if either did not run."""
        return round(self.tokens / self.whole / beside.rate, 2) if beside.rate and self.whole else None

    def document(self) -> dict[str, Any]:
        return {
            "way": self.name,
            "streams": self.streams,
            "identical_fraction": ratio(self.identical, self.streams),
            "tokens_per_forward": ratio(self.tokens, self.forwards),
            "speedup": round(self.alone / self.seconds, 3) if self.seconds else None,
            "speedup_with_prompt": quartiles(self.speedups) if self.speedups else None,
            "tokens_per_second": round(self.tokens / self.whole, 1) if self.speedups else None,
        }


@dataclass(frozen=True, slots=True)
class BaselineResponse:
    """A response decoded in this process, without drafts."""

    tokens: tuple[int, ...]
    seconds: float
    first: float
    """Seconds to the first token."""


def decode_baseline(executor: VerifyExecutor, contract: Contract) -> BaselineResponse:
    """Decode one token per forward pass, reusing the prefix shared with the previous prompt.

    Raises BackendError.
    """
    params = parameters_of(contract)
    begin, ttft_s, matcher = time.perf_counter(), 0.0, None
    if params is not None and params.engine is not None and params.kind is not None and params.grammar is not None:
        matcher = executor.run(GrammarWork(params.engine, params.kind, params.grammar, contract.stop_tokens)).matcher
    text, start = contract.prompt, len(contract.prompt)
    while len(text) - start < contract.max_tokens and text[-1] not in (contract.stop_tokens if text[start:] else ()):
        remaining = contract.max_tokens - (len(text) - start)
        item = ScoreItem(
            BASELINE_SESSION,
            text,
            (),
            (),
            contract.sampling,
            contract.stop_tokens,
            remaining,
            params,
            start,
            matcher,
            judges=True,  # Do not append the tokens that the grammar forces.
        )
        (result,) = executor.run(VerifyWork((item,), None, ())).walks
        if isinstance(result, str):
            raise BackendError(result)
        text += result.tokens
        ttft_s = ttft_s or time.perf_counter() - begin
    return BaselineResponse(text[start:], time.perf_counter() - begin, ttft_s)


async def bench_structured(args: argparse.Namespace, logs: Path) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report."""
    vocabulary = Vocabulary(args.model)
    drafters = draft_names(args.drafters, args.model)
    threads = args.threads
    target = await trio.to_thread.run_sync(partial(load_verifier, args.model, compute=Compute(threads=threads)))
    engine = next((name for name in target.executor.grammars if name.startswith("llguidance/")), None)
    if engine is None:
        raise UsageError(f"{args.model} does not support grammars: the benchmark needs a model with a tokenizer")
    leaders = [
        Member(CHAIN_LEADER, ("--roles", "leader", "--width", "1")),
        Member(SECOND_VERIFIER, ("--roles", "leader,verifier", "--model", args.model)),
    ]
    modes = [
        ModeResult("no drafter"),
        ModeResult("chains", 8, CHAIN_LEADER),
        ModeResult("trees", 8),
        ModeResult("verifier killed", 8),
    ]
    requests = {t: questions(vocabulary, engine, args.max_tokens, t, args.seed) for t in TEMPERATURES}
    requests = {t: batch[:: max(1, len(batch) // args.requests)] for t, batch in requests.items()}
    valid: list[bool] = []
    with open_baseline(target.files, 0 if args.no_llamacpp else args.threads) as baseline:
        async with open_cluster(args.model, drafters, logs, leaders, ("--threads", str(threads))) as cluster:

            async def ask(question: Question, temperature: float, counts: bool = True) -> None:
                """Run each configuration and llama.cpp in turn, so that other load affects all of them equally."""
                reference = await trio.to_thread.run_sync(decode_baseline, target.executor, question.contract)
                done = {}
                for mode in modes[:3]:
                    domain = sha256(f"{mode.name} {temperature if counts else 'warm'}".encode()).digest()
                    leader = _leader(cluster, mode)
                    done[mode.name] = await stream(cluster, question.contract, mode.drafters, leader, domain=domain)
                await baseline.ask(question, temperature, args.max_tokens, counts)
                if counts:
                    references.append((question, reference))
                    valid.append(question.is_right(vocabulary.decode(reference.tokens)))
                    for mode in modes[:3]:
                        mode.add(reference, done[mode.name])

            progress, references = Progress(), list[tuple[Question, BaselineResponse]]()
            await ask(requests[0.0][0], 0.0, counts=False)  # warm-up: an engine's first grammar takes a second
            for temperature, batch in requests.items():
                for number, question in enumerate(batch):
                    progress(f"T = {temperature:g}", number, len(batch))
                    await ask(question, temperature)
                progress(f"T = {temperature:g}", len(batch), len(batch))
            progress.finish()
            await _run_with_failure(cluster, modes[3], references)
    modes[3].speedups, modes[3].seconds = [], 0.0  # these ran concurrently, so their times are not comparable
    none, _, trees = (mode.document() for mode in modes[:3])
    return {
        "model": vocabulary.name,
        "draft_models": [Path(name).name for name in drafters],
        "engine": engine,
        "threads": {"target": threads, "llama_server": args.threads},
        "requests": len(requests[0.0]),
        "valid_fraction": ratio(sum(valid), len(valid)),
        "identical_fraction": ratio(sum(mode.identical for mode in modes), sum(mode.streams for mode in modes)),
        "tokens_per_forward": {"without_drafters": none["tokens_per_forward"], "with": trees["tokens_per_forward"]},
        "speedup": {"without_drafters": none["speedup"], "with": trees["speedup"]},
        "target_alone_tokens_per_second": round(
            sum(len(reference.tokens) for _, reference in references)
            / sum(reference.seconds for _, reference in references),
            1,
        ),
        "ways": [mode.document() for mode in modes],
        "wrong": [number for number, ok in enumerate(valid) if not ok],
        "cut_by_max_tokens": sum(len(reference.tokens) == args.max_tokens for _, reference in references),
        "llama_server": baseline.document(),
        "times_llama_server": {mode.name: mode.over(baseline) for mode in modes[:3]},
    }


def _leader(cluster: LocalCluster, mode: ModeResult) -> Child | None:
    return next((child for child in cluster.leaders if child.name == mode.leader), None)


async def _run_with_failure(
    cluster: LocalCluster, mode: ModeResult, requests: Sequence[tuple[Question, BaselineResponse]]
) -> None:
    """Run all requests concurrently on two verifiers, and kill one after a quarter of the tokens."""
    say("running all requests concurrently, and killing a verifier")
    second = next(child for child in cluster.leaders if child.name == SECOND_VERIFIER)
    total, received = sum(len(reference.tokens) for _, reference in requests), 0

    async def one(question: Question, reference: BaselineResponse) -> None:
        def count(tokens: tuple[int, ...], origins: bytes) -> None:
            nonlocal received
            received += len(tokens)
            if received >= KILL_AT * total and second.process.poll() is None:
                second.process.kill()

        mode.add(reference, await stream(cluster, question.contract, mode.drafters, _leader(cluster, mode), count))

    async with trio.open_nursery() as nursery:
        for question, reference in requests:
            nursery.start_soon(one, question, reference)
    await second.process.wait()
    cluster.children.forget(second)


def structured_text(found: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = [
        (
            mode["way"],
            f"{100 * mode['identical_fraction']:g} %",
            mode["tokens_per_forward"],
            mode["speedup"] or "",
            spread_text(mode["speedup_with_prompt"]) if mode["speedup_with_prompt"] else "",
            mode["tokens_per_second"] or "",
        )
        for mode in found["ways"]
    ]
    head = ("", "identical", "tokens/forward", "speedup", "with the prompt", "tokens/s")
    fit = f"answers that fit: {100 * found['valid_fraction']:g} %"
    baseline = ", ".join(f"{name} {value}" for name, value in found["llama_server"].items())
    times = ", ".join(f"{value} times ({name})" for name, value in found["times_llama_server"].items() if value)
    last = [f"tokens/s over those of llama.cpp's server: {times}"] if times else []
    return "\n".join([table(head, rows), "", fit, f"llama.cpp's server: {baseline}", *last])
