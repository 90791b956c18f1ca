"""``dsdp bench engines``: forward pass latency of each engine on the same weights, measured interleaved.

The reported ratios compare the built-in engine with llama.cpp, both with 4-bit weights.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dsdplab.bench import _one_file
from dsdplab.bench._engine_adapters import (
    BUILTIN_4BIT,
    ENGINES_4BIT,
    ENGINES_16BIT,
    LLAMACPP_4BIT,
    open_engines,
    random_ids,
    split_by_memory,
)
from dsdplab.bench._random_families import FAMILY_SLICES, QUANT_TYPE, SLICE_TYPES, write_slice
from dsdplab.bench._temporary_home import temporary_home
from dsdplab.bench.random_llama import SIZES, write_random
from dsdplab.bench.spread import spread as quartiles
from dsdplab.bench.spread import spread_text
from dsdplab.profile.measure import machine
from dsdpmodels.cores import physical_cores
from dsdpmodels.files.models_store import ModelFiles, locate
from dsdpmodels.files.tokens import vocabulary_of
from reference_nodes.cli.output import table
from reference_nodes.display.progress import Progress, say
from reference_nodes.errors import UsageError
from reference_nodes.text.models.fetching import ensure_model

ROWS = (1, 4, 8, 16)
"""Numbers of new tokens (rows) per forward pass to time."""
CONTEXT = 256
"""Tokens that are already in the KV cache."""
PROMPT, PROMPT_EVERY = 128, 3
"""When both engines run one GGUF file, every third round restarts the sequence with a prompt of this many tokens."""
RATIOS = {"plain": 1, "rows4": 4, "rows8": 8, "prompt": PROMPT}
"""The row counts at which the two 4-bit engines are compared, by their key in the report."""


@dataclass(slots=True)
class Timings:
    """Seconds per round, by engine and row count, for one thread count."""

    threads: int
    seconds: dict[str, dict[int, list[float]]] = field(default_factory=dict)

    def add(self, engine: str, rows: int, seconds: float) -> None:
        self.seconds.setdefault(engine, {}).setdefault(rows, []).append(seconds)

    def over(self, rows: int) -> dict[str, float] | None:
        """Return llama.cpp's 4-bit time divided by the built-in engine's, as median and quartiles over the rounds."""
        if not {BUILTIN_4BIT, LLAMACPP_4BIT} <= self.seconds.keys() or rows not in self.seconds[BUILTIN_4BIT]:
            return None
        pairs = zip(self.seconds[LLAMACPP_4BIT][rows], self.seconds[BUILTIN_4BIT][rows])
        return quartiles([llamacpp_s / builtin_s for llamacpp_s, builtin_s in pairs])

    def document(self) -> dict[str, Any]:
        """Return the times in milliseconds. ``least`` is the minimum, which other load affects least."""
        return {
            engine: {
                str(rows): {**quartiles([1e3 * value for value in values], 2), "least": round(1e3 * min(values), 2)}
                for rows, values in by_rows.items()
            }
            for engine, by_rows in self.seconds.items()
        }


def bench_engines(
    models: Sequence[str],
    rounds: int,
    threads: Sequence[int] = (),
    groups: Sequence[Sequence[str]] = (ENGINES_4BIT, ENGINES_16BIT),
) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report.

    :param models: names from :data:`~dsdplab.bench.random_llama.SIZES`, names of the random models with real widths, or
        any name that `locate` accepts and the built-in engine supports.
    :param threads: thread counts to measure; if empty, one and one per core.

    Raises ModelError, UnsupportedModel, UsageError.
    """
    thread_counts = tuple(threads) or tuple(dict.fromkeys((1, physical_cores())))
    found = {}
    for name in models:
        with (
            tempfile.TemporaryDirectory(prefix="dsdp-engines-") as scratch,
            temporary_home(Path(scratch)) if name in FAMILY_SLICES else nullcontext(),
        ):
            found[Path(name).name] = _bench_model(name, Path(scratch), rounds, thread_counts, groups)
    return {
        "machine": machine(max(thread_counts)),
        "rounds": rounds,
        "context": CONTEXT,
        "models": found,
        "plain_over_llamacpp": {name: item["plain_over_llamacpp"] for name, item in found.items()},
        "rows8_over_llamacpp": {name: item["rows8_over_llamacpp"] for name, item in found.items()},
    }


def _bench_model(
    name: str, scratch: Path, rounds: int, thread_counts: Sequence[int], groups: Sequence[Sequence[str]]
) -> dict[str, Any]:
    if name in FAMILY_SLICES:
        say(f"writing {name} with random weights")
        kind = SLICE_TYPES.get(name, QUANT_TYPE)
        files = locate(str(write_slice(scratch / f"{name}.gguf", FAMILY_SLICES[name], kind)))
    else:
        is_random = name in SIZES
        files = (
            ModelFiles("llama", name, write_random(scratch / name, SIZES[name])) if is_random else ensure_model(name)
        )
    if files.kind != "llama" or files.options:
        why = files.refusal or "it has no weights of that type"
        raise UsageError(f"{name}: engines are compared on Llama-type models, which all of them support; {why}")
    one_file = not files.dense
    if one_file and files.gguf is None:
        raise UsageError(f"{name}: comparing engines on this model architecture needs a GGUF file; pass one")
    size, _ = vocabulary_of(files)
    assert files.path is not None
    weights = sum(file.stat().st_size for file in files.path.glob("*.safetensors"))
    left_out: dict[str, str] = {}
    timed = [Timings(threads) for threads in thread_counts]
    for timings in timed:
        if one_file:
            _measure_one_file(timings, files, size, rounds)
        for names in () if one_file else split_by_memory(groups, weights):
            _measure(timings, names, files, scratch, size, rounds, left_out)
    ratios = {rows: {str(timings.threads): timings.over(rows) for timings in timed} for rows in RATIOS.values()}
    return {
        "threads": {str(timings.threads): timings.document() for timings in timed},
        "ratios": {name: ratios[rows] for name, rows in RATIOS.items()},
        "context": PROMPT if one_file else CONTEXT,
        "plain_over_llamacpp": _lowest_median(ratios[1]),
        "rows8_over_llamacpp": _lowest_median(ratios[8]),
        "left_out": left_out,
    }


def _lowest_median(ratios: dict[str, dict[str, float] | None]) -> float | None:
    """Return the lowest median ratio over all thread counts."""
    return min((each["median"] for each in ratios.values() if each is not None), default=None)


def _measure(
    timings: Timings,
    names: Sequence[str],
    files: ModelFiles,
    scratch: Path,
    vocabulary: int,
    rounds: int,
    left_out: dict[str, str],
) -> None:
    """Time the engines: by thread CPU time for one thread, since other load affects it less, else by wall clock."""
    clock = time.thread_time if timings.threads == 1 else time.perf_counter
    progress, prefix = Progress(), random_ids(vocabulary, CONTEXT, 0)
    label = f"{files.name}, {timings.threads} {'thread' if timings.threads == 1 else 'threads'}"
    progress(f"{label}: loading", 0, rounds)
    with open_engines(names, files, scratch, prefix, timings.threads, left_out) as contenders:
        for turn in range(rounds + 1):  # the first round pages in the weights and is discarded
            progress(f"{label}: {', '.join(names)}", turn, rounds + 1)
            for seed, rows in enumerate(ROWS, 1 + turn * len(ROWS)):
                ids = random_ids(vocabulary, rows, seed)
                for contender in contenders[turn % 2 :] + contenders[: turn % 2]:
                    _settle(timings.threads)
                    begin = clock()
                    contender.forward(ids)
                    if turn:
                        timings.add(contender.name, rows, clock() - begin)
        progress(f"{label}: {', '.join(names)}", rounds + 1, rounds + 1)
    progress.finish()


def _measure_one_file(timings: Timings, files: ModelFiles, vocabulary: int, rounds: int) -> None:
    """Like `_measure`, for the built-in engine and llama.cpp on the same unconverted GGUF file."""
    clock = time.thread_time if timings.threads == 1 else time.perf_counter
    progress, both = (
        Progress(),
        [make(files, timings.threads) for make in (_one_file.builtin_engine, _one_file.llama_cpp)],
    )
    for turn in range(rounds + 1):
        progress(f"{files.name}, threads: {timings.threads}", turn, rounds + 1)
        for rows in (PROMPT,) * (turn % PROMPT_EVERY == 1) + ROWS:
            ids = random_ids(vocabulary, rows, turn * PROMPT + rows)
            for each in both[turn % 2 :] + both[: turn % 2]:
                _settle(timings.threads)
                begin = clock()
                (each.prefill if rows == PROMPT else each.forward)(ids)
                if turn:
                    timings.add(each.name, rows, clock() - begin)
    progress.finish()


def _settle(threads: int) -> None:
    """Wait for the previous engine's threads to sleep. They spin for a while, and would slow down the next engine."""
    for _ in range(100 if threads > 1 else 0):
        before = time.process_time()
        time.sleep(0.01)
        if time.process_time() - before < 0.002:
            return


def engines_text(found: dict[str, Any]) -> str:
    """Format the report as text."""
    lines = [f"{found['machine']['cpu']}; median ms per forward pass, logits included"]
    for name, model in found["models"].items():
        for threads, engines in model["threads"].items():
            sizes = list(next(iter(engines.values()), ()))
            sizes.sort(key=int)
            cells = [(engine, *(by_rows[rows]["median"] for rows in sizes)) for engine, by_rows in engines.items()]
            title = f"{name} behind {model['context']} positions, threads: {threads}"
            lines += ["", table((title, *("1 row" if rows == "1" else f"{rows} rows" for rows in sizes)), cells)]
            for what, key in zip(("plain decoding", "4 rows", "8 rows", "a prompt"), RATIOS):
                if (ratio := model["ratios"][key][threads]) is not None:
                    lines.append(
                        f"{what}: the built-in engine is {spread_text(ratio)} times as fast as llama.cpp, in 4 bits"
                    )
        lines += [f"left out: {engine}: {why}" for engine, why in model["left_out"].items()]
    return "\n".join(lines)
