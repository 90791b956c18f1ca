"""Freeze and wake `dsdp up` processes: responses keep their text, and commands keep their deadlines."""

import base64
import json
import os
import random
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import httpx
import pytest

from tests.nodes.control.up_processes import machine as machine
from tests.nodes.control.up_processes import until
from tests.support.live_nodes import TARGET
from tests.support.mock_encoder import write_vision_model
from tests.support.samples import sampled

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="needs SIGSTOP")]

MODELS = ("first", "second")
SCHEMA = {"type": "array", "items": {"enum": ["a", "b", "c"]}, "minItems": 30}


@contextmanager
def frozen(*machines):
    for each in machines:
        each.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for each in machines:
            each.process.send_signal(signal.SIGCONT)


def random_request(rng, model, kind):
    parts = [{"type": "text", "text": f"Question {rng.random()}"}]
    messages = [{"role": "user", "content": parts}]
    body = {"model": model, "messages": messages, "max_tokens": 48, "seed": rng.randrange(99), "stream": True}
    if kind == "schema":
        return body | {"response_format": {"type": "json_schema", "json_schema": {"name": "list", "schema": SCHEMA}}}
    if kind == "image":
        url = "data:image/png;base64," + base64.b64encode(rng.randbytes(9)).decode()
        parts.append({"type": "image_url", "image_url": {"url": url}})
    messages += [{"role": "assistant", "content": "Yes."}, {"role": "user", "content": "Why?"}] * rng.randrange(2)
    return body | {"repetition_penalty": 1.1, "ignore_eos": True}


def ask(node, body, started):
    url = f"http://127.0.0.1:{node.http}/v1/chat/completions"
    text = ""
    with httpx.stream("POST", url, json=body, timeout=120, trust_env=False) as response:
        assert response.is_success, response.read()
        assert "dsdp-ignored" not in response.headers
        for event in (json.loads(line[6:]) for line in response.iter_lines() if line.startswith("data: {")):
            assert "error" not in event, event
            text += event["choices"][0]["delta"].get("content") or ""
            if text:
                started.set()
    assert text and event["choices"][0]["finish_reason"]
    return text


@pytest.mark.parametrize("count", sampled([2, 3], 3))
def test_random_freezes_change_no_response(machine, tmp_path, count):
    """Two machines have an image encoder. Set DSDP_TEST_SEED for another sequence."""
    seed = int(os.environ.get("DSDP_TEST_SEED", count))
    print("seed", seed)
    rng = random.Random(seed)
    folders = [str(write_vision_model(tmp_path / name)) for name in MODELS]
    nodes = [machine("--model", folders[0]), *(machine() for _ in range(count - 1))]
    for node in nodes:
        node.program = ["-m", "tests.nodes.control.paced_node", "encoder" if node in nodes[:2] else "plain"]
        for folder in folders:
            subprocess.run(**node.command("pull", folder), check=True)
        node.start()

    def is_settled():
        views = [node.status()["up"] for node in nodes]
        return all(len(up["elsewhere"]) == count - 1 and up["model"] == MODELS[0] for up in views)

    for _ in range(6):
        until(is_settled)
        sleeper, *awake = rng.sample(nodes, count)
        bodies = [random_request(rng, model, kind) for model in MODELS for kind in ("chat", "schema", "image")]
        rng.shuffle(bodies)
        askers = rng.choices(awake, k=len(bodies))
        calls = [(ask, node, body, Event()) for node, body in zip(askers, bodies)]
        print("freezing", nodes.index(sleeper))
        with ThreadPoolExecutor(len(bodies)) as pool:
            responses = [pool.submit(*call) for call in calls[:3]]
            assert calls[0][-1].wait(120), responses[0].result()
            with frozen(sleeper):
                responses += [pool.submit(*call) for call in calls[3:]]
                texts = [each.result() for each in responses]
            until(is_settled)
            assert texts == list(pool.map(ask, [sleeper] * len(bodies), bodies, [Event()] * len(bodies)))
        for node in nodes:  # The next round loads it on one machine again.
            url = f"http://127.0.0.1:{node.http}/api/generate"
            httpx.post(url, json={"model": MODELS[1], "keep_alive": 0}, timeout=120, trust_env=False)


COMMANDS = ("status", "ps", "run hi", "chat hi", "up", "up --model tm-1:v=256,s=3", f"stop {TARGET}", "stop")


@pytest.mark.parametrize("line", COMMANDS)
def test_command_ends_beside_a_frozen_node(machine, line):
    node = machine("--model", TARGET).start()
    with frozen(node):
        done = subprocess.run(
            **node.command(*line.split()), input="", capture_output=True, text=True, timeout=90, check=False
        )
    assert done.returncode in (0, 1), done.stderr
    assert "Traceback" not in done.stderr
