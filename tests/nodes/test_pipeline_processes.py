"""A target split across processes keeps streaming over HTTP while they are killed one after another."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from urllib.request import Request, urlopen

import pytest
import trio

from dsdpmodels.files.models_store import locate
from reference_nodes.cli.processes import READY_SECONDS, Child, Nursery, open_children
from reference_nodes.trust import create_identity, init_cluster
from tests.support.tiny_hf import write_folder

TIMEOUT_S = 400.0
LOOPBACK_OPTIONS = ("--host", "127.0.0.1", "--no-mdns")
NODE_NAMES = ("front", "head", "first", "spare", "drafter", "whole", "late")


def stream_chat(api: str, length: int, on_chunk: Callable[[int], None] = lambda chunks: None) -> str:
    """Stream a chat response, calling `on_chunk` with the number of chunks received."""
    body = {
        "messages": [{"role": "user", "content": "hello"}], "max_tokens": length, "stream": True, "temperature": 1,
        "seed": 7, "logit_bias": {"2": -100},  # suppress the stop token
    }  # fmt: skip
    request = Request(f"{api}/chat/completions", json.dumps(body).encode(), {"Content-Type": "application/json"})
    text, chunks = "", 0
    with urlopen(request, timeout=TIMEOUT_S) as lines:
        for line in lines:
            if line.startswith(b"data: {"):
                found = json.loads(line[6:])
                assert "error" not in found, found
                text += "".join(choice["delta"].get("content") or "" for choice in found["choices"])
                chunks += 1
                on_chunk(chunks)
    return text


@pytest.mark.slow
def test_each_machine_is_killed_mid_response(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    model = str(write_folder(tmp_path / "tiny", max_position_embeddings=4096))
    assert locate(model).kind == "llama"
    authority = init_cluster(tmp_path / "cluster", "test")
    for name in NODE_NAMES:
        create_identity(authority, tmp_path, name)

    async def scenario() -> None:
        async with open_children(tmp_path, tmp_path) as children:
            await _run_scenario(children, model)

    async def with_timeout() -> None:
        with trio.fail_after(TIMEOUT_S):
            await scenario()

    trio.run(with_timeout)


async def _run_scenario(children: Nursery, model: str) -> None:
    gateway = await children.start("front", "--roles", "leader", "--no-voter", "--http", "0", *LOOPBACK_OPTIONS)
    await children.wait_ready(gateway)

    async def start(name: str, peer: Child, *options: str) -> Child:
        child = await children.start(name, "--model", model, *options, *LOOPBACK_OPTIONS, "--peer", peer.address)
        await children.wait_ready(child)
        await children.wait_linked(child, [peer])
        return child

    async def ask(kill: Child | None = None) -> str:
        """Return a response, killing the process ``kill`` midway."""

        def inject_fault(chunks: int) -> None:
            if chunks == 10 and kill is not None:
                kill.process.kill()

        text = await trio.to_thread.run_sync(stream_chat, gateway.ready["api"], 150, inject_fault)
        if kill is not None:
            assert kill.process.poll() is not None
            children.forget(kill)
        return text

    head = await start("head", gateway, "--layers", "0:1", "--roles", "verifier")
    first = await start("first", head, "--layers", "1:")
    await children._wait_until(lambda one: bool(one.ready.get("models")), [head], "lacks some layers", READY_SECONDS)
    text = await ask()
    assert len(text) > 150
    await start("drafter", gateway, "--roles", "drafter", "--draft-model", "ngram")
    assert await ask() == text

    spare = await start("spare", head, "--layers", "1:")
    assert await ask(kill=first) == text, "a spare stage takes over"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(start, "late", head, "--layers", "1:")
        assert await ask(kill=spare) == text, "a stage that joins later takes over"

    await start("whole", gateway, "--roles", "verifier")
    assert await ask(kill=head) == text, "an unsplit verifier takes over"
    assert await ask() == text, "the unsplit verifier alone gives the same text"
