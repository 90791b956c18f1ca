"""Measure an engine's tokens per pass with a sidecar, against an older checkout. Needs Linux and two idle cores.

    python -m tests.nodes.sidecar_overlap SMOLLM2_MODEL OLD_CHECKOUT

The engine and the sidecars share one core, and the drafters have the other. Only one of each is active at a time.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import httpx

from dsdpmodels.base import TreeRequest
from dsdpmodels.files.models_store import locate_text
from dsdpmodels.files.tokens import Text
from reference_nodes.runtime.offers import load_verifier
from tests.support.processes import read_events, spawn

ROOT = Path(__file__).parents[2]
MAX_TOKENS = 48
TURN_START, TURN_END = 1, 2


def start_sidecar(stack, checkout, draft_core):
    """Start a checkout's drafter and sidecar, and return an HTTP client."""
    env = os.environ | {"PYTHONPATH": str(checkout)}
    home = f"--home={stack.enter_context(tempfile.TemporaryDirectory())}"
    dsdp = [sys.executable, "-P", str(Path(sys.executable).with_name("dsdp"))]
    subprocess.run([*dsdp, "init", home], env=env, check=True, capture_output=True)

    def start(*command, until="ready"):
        options = [home, "--model=smollm2", "--interface=127.0.0.1", "--no-mdns", "--port=0", "--json"]
        return read_events(stack.enter_context(spawn([*command, *options], env=env)), "ready", until)["ready"]

    pinned = ["taskset", "-c", str(draft_core), *dsdp]
    port = start(*pinned, "serve", "--roles=drafter", "--draft-model=smollm2:q4")["port"]
    url = start(*dsdp, "sidecar", "--name=client", "--http=0", f"--peer=127.0.0.1:{port}", until="linked")["api"]
    return stack.enter_context(httpx.Client(base_url=url, trust_env=False))


def generate(target, prompt, http, waiting, totals):
    """Decode greedily and return the tokens. Add the counts of all passes after the prefill to ``totals``."""
    request = http.post("/begin", json={"prompt": prompt, "max_tokens": MAX_TOKENS, "stop_tokens": [TURN_END]}).json()
    tokens = list(prompt)
    drafts = []
    finished = False
    while not finished:
        start = time.perf_counter()
        position = len(tokens)
        (rows,) = target.score([TreeRequest(0, tuple(tokens), tuple(drafts), tuple(range(len(drafts))))])
        for node, draft in enumerate([*drafts, None]):
            tokens.append(int(rows.row(node).argmax()))
            finished = tokens[-1] == TURN_END or len(tokens) == len(prompt) + MAX_TOKENS
            if finished or tokens[-1] != draft:
                break
        update = request | {"position": position, "tokens": tokens[position:]}
        (result,) = http.post("/step", json={"requests": [update], **waiting}).json()["results"]
        if position > len(prompt):
            totals.update(passes=1, empty=not drafts, tokens=len(tokens) - position, s=time.perf_counter() - start)
        drafts = result["drafts"]
    http.post("/end", json=request)
    target.release(0)
    return tuple(tokens)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("old_checkout")
    parser.add_argument("--seconds", type=float, default=145, help="start no prompt after this time")
    args = parser.parse_args()
    deadline = time.monotonic() + args.seconds
    engine_core, draft_core, *_ = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {engine_core})
    target = load_verifier(args.model).backend
    encode = Text(locate_text("smollm2").directory).encode
    with ExitStack() as stack:
        old, new = (start_sidecar(stack, checkout, draft_core) for checkout in (args.old_checkout, ROOT))
        modes = [("old", old, {}), ("new", new, {}), ("new, waiting", new, {"wait_ms": 100, "min_drafts": 3})]
        totals = {name: Counter() for name, _, _ in modes}
        for line in (ROOT / "docs" / "benchmark-prompts.jsonl").read_text("utf-8").splitlines():
            question = encode("user\n" + json.loads(line)["prompt"])
            prompt = [TURN_START, *question, TURN_END, *encode("\n"), TURN_START, *encode("assistant\n")]
            outputs = {generate(target, prompt, http, waiting, totals[name]) for name, http, waiting in modes}
            assert len(outputs) == 1, "drafts changed the output"
            print("passes so far:", {name: each["passes"] for name, each in totals.items()}, flush=True)
            modes.append(modes.pop(0))
            if time.monotonic() > deadline:
                break
    for name, each in totals.items():
        print(
            f"{name}: {each['tokens'] / each['passes']:.2f} tokens per pass "
            f"({totals['old']['passes'] / each['passes']:.2f} times old), {each['tokens'] / each['s']:.1f} tokens/s, "
            f"{each['empty']} of {each['passes']} passes without drafts"
        )


if __name__ == "__main__":
    main()
