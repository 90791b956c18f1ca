"""The Python API (`import dsdp`) from synchronous code, asyncio and Trio."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import dsdp
from dsdproto.registry import Role
from reference_nodes.client import make_contract
from reference_nodes.embedded.mailbox import Mailbox
from reference_nodes.node import Node, open_node
from reference_nodes.receipts import Receipt, check_signatures
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.live_nodes import TARGET, LiveCluster, VerdictGate, in_trio, target_only

MAX_TOKENS = 20


@pytest.fixture
def testbed(tmp_path: Path) -> LiveCluster:
    return LiveCluster.create(tmp_path)


def expected_text(*messages: str, stop: str = "") -> str:
    """Return the output without speculation. The test model renders tokens as their ids."""
    vocabulary = Vocabulary(TARGET)
    prompt = vocabulary.encode_chat([{"role": "user", "content": text} for text in messages])
    text = " ".join(
        map(str, target_only(make_contract((vocabulary.size, vocabulary.digest), prompt, max_tokens=MAX_TOKENS)))
    )
    return text.partition(stop)[0] if stop else text


@asynccontextmanager
async def open_cluster(testbed: LiveCluster) -> AsyncIterator[tuple[Node, dsdp.Cluster]]:
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as node:
        yield node, dsdp.connect(str(node.address), home=testbed.home, name=testbed.identity().name, mdns=False)


@in_trio
async def test_synchronous_api(testbed: LiveCluster) -> None:
    def use(cluster: dsdp.Cluster) -> None:
        with cluster:
            answer = cluster.stream("Hi", max_tokens=MAX_TOKENS)
            assert "".join(answer) == answer.text == expected_text("Hi")
            assert (answer.model, answer.finish) == (TARGET, "length")
            assert answer.usage is not None and answer.usage.completion_tokens == MAX_TOKENS
            assert list(answer) == [], "a response can be iterated only once"
            assert cluster.stream("Hi", max_tokens=MAX_TOKENS, raw=True).read() == expected_text("Hi")
            messages = [{"role": "user", "content": "b"}]
            assert cluster.stream(messages, system="a", max_tokens=MAX_TOKENS).read() == expected_text("a", "b")
            stop = expected_text("Hi").split()[5]
            cut = cluster.stream("Hi", max_tokens=MAX_TOKENS, stop=stop)
            assert cut.read() == expected_text("Hi", stop=stop) and cut.finish == "stop"

            banned = expected_text("Hi").split()[0]
            other = cluster.stream("Hi", max_tokens=MAX_TOKENS, logit_bias={int(banned): -100}, presence_penalty=0.5)
            assert other.read().split()[0] != banned
            signed = cluster.stream("Hi", max_tokens=MAX_TOKENS, stop=stop, receipt=True)
            assert signed.read() == expected_text("Hi", stop=stop) and cut.receipt is None
            assert len(check_signatures(Receipt.parse(signed.receipt))) == 1
            with pytest.raises(dsdp.Error, match=r"presence_penalty = 3: must be in -2..2"):
                cluster.stream("Hi", presence_penalty=3)

    async with open_cluster(testbed) as (_, cluster):
        await trio.to_thread.run_sync(use, cluster)
    assert not [thread for thread in threading.enumerate() if thread.name == "dsdp"]


@in_trio
async def test_asyncio_and_trio(testbed: LiveCluster) -> None:
    async def read(cluster: dsdp.Cluster) -> str:
        async with cluster:
            return "".join([text async for text in cluster.stream("Hi", max_tokens=MAX_TOKENS)])

    async with open_cluster(testbed) as (_, cluster):
        assert await read(cluster) == expected_text("Hi")
        assert await trio.to_thread.run_sync(lambda: asyncio.run(read(cluster))) == expected_text("Hi")


@in_trio
async def test_closing_the_reader_ends_the_response(testbed: LiveCluster) -> None:
    def begin(cluster: dsdp.Cluster) -> str:
        for text in cluster.stream("Hi", max_tokens=500):
            return text
        return ""

    async with open_cluster(testbed) as (node, cluster):
        gate = VerdictGate(node)
        gate.stop(10)
        first = await trio.to_thread.run_sync(begin, cluster)
        assert first and expected_text("Hi").startswith(first)
        gate.resume()
        await gate.until(lambda: not gate.leader.sessions)
        await trio.to_thread.run_sync(cluster.close)


@in_trio
async def test_errors_come_out_of_the_iteration(testbed: LiveCluster) -> None:
    def ask(cluster: dsdp.Cluster, **options: Any) -> str:
        with pytest.raises(dsdp.Error) as refused:
            cluster.stream("Hi", **options).read()
        return str(refused.value)

    async with open_cluster(testbed) as (node, cluster):
        assert "'other' is not served here" in await trio.to_thread.run_sync(lambda: ask(cluster, model="other"))
        await trio.to_thread.run_sync(cluster.close)
        pathless = dsdp.connect(
            str(node.address), model="nope", home=testbed.home, name=testbed.identity().name, mdns=False
        )
        assert "'nope' is neither a known model" in await trio.to_thread.run_sync(lambda: ask(pathless))
    nobody = dsdp.connect("127.0.0.1:1", home=testbed.home, name=testbed.identity().name, mdns=False, wait=0.1)
    assert "no leader was reached" in await trio.to_thread.run_sync(lambda: ask(nobody))
    for wrong in ({"temperature": -1}, {"stop": ""}, {"raw": True, "system": "x"}):
        with pytest.raises(dsdp.Error):
            nobody.stream("Hi", **wrong)  # type: ignore[arg-type]


FORKED = """
import os, pickle, sys, dsdp
cluster = dsdp.connect(sys.argv[1], home=sys.argv[2], name=sys.argv[3], mdns=False)
ask = lambda: cluster.stream("Hi", max_tokens=4).read()
begun, later = (cluster.stream("Hi", max_tokens=400) for _ in range(2))
next(pieces := iter(begun))
cluster._opening.acquire()  # as another thread would, that opens it while this one forks
if os.fork() == 0:
    try:
        next(pieces)
    except dsdp.Error as error:
        print(error, flush=True)
    begun.close()
    print(ask(), flush=True)
    print(later.read()[:9], flush=True)
    cluster.close()
    os._exit(0)
os.wait()
cluster._opening.release()
print(ask(), flush=True)
print(pickle.loads(pickle.dumps(cluster)).stream("Hi", max_tokens=4).read(), flush=True)
"""


@pytest.mark.slow
@in_trio
async def test_forked_process_reconnects(testbed: LiveCluster) -> None:
    """As gunicorn --preload and Celery do it."""
    async with open_cluster(testbed) as (node, _):
        args = [str(node.address), str(testbed.home), testbed.identity().name]
        done = await trio.run_process([sys.executable, "-W", "ignore", "-c", FORKED, *args], capture_stdout=True)
    first = " ".join(expected_text("Hi").split()[:4])
    refused, *texts = done.stdout.decode().splitlines()
    assert "cannot read a response requested before the fork: send a new request" in refused
    assert texts == [first, expected_text("Hi")[:9], first, first]


def test_a_mailbox_wakes_its_reader_in_another_thread() -> None:
    async def read(count: int) -> list[int]:
        return [await box.aget() for _ in range(count)]

    def write() -> None:
        for number in range(100):
            box.put(number)

    box: Mailbox[int] = Mailbox()
    for run in (lambda: asyncio.run(read(100)), lambda: trio.run(read, 100), lambda: [box.get() for _ in range(100)]):
        writer = threading.Thread(target=write)
        writer.start()
        assert run() == list(range(100))
        writer.join()


def test_departed_reader_is_harmless() -> None:
    box: Mailbox[int] = Mailbox()

    async def give_up() -> None:
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(box.aget(), 0)

    asyncio.run(give_up())
    box.put(1)
    assert box.get() == 1
