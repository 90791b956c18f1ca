"""A fitted Gemma assistant, through `dsdp up` and HTTP."""

import os
import random
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import httpx
import pytest

from tests.models.fitted_assistant import FittedGemma
from tests.support.ports import free_ports
from tests.support.processes import discard_output, read_event, spawn
from tests.support.waiting import HANG_TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.alone]
PROMPT = "".join(random.Random(1).choices("etaoinshrdlucmfw", k=600))
TOKENS = 200
REQUESTS = [
    {"temperature": 0},
    {"temperature": 0.8},
    {"temperature": 0.8, "structured_outputs": {"regex": "[a-n]{900}"}},
]
MAIN = """
from dsdproto._scheduler import tuning
from dsdproto.roles.verifier._prefix_cache import saving
from reference_nodes.cli.main import main
saving.MIN_COMPUTE_S = 0  # A tiny model's prompts are too cheap for the disk cache.
# The first drafts of this text are mostly wrong. Depending on measured times, that pauses the head, and the usual
# budget for probes resumes it only after hundreds of tokens.
tuning.EXPLORATION_SHARE = 1.0
raise SystemExit(main())
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    return FittedGemma("gemma-31b", tmp_path_factory.mktemp("fitted"))


@contextmanager
def node(home, *options):
    """Yield an HTTP client of a node that has no drafter."""
    port, _, _, http = free_ports(4)
    command = [sys.executable, "-c", MAIN, "up", "--roles=leader,verifier", "--device=cpu", "--threads=1", "--json"]
    command += [f"--port={port}", f"--http={http}", "--interface=127.0.0.1", "--no-mdns", *options]
    with spawn(command, graceful=True, env=os.environ | {"DSDP_HOME": str(home), "HF_HUB_OFFLINE": "1"}) as process:
        read_event(process, "ready")
        discard_output(process.stdout)
        with httpx.Client(base_url=f"http://127.0.0.1:{http}", timeout=HANG_TIMEOUT_S, trust_env=False) as client:
            yield client


def complete(client, fields):
    """Return the text, the tokens per target pass, and the number of cached prompt tokens."""

    def passes():
        return float(re.search(r"(?m)^dsdp\S*rounds_total\S* (\S+)", client.get("/metrics").text)[1])

    before = passes()
    response = client.post("/v1/completions", json={"prompt": PROMPT, "max_tokens": TOKENS, "seed": 1} | fields)
    assert response.is_success, response.text
    usage, text = response.json()["usage"], response.json()["choices"][0]["text"]
    assert usage["completion_tokens"] == TOKENS
    return text, TOKENS / (passes() - before), usage["prompt_tokens_details"]["cached_tokens"]


@pytest.mark.parametrize("engine", ["own", "llama.cpp", "llama.cpp --no-batch-invariance"])
def test_head_saves_passes_and_keeps_the_text(pair, tmp_path, engine):
    options = f"--model={pair.target}", "--engine", *engine.split()
    is_invariant, has_disk_cache = engine in ("own", "llama.cpp"), engine != "llama.cpp"
    with node(tmp_path / "plain", *options) as client:
        expected, rates, _ = zip(*(complete(client, fields) for fields in REQUESTS))
    assert len(set(expected)) == len(REQUESTS) and max(rates) < 1.05
    for restarted in (False, True):
        with node(tmp_path / "head", *options, f"--draft-model={pair.head('Q8_0')}") as client:
            texts, rates, cached = zip(*(complete(client, fields) for fields in REQUESTS))
            print(f"{engine}, restarted: {restarted}, tokens per pass: {rates}, cached: {cached}")
            assert (texts == expected or not is_invariant) and min(rates) >= 1.5
            assert (cached[0] >= 256) == (restarted and has_disk_cache)
            with ThreadPoolExecutor() as users:
                texts = tuple(text for text, _, _ in users.map(partial(complete, client), REQUESTS))
            assert texts == expected or not is_invariant
