"""Two `dsdp up` processes pool a tiny model in llama.cpp, and return to the whole model without losing a request."""

import signal
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.nodes.control.up_processes import machine as machine
from tests.nodes.control.up_processes import until

pytestmark = pytest.mark.slow


@pytest.fixture
def start(machine, tmp_path):
    """Return a function that starts the verifier and the stage. The stage fails while `tmp_path / "broken"` exists."""
    pytest.importorskip("xllamacpp")
    from tests.models.popular_gguf import derived, popular_gguf

    model = popular_gguf(tmp_path, "model", "F32", derived("ollama:qwen3:8b", "qwen2", range(9), None))
    options = "--model", str(model), "--pool", "always", "--draft-model", "ngram", "--threads", "1"

    def start():
        one, two = machine(*options, "--max-context", "512"), machine(*options, "--max-context", "512")
        two.program = ["-m", "tests.nodes.control.flaky_stage", str(tmp_path / "broken")]
        return one.start(), two.start()

    return start


def pool_of(node):
    return node.status()["up"]["pool"] or {}


def complete(node):
    body = {"prompt": "1 2 3", "max_tokens": 16, "ignore_eos": True}
    reply = httpx.post(f"http://127.0.0.1:{node.http}/v1/completions", json=body, timeout=90, trust_env=False)
    assert reply.is_success, reply.text
    assert reply.json()["usage"]["completion_tokens"] == 16


@pytest.mark.parametrize("has_formed", [False, True])
def test_a_stage_that_fails_its_passes_is_left_out(start, tmp_path, has_formed):
    if not has_formed:
        (tmp_path / "broken").touch()
    one, two = start()
    if has_formed:
        until(lambda: pool_of(one).get("ready"))
        assert pool_of(one)["machines"][0]["link"]["mbps"] > 0
        (tmp_path / "broken").touch()
        complete(one)
    (failure,) = until(lambda: pool_of(one).get("failures"))
    complete(one)
    assert (failure["node"], failure["reason"]) == (two.status()["node"], "an illegal memory access")
    assert not pool_of(one)["ready"] and "group" not in one.status()
    until(lambda: two.is_healthy(["pool-failed"]))


@pytest.mark.skipif(not hasattr(signal, "SIGUSR1"), reason="needs SIGUSR1")
def test_the_only_stage_drains_under_load(start):
    one, two = start()
    until(lambda: pool_of(one).get("ready"))
    complete(one)
    two.process.send_signal(signal.SIGUSR1)

    def use():
        until(lambda: complete(one) or two.process.poll() is not None)

    with ThreadPoolExecutor(3) as users:
        for each in [users.submit(use) for _ in range(3)]:
            each.result()
    assert two.process.returncode == 0
    complete(one)
