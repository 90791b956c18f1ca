"""llama-benchy, AIPerf and lm-evaluation-harness against a node. `make programs` installs them.

The questions in multiple_choice.jsonl and their answers were written by a language model.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest

from dsdpmodels.files.models_store import locate
from reference_nodes.text.prompt.node_defaults import NodeDefaults
from tests.support.http_node import http_server
from tests.support.printed_commands import ROOT

pytestmark = [pytest.mark.programs, pytest.mark.model]

MODEL = "smollm2"
TOKENIZER = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
"""The name in the manual's commands. All sizes of SmolLM2 have the same tokenizer."""
QUESTIONS = Path(__file__).with_name("multiple_choice.jsonl")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    # If it samples, this small model often fails llama-benchy's coherence test.
    with http_server(tmp_path_factory.mktemp("node"), MODEL, defaults=NodeDefaults({"temperature": 0})) as server:
        yield server


def run(directory, program, *arguments):
    """Run a tool offline, with its caches and results in `directory`."""
    if (path := shutil.which(program)) is None:
        pytest.skip(f"{program} is not installed: make programs")
    repository = directory / "hf/hub" / f"models/{TOKENIZER}".replace("/", "--")
    (repository / "refs").mkdir(parents=True)
    (repository / "refs/main").write_text(commit := "0" * 40)
    small_files = shutil.ignore_patterns("*.safetensors", "*.gguf")
    shutil.copytree(locate(MODEL).path, repository / "snapshots" / commit, ignore=small_files)
    caches = {"HOME": directory, "HF_HOME": directory / "hf", "HF_HUB_CACHE": repository.parent}
    offline = {name: str(value) for name, value in caches.items()} | {"HF_HUB_OFFLINE": "1"}
    command = [path, *map(str, arguments)]
    done = subprocess.run(
        command, cwd=directory, env=os.environ | offline, capture_output=True, text=True, timeout=3600
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]


def documented(program, server):
    """Return the manual's arguments for a tool, with this test's address."""
    manual = (ROOT / "docs/guides/compare-speed.md").read_text("utf-8").replace("\\\n", "")
    (line,) = re.findall(rf"^{program} ((?:profile )?--.*)", manual, re.M)
    return shlex.split(line.replace("http://127.0.0.1:7180", server.address))


@pytest.fixture
def book_url():
    """llama-benchy downloads a book for its prompts. Serve the specification instead."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=ROOT)) as books:
        threading.Thread(target=books.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{books.server_port}/SPEC.md"
        books.shutdown()


@pytest.mark.parametrize("as_documented", [False, True], ids=["defaults", "documented"])
def test_llama_benchy(server, book_url, tmp_path, as_documented):
    arguments = ["--base-url", server.api, "--model", MODEL, "--tokenizer", TOKENIZER]
    if as_documented:
        arguments = [*documented("llama-benchy", server), "--runs", 1, "--pp", 32, 200]
    output = ["--format", "json", "--save-result", "result.json", "--exit-on-first-fail"]
    run(tmp_path, "llama-benchy", *arguments, "--book-url", book_url, *output)
    results = json.loads((tmp_path / "result.json").read_text())["benchmarks"]
    assert len(results) == (4 if as_documented else 1)
    for result in results:
        assert result["pp_throughput"]["mean"] > 0 and result["tg_throughput"]["mean"] > 0


def test_aiperf(server, tmp_path):
    # Without the first option, it would look for GPU exporters on this machine.
    options = ["--no-gpu-telemetry", "--artifact-dir", "out", "--ui-type", "none", "--request-count", 4, "--isl", 64]
    run(tmp_path, "aiperf", *documented("aiperf", server), *options)
    result = json.loads((tmp_path / "out/profile_export_aiperf.json").read_text())
    assert result["request_count"]["avg"] == 4 and not result["error_summary"]
    assert result["usage_completion_tokens"]["min"] == result["usage_completion_tokens"]["max"] == 64


@pytest.mark.parametrize(("batch_size", "limit"), [(1, 5), (8, 50)])
def test_harness_log_likelihoods_match_transformers(server, tmp_path, batch_size, limit):
    """With ``-s``, this also prints the differences."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    task = {
        "task": "questions",
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": {"test": str(QUESTIONS)}},
        "test_split": "test",
        "output_type": "multiple_choice",
        "doc_to_text": "Question: {{question}}\nAnswer:",
        "doc_to_choice": "choices",
        "doc_to_target": "answer",
        "metric_list": [{"metric": "acc"}],
    }
    (tmp_path / "tasks").mkdir()
    (tmp_path / "tasks/questions.yaml").write_text(json.dumps(task))
    arguments = ["questions" if word == "arc_easy" else word for word in documented("lm_eval", server)]
    options = ["--include_path", "tasks", "--batch_size", batch_size, "--limit", limit]
    run(tmp_path, "lm_eval", *arguments, *options, "--log_samples", "--output_path", "out")
    (file,) = tmp_path.glob("out/*/samples_questions_*.jsonl")
    samples = [json.loads(line) for line in file.read_text("utf-8").splitlines()]
    assert len(samples) == limit

    folder = locate(MODEL).path
    tokenizer = AutoTokenizer.from_pretrained(folder)
    pairs = [
        (f"Question: {sample['doc']['question']}\nAnswer:", choice)
        for sample in samples
        for choice in sample["doc"]["choices"]
    ]

    def log_likelihoods(dtype):
        model = AutoModelForCausalLM.from_pretrained(folder, dtype=dtype)
        for context, choice in pairs:
            start, tokens = len(tokenizer.encode(context)), torch.tensor(tokenizer.encode(f"{context} {choice}"))
            with torch.inference_mode():
                rows = model(tokens[None]).logits[0, start - 1 : -1].float().log_softmax(-1)
            yield rows.gather(1, tokens[start:, None]).sum().item()

    found = np.array([float(value) for sample in samples for value, _ in sample["filtered_resps"]])
    exact, rounded = (np.array([*log_likelihoods(dtype)]) for dtype in (torch.float32, torch.bfloat16))
    error, rounding = np.abs(found - exact), np.abs(rounded - exact)
    print(f"\n{len(pairs)} log-likelihoods; mean and largest difference from transformers in float32:")
    print(f"DSDP {error.mean():.4f}, {error.max():.4f}; bfloat16 {rounding.mean():.4f}, {rounding.max():.4f}")
    # The built-in engine rounds too, but less than the checkpoint's own number format does.
    assert error.mean() < rounding.mean() / 4 and error.max() < rounding.max() / 2
