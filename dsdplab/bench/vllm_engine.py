"""Run a vLLM engine in a subprocess, controlled by JSON lines, so that engines can be compared side by side.

``python -m dsdplab.bench.vllm_engine JSON`` takes the arguments of ``vllm.LLM``. For each request line on stdin::

    {"prompts": [[ids], ...], "max_tokens": 96, "temperature": 0.8, "seed": 7, "together": true}

it writes a progress line to stdout after each step, and then a result line::

    {"said": 12}                                  tokens generated so far, over all prompts
    {"tokens": [[ids], ...], "seconds": 3.2, "steps": 31, "drafted": 120, "accepted": 65, "preempted": 0,
     "answers": [[0.2, 3.2, 31], ...],            per prompt: seconds to the first and the last token, and steps
     "paces": [0.2, 0.1, ...]}                    seconds per step

``"clients": 2`` instead of ``together`` simulates that many concurrent clients. The first takes prompts 0, 2, 4, ...,
and each sends its next prompt when the previous response is complete.

:class:`Engine` is the parent's handle for the process. Written for vLLM 0.32 on a CPU.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from dsdproto.errors import NodeError
from reference_nodes.errors import UsageError

ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "DO_NOT_TRACK": "1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "OMP_NUM_THREADS": "1",
}
"""One process with one thread: this makes the output reproducible, and works on two busy cores."""
ARGUMENTS = {
    "max_model_len": 1024,
    "max_num_seqs": 8,
    "dtype": "float32",
    "enforce_eager": True,
    "enable_prefix_caching": False,
    "disable_log_stats": False,
    "seed": 0,
}
PLUGIN_MODULE = "reference_nodes.vllm.custom_class"
"""The module from which vLLM loads the DSDP plugin's worker and proposer classes."""
COUNTERS = {
    "vllm:spec_decode_num_draft_tokens": "drafted",
    "vllm:spec_decode_num_accepted_tokens": "accepted",
    "vllm:num_preemptions": "preempted",
}


def dsdp_arguments(drafts: int, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``vllm.LLM`` arguments for DSDP drafts. ``drafts=0`` disables drafting but keeps DSDP's sampler."""
    arguments: dict[str, Any] = {"worker_cls": f"{PLUGIN_MODULE}.Worker", "additional_config": {"dsdp": dict(options)}}
    arguments["async_scheduling"] = False  # as with any custom_class
    if drafts:
        method = {"method": "custom_class", "model": f"{PLUGIN_MODULE}.Proposer", "num_speculative_tokens": drafts}
        arguments["speculative_config"] = method
    return arguments


def need_vllm(command: str) -> None:
    """Raise UsageError if vLLM is not installed, naming ``command`` in the message."""
    if find_spec("vllm") is None:
        raise UsageError(f"vLLM is not installed here: run `make vllm`, and then .venv-vllm/bin/{command}")


def vllm_version() -> str:
    """Return the installed version of vLLM, whose CPU build is a distribution of its own."""
    try:
        return version("vllm-cpu")
    except PackageNotFoundError:
        return version("vllm")


class EngineFailed(NodeError):
    """The vLLM process exited unexpectedly."""

    code = "engine-failed"


class Engine:
    """A vLLM subprocess. Use it as a context manager."""

    def __init__(self, log: Path, arguments: Mapping[str, Any]) -> None:
        """Start the process and return immediately. Call :meth:`wait` before sending requests."""
        command = [sys.executable, "-m", "dsdplab.bench.vllm_engine", json.dumps(ARGUMENTS | dict(arguments))]
        self.log = log
        with log.open("ab") as file:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=file,
                text=True,
                env=os.environ | ENVIRONMENT,
            )

    def __enter__(self) -> Engine:
        return self

    def __exit__(self, *fault: object) -> None:
        assert self.process.stdin is not None
        self.process.stdin.close()
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()

    def wait(self) -> Engine:
        """Block until the engine is ready. Raises :class:`EngineFailed`."""
        self._line()
        return self

    def say(
        self, prompts: Sequence[Sequence[int]], hear: Callable[[int], None] = lambda said: None, **options: Any
    ) -> dict[str, Any]:
        """Generate and return the result line. ``hear`` gets the token count after each step. Raises EngineFailed."""
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps({"prompts": [list(prompt) for prompt in prompts], **options}) + "\n")
        self.process.stdin.flush()
        while "tokens" not in (line := self._line()):
            hear(line["said"])
        return line

    def _line(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            end = "\n".join(self.log.read_text(errors="replace").splitlines()[-12:])
            raise EngineFailed(f"vLLM exited. The end of its log ({self.log}):\n{end}")
        found: dict[str, Any] = json.loads(line)
        return found


def main() -> None:
    # vLLM and the libraries it loads log to stdout, so replies to the parent use a separate file descriptor.
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    from vllm import LLM, SamplingParams
    from vllm.sampling_params import StructuredOutputsParams

    llm = LLM(**json.loads(sys.argv[1]))
    print(json.dumps({"ready": True}), file=answers)
    num_requests = 0
    for line in sys.stdin:
        options = json.loads(line)
        prompts, together = options.pop("prompts"), options.pop("together", True)
        clients = options.pop("clients", len(prompts) if together else 1)
        if "structured_outputs" in options:
            options["structured_outputs"] = StructuredOutputsParams(**options["structured_outputs"])
        before = _counters(llm)
        result = serve(
            llm.llm_engine,
            {f"r{num_requests + number}": prompt for number, prompt in enumerate(prompts)},
            partial(SamplingParams, **options),
            clients,
            lambda tokens: print(json.dumps({"said": tokens}), file=answers),
        )
        num_requests += len(prompts)
        print(json.dumps(result | {key: value - before[key] for key, value in _counters(llm).items()}), file=answers)
    llm.llm_engine.engine_core.shutdown()


def serve(
    engine: Any,
    prompts: Mapping[str, Sequence[int]],
    params: Callable[[], Any],
    clients: int,
    hear: Callable[[int], None] = lambda said: None,
) -> dict[str, Any]:
    """Run ``prompts``, keyed by request id, through vLLM's ``engine``, ``clients`` at a time.

    Returns the fields of the result line, except for the engine's own counters.
    """
    names = list(prompts)
    tokens: dict[str, list[int]] = {}
    submitted, first, last = dict[str, float](), dict[str, float](), dict[str, float]()
    steps = Counter[str]()
    step_times: list[float] = []

    def submit(number: int) -> None:
        if number < len(names):
            submitted[names[number]] = time.perf_counter()
            engine.add_request(names[number], {"prompt_token_ids": prompts[names[number]]}, params())

    begin = now = time.perf_counter()
    for number in range(clients):
        submit(number)
    while engine.has_unfinished_requests():
        outputs = engine.step()
        before, now = now, time.perf_counter()
        step_times.append(now - before)
        for output in outputs:
            name = output.request_id
            tokens[name] = list(output.outputs[0].token_ids)
            first.setdefault(name, now)
            last[name] = now
            steps[name] += 1
            if output.finished:
                submit(names.index(name) + clients)
        hear(sum(map(len, tokens.values())))
    return {
        "tokens": [tokens[name] for name in names],
        "seconds": now - begin,
        "steps": len(step_times),
        "answers": [[first[name] - submitted[name], last[name] - submitted[name], steps[name]] for name in names],
        "paces": step_times,
    }


def _counters(llm: Any) -> dict[str, int]:
    found = dict.fromkeys(COUNTERS.values(), 0)
    for metric in llm.get_metrics():
        if metric.name in COUNTERS:
            found[COUNTERS[metric.name]] += int(metric.value)
    return found


if __name__ == "__main__":
    main()
