"""``dsdp bench vllm``: compare vLLM with DSDP drafts, with its own prompt lookup, and without drafts.

Each configuration is an engine in a separate process, and they are interleaved per prompt. The draft nodes are also
processes, linked over TLS.

Sampled output is compared under DSDP's seeded sampler, which picks the same tokens with or without drafts.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dsdplab.bench.spread import spread as quartiles
from dsdplab.bench.spread import spread_text
from dsdplab.bench.vllm_engine import Engine, dsdp_arguments, vllm_version
from dsdplab.bench.vllm_steps import bench_steps
from dsdpmodels.files.models_store import locate
from reference_nodes.cli.local import draft_names
from reference_nodes.cli.output import table
from reference_nodes.cli.processes import ONE_THREAD
from reference_nodes.display.progress import Progress, say
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.response.session_stats import ratio
from reference_nodes.text.vocabulary import Vocabulary
from reference_nodes.trust import create_identity, init_cluster

CONNECT_TIMEOUT_S = 60.0
"""Seconds to wait for an engine's drafters to connect."""


@dataclass(slots=True)
class DraftNode:
    """A draft node in a subprocess. If restarted after :meth:`kill`, it uses the same port."""

    config: dict[str, Any]
    process: subprocess.Popen[str] | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.config['port']}"

    def start(self) -> None:
        """Start the process and wait until it is listening."""
        command = [sys.executable, "-m", "reference_nodes.node", "--config", json.dumps(self.config)]
        environment = os.environ | ONE_THREAD
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)
        assert self.process.stdout is not None
        self.config["port"] = json.loads(self.process.stdout.readline())["port"]

    def kill(self) -> None:
        """Kill the process without notifying its peers."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()


@contextmanager
def draft_nodes(models: Sequence[str], target: str) -> Iterator[tuple[list[DraftNode], dict[str, Any]]]:
    """Start draft nodes in a new cluster. Yield them, and the plugin options with which an engine joins."""
    with tempfile.TemporaryDirectory(prefix="dsdp-vllm-") as scratch, ExitStack() as stack:
        home = Path(scratch)
        cluster = init_cluster(home / "cluster", "bench")
        create_identity(cluster, home, "vllm")
        nodes = []
        for number, model in enumerate(models, 1):
            name = f"drafter-{number}"
            create_identity(cluster, home, name)
            config = {"roles": ["drafter"], "draft": model, "draft_for": target, "home": scratch, "identity": name}
            nodes.append(DraftNode({**config, "port": 0, "max_drafted": 256}))
            nodes[-1].start()
            stack.callback(nodes[-1].kill)
        yield nodes, {"peers": [node.address for node in nodes], "home": scratch, "identity": "vllm"}


def until_drafted(engine: Engine, prompt: Sequence[int]) -> bool:
    """Generate until a draft is accepted, for at most :data:`CONNECT_TIMEOUT_S` seconds. Return whether one was."""
    end = time.monotonic() + CONNECT_TIMEOUT_S
    while time.monotonic() < end:
        if engine.say([prompt], max_tokens=64, temperature=0.0, ignore_eos=True)["accepted"]:
            return True
    return False


@dataclass(slots=True)
class EngineResult:
    """Results for one engine at one temperature."""

    name: str
    temperature: float
    rates: list[float] = field(default_factory=list)
    tokens: int = 0
    steps: int = 0
    drafted: int = 0
    accepted: int = 0

    def add(self, said: dict[str, Any]) -> list[int]:
        """Record the engine's result for one prompt, and return its tokens."""
        answer: list[int] = said["tokens"][0]
        self.rates.append(len(answer) / said["seconds"])
        self.tokens += len(answer)
        self.steps += said["steps"]
        self.drafted += said["drafted"]
        self.accepted += said["accepted"]
        return answer

    def document(self) -> dict[str, Any]:
        return {
            "way": self.name,
            "temperature": self.temperature,
            "tokens_per_s": quartiles(self.rates, 2),
            "steps_per_token": ratio(self.steps, self.tokens),
            "accepted_per_draft": ratio(self.accepted, self.drafted),
        }


ALONE, LOOKUP, DSDP = "vLLM alone", "vLLM's ngram", "DSDP"


def bench_vllm(args: argparse.Namespace, prompts: list[Prompt], logs: Path) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report."""
    vocabulary = Vocabulary(args.model)
    path = locate(args.model).path
    assert path is not None
    ids = [vocabulary.encode(prompt) for prompt in prompts]
    models = draft_names(args.drafters, args.model)
    with draft_nodes(["ngram"], args.model) as (_, options):
        say("timing the plugin with simulated requests")
        steps = bench_steps(path, args.drafts, options, args.requests, args.seed)
    with draft_nodes(models, args.model) as (_, options):
        results, same = _compare(args, path, ids, options, logs)
    return {
        "model": vocabulary.name,
        "draft_models": models,
        "vllm": vllm_version(),
        "drafts_per_step": args.drafts,
        "prompts": len(prompts),
        "max_tokens": args.max_tokens,
        "streams": len(same),
        "identical_fraction": ratio(sum(same), len(same)),
        "ways": [result.document() for result in results],
        "step_overhead_ms": steps,
    }


def _compare(
    args: argparse.Namespace, path: Path, prompts: list[list[int]], options: dict[str, Any], logs: Path
) -> tuple[list[EngineResult], list[bool]]:
    """Return each configuration's results, and whether each stream with DSDP drafts equals that of vLLM alone."""
    lookup = {"method": "ngram", "num_speculative_tokens": args.drafts, "prompt_lookup_max": 3, "prompt_lookup_min": 2}
    coupled_options = {**options, "coupled": True}
    arguments: dict[str, dict[str, Any]] = {
        "alone": {},
        "lookup": {"speculative_config": lookup},
        "rule": dsdp_arguments(0, coupled_options),  # DSDP's sampler, without drafts
        "dsdp": dsdp_arguments(args.drafts, coupled_options),
    }
    turns = {
        "alone": EngineResult(ALONE, 0.0),
        "lookup": EngineResult(LOOKUP, 0.0),
        "dsdp": EngineResult(DSDP, 0.0),
        "rule": EngineResult(f"{ALONE}, coupled rule", args.temperature),
        "dsdp, sampled": EngineResult(DSDP, args.temperature),
    }
    same: list[bool] = []
    progress = Progress()
    with ExitStack() as stack:
        engines = {}
        for number, (name, more) in enumerate(arguments.items()):
            progress("engines", number, len(arguments))  # one after the other: each compiles as it starts
            engine = stack.enter_context(Engine(logs / f"{name}.log", {"model": str(path), **more}))
            engines[name] = engine.wait()
        progress("engines", len(arguments), len(arguments))
        for engine in engines.values():
            if engine is engines["dsdp"]:
                until_drafted(engine, prompts[0])
            else:
                engine.say(prompts[:1], max_tokens=16)
        for number, prompt in enumerate(prompts):
            progress("prompts", number, len(prompts))
            order = list(turns)
            answers = {}
            for turn in order[number % len(order) :] + order[: number % len(order)]:
                result = turns[turn]
                sampling = {"temperature": result.temperature, "seed": args.seed, "max_tokens": args.max_tokens}
                answers[turn] = result.add(engines[turn.partition(",")[0]].say([prompt], **sampling))
            same += [answers["dsdp"] == answers["alone"], answers["dsdp, sampled"] == answers["rule"]]
        progress("prompts", len(prompts), len(prompts))
    progress.finish()
    return list(turns.values()), same


def vllm_text(report: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = [
        (
            result["way"],
            f"{result['temperature']:g}",
            spread_text(result["tokens_per_s"]),
            f"{result['steps_per_token']:.2f}",
            "-" if result["accepted_per_draft"] is None else f"{result['accepted_per_draft']:.2f}",
        )
        for result in report["ways"]
    ]
    steps = [
        (requests, spread_text({key: each[key] for key in ("median", "q1", "q3")}), f"{each['accepted_per_step']:g}")
        for requests, each in report["step_overhead_ms"].items()
    ]
    same = round(report["identical_fraction"] * report["streams"])
    return "\n\n".join(
        (
            f"{report['model']} in vLLM {report['vllm']}, drafts from {', '.join(report['draft_models'])}: "
            f"{same} of {report['streams']} streams are those of vLLM alone",
            table(("", "T", "tokens/s", "steps per token", "accepted per draft"), rows),
            table(("requests", "ms that a step waits", "accepted per step"), steps),
        )
    )
