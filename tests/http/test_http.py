"""The HTTP server of real nodes, tested with the official OpenAI client, curl and misbehaving clients."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import urllib.request
from functools import partial
from pathlib import Path
from typing import Any

import openai
import pytest
import trio
import trio.testing
from prometheus_client.parser import text_string_to_metric_families

from dsdproto.registry import Role
from dsdproto.roles.leader import Leader, LeaderConfig
from reference_nodes.cli.main import main
from reference_nodes.client import make_contract
from reference_nodes.errors import ConfigError
from reference_nodes.http import HttpOptions, HttpSide, serve_http, serving
from reference_nodes.http.base import asgi
from reference_nodes.http.transport import server
from reference_nodes.node import open_node
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.vocabulary import Vocabulary
from tests.http.servers import MESSAGES, STANDALONE_ROLES, client_of, expected_text, first_of, serve_node, start_http
from tests.nodes.quorum_cluster import open_quorum_cluster
from tests.support.live_nodes import TARGET, BackgroundNode, LiveCluster, VerdictGate, drafter, in_trio, target_only
from tests.support.processes import DSDP

ROOT = Path(__file__).resolve().parents[2]


pytestmark = pytest.mark.filterwarnings("ignore:deprecated")  # OpenAI has deprecated /v1/completions


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> LiveCluster:
    return LiveCluster.create(Path(tmp_path_factory.mktemp("testbed")))


@in_trio
async def test_chat_matches_target_only_decoding(testbed: LiveCluster) -> None:
    async with serve_node(testbed) as (_, http), client_of(http) as client:
        answer = await client.chat.completions.create(
            model=TARGET, messages=MESSAGES, max_tokens=30, temperature=0.8, seed=5
        )
        assert answer.choices[0].message.content == expected_text(30, 0.8, 5)
        assert answer.choices[0].finish_reason == "length"
        assert answer.usage is not None and answer.usage.completion_tokens == 30
        assert answer.usage.total_tokens == answer.usage.prompt_tokens + 30
        assert answer.model_extra is not None and answer.model_extra["timings"]["predicted_n"] == 30


@in_trio
async def test_the_blocking_client_reads_a_stream(testbed: LiveCluster) -> None:
    def read() -> list[Any]:
        with openai.OpenAI(base_url=http.api, api_key="none", max_retries=0, timeout=60) as client:
            return list(
                client.chat.completions.create(
                    model=TARGET, messages=MESSAGES, max_completion_tokens=30, temperature=0, stream=True,
                    stream_options={"include_usage": True},
                )
            )  # fmt: skip

    async with serve_node(testbed) as (_, http):
        *chunks, last = await trio.to_thread.run_sync(read)
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == expected_text(30)
    assert [chunk.choices[0].finish_reason for chunk in chunks] == [None] * (len(chunks) - 1) + ["length"]
    assert last.choices == [] and last.usage.completion_tokens == 30 and len(chunks) > 3


@in_trio
async def test_drafts_are_used_and_counted_unless_a_request_wants_none(testbed: LiveCluster) -> None:
    async with serve_node(testbed) as (node, http), client_of(http) as client:
        VerdictGate(node)
        config = testbed.config(Role.DRAFTER, draft=drafter(1), host=None, peers=(str(node.address),))
        async with open_node(config):
            await node.wait_for(Role.DRAFTER)
            ask = partial(
                client.chat.completions.create, model=TARGET, messages=MESSAGES, max_tokens=40, temperature=0.0
            )
            drafted, plain = await ask(), await ask(extra_body={"speculative": {"enabled": False}})
    assert drafted.choices[0].message.content == plain.choices[0].message.content == expected_text(40)
    details = [answer.usage.completion_tokens_details for answer in (drafted, plain)]
    assert details[0].accepted_prediction_tokens >= 10 and details[0].rejected_prediction_tokens > 0
    assert (details[1].accepted_prediction_tokens, details[1].rejected_prediction_tokens) == (0, 0)


@in_trio
async def test_salted_requests_share_with_those_of_the_same_salt_alone(testbed: LiveCluster) -> None:
    long: Any = [{"role": "user", "content": " ".join(map(str, range(100, 200)))}]
    async with serve_node(testbed) as (node, http), client_of(http) as client:
        verifier = node.host.machine.roles[Role.VERIFIER]
        reused = []
        for salt in (None, None, "a", "a", "b", None):
            before = verifier.memory.reused
            body = {} if salt is None else {"cache_salt": salt}
            await client.chat.completions.create(model=TARGET, messages=long, max_tokens=2, extra_body=body)
            reused.append(verifier.memory.reused - before > 64)
    assert reused == [False, True, False, True, False, True]


@in_trio
async def test_a_stop_string_ends_text_and_session_wherever_tokens_begin(testbed: LiveCluster) -> None:
    whole = expected_text(40)
    words = whole.split()
    # The end of one token, the space, and the beginning of another.
    stop = f"{words[20][-1]} {words[21][0]}"
    async with serve_node(testbed) as (node, http), client_of(http) as client:
        for stream in (False, True):
            answer: Any = await client.chat.completions.create(
                model=TARGET, messages=MESSAGES, temperature=0, stop=[stop], stream=stream
            )
            if stream:
                text = "".join([chunk.choices[0].delta.content or "" async for chunk in answer])
            else:
                text = answer.choices[0].message.content
                assert answer.choices[0].finish_reason == "stop"
                # Counted up to the token that completed the stop string, whatever else its block held.
                ends = len(text) + len(stop)
                assert answer.usage.completion_tokens == len(whole[:ends].split())
            assert text == whole[: whole.index(stop)]
            leader = node.host.machine.roles[Role.LEADER]
            assert isinstance(leader, Leader) and not leader.sessions


@in_trio
async def test_completion_accepts_text_or_token_ids(testbed: LiveCluster) -> None:
    vocabulary = Vocabulary(TARGET)
    ids = vocabulary.encode(Prompt("one two", raw=True))
    contract = make_contract(
        (vocabulary.size, vocabulary.digest), ids, max_tokens=9, stop_tokens=vocabulary.stop_tokens
    )
    expected = " ".join(map(str, target_only(contract)))
    async with serve_node(testbed) as (_, http), client_of(http) as client:
        ask = partial(client.completions.create, model=TARGET, max_tokens=9, temperature=0)
        for prompt in ("one two", ids):
            answer = await ask(prompt=prompt)
            assert answer.choices[0].text == expected
            stream = await ask(prompt=prompt, stream=True)
            assert "".join([chunk.choices[0].text async for chunk in stream]) == expected
        with pytest.raises(openai.BadRequestError, match="is not a token of"):
            await ask(prompt=[vocabulary.size])
        with pytest.raises(openai.BadRequestError, match="prompt is empty"):
            await ask(prompt="")


@in_trio
async def test_disconnect_frees_the_session(testbed: LiveCluster) -> None:
    async with serve_node(testbed) as (node, http), client_of(http) as client:
        gate = VerdictGate(node)
        for stream in (True, False):
            gate.stop(30)
            async with trio.open_nursery() as nursery:

                async def ask(stream: bool = stream) -> None:
                    answer: Any = await client.chat.completions.create(
                        model=TARGET, messages=MESSAGES, temperature=0, max_tokens=5000, stream=stream
                    )
                    async for _ in answer:
                        pass

                nursery.start_soon(ask)
                await gate.stopped()
                assert len(gate.leader.sessions) == 1
                nursery.cancel_scope.cancel()
            while gate.leader.sessions:
                await trio.testing.wait_all_tasks_blocked()
            gate.resume()


@in_trio
async def test_concurrent_responses_are_isolated(testbed: LiveCluster) -> None:
    async with serve_node(testbed) as (_, http), client_of(http) as client:
        found: dict[int, str | None] = {}

        async def ask(number: int) -> None:
            messages: Any = [{"role": "user", "content": f"question {number}"}]
            answer = await client.chat.completions.create(model=TARGET, messages=messages, max_tokens=30, temperature=0)
            found[number] = answer.choices[0].message.content

        async with trio.open_nursery() as nursery:
            for number in range(12):
                nursery.start_soon(ask, number)
        expected = {n: expected_text(30, messages=[{"role": "user", "content": f"question {n}"}]) for n in range(12)}
        assert found == expected


@in_trio
async def test_quorum_response_survives_its_leader(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path) as cluster:
        gates = [VerdictGate(node, wait_for_drafts=False) for node in cluster.nodes]
        http = await start_http(cluster.client)
        async with client_of(http) as client:
            for gate in gates:
                gate.stop(40)
            stream = await client.chat.completions.create(
                model=TARGET,
                messages=MESSAGES,
                temperature=0,
                max_tokens=60,
                stream=True,
                extra_body={"commit": "quorum"},
            )
            await first_of(*(gate.stopped for gate in gates))
            (leading,) = (number for number, gate in enumerate(gates) if gate.leader.sessions)
            await cluster.members[leading].leave()
            for gate in gates:
                gate.resume()
            assert "".join([chunk.choices[0].delta.content or "" async for chunk in stream]) == expected_text(60)


@in_trio
async def test_refusals_reach_the_client_as_its_own_errors(testbed: LiveCluster) -> None:
    async with serve_node(testbed, api_key="key") as (node, http), client_of(http, "key") as client:
        ask = partial(client.chat.completions.create, model=TARGET, messages=MESSAGES)
        with pytest.raises(openai.BadRequestError, match="presence_penalty") as bad:
            await ask(presence_penalty=3.0)
        assert bad.value.param == "presence_penalty"
        with pytest.raises(openai.NotFoundError, match="Available models: 'tm-1"):
            await ask(model="gpt-5")
        async with client_of(http, "other") as stranger:
            with pytest.raises(openai.AuthenticationError, match="API key is wrong"):
                await stranger.models.list()
        assert [model.id for model in (await client.models.list()).data] == [TARGET]
        assert (await client.models.retrieve(TARGET)).id == TARGET
        assert not node.book.sessions


@in_trio
async def test_cluster_loss_is_reported_before_and_during_a_stream(testbed: LiveCluster) -> None:
    async with trio.open_nursery() as nursery:
        leader = await BackgroundNode.start(nursery, testbed.config(Role.LEADER, Role.VERIFIER))
        config = testbed.config(Role.CLIENT, host=None, peers=(str(leader.node.address),))
        async with open_node(config) as node, client_of(await start_http(node)) as client:
            await node.wait_for(Role.LEADER)
            gate = VerdictGate(leader.node)
            gate.stop(40)
            ask = partial(client.chat.completions.create, messages=MESSAGES, max_tokens=900, temperature=0)
            stream = await ask(model=TARGET, stream=True)
            await gate.stopped()
            nursery.start_soon(leader.leave)
            with pytest.raises(openai.APIError, match="could not answer"):
                async for _ in stream:
                    pass
            gate.resume()
            with pytest.raises(openai.InternalServerError, match="No verifier is connected now") as unavailable:
                await ask(model=TARGET)
            assert (unavailable.value.status_code, unavailable.value.response.headers["retry-after"]) == (503, "5")


@pytest.mark.skipif(shutil.which("curl") is None, reason="there is no curl")
@in_trio
async def test_curl(testbed: LiveCluster, tmp_path: Path) -> None:
    body = tmp_path / "chat.json"
    body.write_text(json.dumps({"messages": MESSAGES, "max_tokens": 5, "temperature": 0, "stream": True}), "utf-16")
    async with serve_node(testbed) as (_, http):
        run = partial(trio.run_process, capture_stdout=True)
        done = await run(["curl", "-sN", "--noproxy", "*", f"{http.api}/chat/completions", "--data-binary", f"@{body}"])
        lines = done.stdout.decode().split("\n\n")
        assert lines[-2:] == ["data: [DONE]", ""]
        chunks = [json.loads(line.removeprefix("data: "))["choices"][0] for line in lines[:-2]]
        assert "".join(chunk["delta"].get("content", "") for chunk in chunks) == expected_text(5)
        done = await run(["curl", "-s", "--noproxy", "*", f"{http.address}/health"])
        assert json.loads(done.stdout) == {"status": "ok"}


def fetch(url: str) -> str:
    with urllib.request.urlopen(url) as response:
        return response.read().decode()


@in_trio
async def test_metrics_parse_and_are_consistent(testbed: LiveCluster) -> None:
    async with serve_node(testbed) as (node, http), client_of(http) as client:
        VerdictGate(node)
        config = testbed.config(Role.DRAFTER, draft=drafter(1), host=None, peers=(str(node.address),))
        async with open_node(config):
            await node.wait_for(Role.DRAFTER)
            answer = await client.chat.completions.create(model=TARGET, messages=MESSAGES, max_tokens=40, temperature=0)
            with pytest.raises(openai.BadRequestError):
                await client.chat.completions.create(model=TARGET, messages=[])
            text = await trio.to_thread.run_sync(fetch, f"{http.address}/metrics")
    families = {family.name: family for family in text_string_to_metric_families(text)}

    def value(name: str, **labels: str) -> float:
        samples = [sample for family in families.values() for sample in family.samples if sample.name == name]
        return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())

    usage = answer.usage
    assert usage is not None and usage.completion_tokens_details is not None
    accepted = usage.completion_tokens_details.accepted_prediction_tokens
    assert (
        value("dsdp_spec_decode_num_accepted_tokens_total") == accepted == value("dsdp_drafter_accepted_tokens_total")
    )
    assert value("dsdp_spec_decode_num_accepted_tokens_per_pos_total") == accepted
    drafted, wasted = value("dsdp_spec_decode_num_draft_tokens_total"), value("dsdp_wasted_draft_tokens_total")
    assert drafted == accepted + wasted and value("dsdp_spec_decode_num_drafts_total") > 0
    assert value("dsdp_generation_tokens_total", model_name=TARGET) == 40 == value("dsdp_committed_tokens_total")
    assert value("dsdp_request_success_total", finished_reason="length") == 1
    assert value("dsdp_request_refused_total", code="invalid_value") == 1
    assert value("dsdp_time_to_first_token_seconds_count") == value("dsdp_e2e_request_latency_seconds_count") == 1
    assert min(value("dsdp_wire_bytes_total", direction=way) for way in ("received", "sent")) > 1000
    assert (value("dsdp_verifiers_needed"), value("dsdp_drafters_needed")) == (0.01, 0)
    assert 300 < value("dsdp_certificate_days_left") < 400
    # Every metric in the dashboard is exported, except those without samples yet.
    queried = set(re.findall(r"dsdp_\w+", (ROOT / "docs/grafana.json").read_text("utf-8")))
    samples = {re.sub("_bucket$", "", sample.name) for family in families.values() for sample in family.samples}
    unseen = {"dsdp_kv_cache_usage_perc", "dsdp_estimated_speedup", "dsdp_request_abandoned_total"}
    assert {re.sub("_bucket$", "", name) for name in queried} <= samples | unseen | set(families)


@pytest.mark.slow
def test_the_benchmark_compares_the_same_text(capsys: pytest.CaptureFixture[str]) -> None:
    small = ["--max-tokens", "8", "--pairs", "1", "--chats", "2", "--repeat", "1", "--drafters", "0"]
    assert main(["bench", "http", "--model", TARGET, "--json", *small]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["same_text"] == report["prompts"] == 3
    assert {"http_overhead_ms", "http_overhead_share"} <= set(report)
    (load,) = report["load"]
    assert (load["server"], load["chats"], load["requests"]) == ("DSDP", 2, 2)


@in_trio
async def test_full_cluster_tells_clients_to_retry(testbed: LiveCluster) -> None:
    async with open_node(testbed.config(*STANDALONE_ROLES, leader=LeaderConfig(max_sessions=1))) as node:
        http = await start_http(node)
        gate = VerdictGate(node)
        gate.stop(30)
        async with client_of(http) as client:
            ask = partial(client.chat.completions.create, model=TARGET, messages=MESSAGES, temperature=0, max_tokens=40)
            async with await ask(stream=True) as stream:
                await gate.stopped()
                with pytest.raises(
                    openai.InternalServerError, match="1 sessions, which is this leader's limit"
                ) as full:
                    await ask()
                assert full.value.status_code == 503 and full.value.response.headers["retry-after"] == "1"
                gate.resume()
                assert "".join([chunk.choices[0].delta.content or "" async for chunk in stream]) == expected_text(40)


# ---------------------------------------------------------------- slow clients and oversized requests


async def dial(http: HttpSide) -> trio.SocketStream:
    return await trio.open_tcp_stream("127.0.0.1", int(http.address.rpartition(":")[2]))


async def rest_of(stream: trio.SocketStream) -> bytes:
    return b"".join([part async for part in stream])


HEAD = b"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\n{"


@in_trio
async def test_stalled_client_blocks_no_others(testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asgi, "BODY_SECONDS", 0.2)
    async with serve_node(testbed) as (_, http), await dial(http) as stalled, client_of(http) as client:
        await stalled.send_all(HEAD)
        assert (await client.completions.create(model=TARGET, prompt="x", max_tokens=3)).usage is not None
        assert b" 408 " in await stalled.receive_some()


@in_trio
async def test_idle_client_is_disconnected(testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "IDLE_SECONDS", 0.2)
    async with serve_node(testbed) as (_, http), await dial(http) as silent:
        await silent.send_all(HEAD[:20])
        assert await rest_of(silent) == b""


@in_trio
async def test_a_client_that_reads_nothing_does_not_keep_the_node_from_ending(
    testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def narrow(host: str, port: int) -> list[trio.SocketListener]:
        listeners = await server.open_listeners(host, port)
        listeners[0].socket.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_SNDBUF, 4096)
        return listeners

    monkeypatch.setattr(serving, "open_listeners", narrow)
    monkeypatch.setattr(server, "SEND_SECONDS", 1e6)
    body = json.dumps({"messages": MESSAGES, "max_tokens": 200, "stream": True, "model": TARGET}).encode()
    head = f"POST /v1/chat/completions HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
    with trio.socket.socket() as sending:
        sending.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_RCVBUF, 4096)
        async with serve_node(testbed) as (node, http):
            gate = VerdictGate(node, wait_for_drafts=False)
            await sending.connect(("127.0.0.1", int(http.address.rpartition(":")[2])))
            await sending.send(head.encode() + body)
            await gate.until(lambda: bool(gate.leader.finished))
            await trio.testing.wait_all_tasks_blocked()


@in_trio
async def test_a_body_has_a_limit(testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asgi, "MAX_BODY", 1000)
    async with serve_node(testbed) as (_, http):
        for length in (b"Content-Length: 1001", b"Transfer-Encoding: chunked", b"Content-Length: " + b"9" * 19):
            stream = await dial(http)
            await stream.send_all(b"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\n" + length + b"\r\n\r\n")
            if b"chunked" in length:
                await stream.send_all(b"3e9\r\n" + bytes(1001) + b"\r\n")
            data = b""
            while b"limit here" not in data:
                part = await stream.receive_some()
                assert part, data
                data += part
            assert data.startswith(b"HTTP/1.1 413 ")
            await stream.aclose()


@in_trio
async def test_listen_failure_is_reported(testbed: LiveCluster) -> None:
    async with serve_node(testbed) as (node, http):
        port = int(http.address.rpartition(":")[2])
        with pytest.raises(ConfigError, match=r"cannot serve HTTP at 127.0.0.1 port \d+"):
            await serve_http(node, HttpOptions(port=port))
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as node:
        with pytest.raises(ConfigError, match="client role"):
            await serve_http(node, HttpOptions(port=0))


@pytest.mark.slow
@in_trio
async def test_command_prints_its_url(testbed: LiveCluster) -> None:
    name = testbed.identity().name
    command = [
        *DSDP,
        "serve",
        "--roles",
        "leader,verifier",
        "--model",
        TARGET,
    ]
    command += ["--http", "0", "--home", str(testbed.home), "--name", name, "--no-mdns", "--json", "--until-eof"]
    environment = os.environ | {"DSDP_API_KEY": "from-outside"}
    async with trio.open_nursery() as nursery:
        process = await nursery.start(
            partial(trio.run_process, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        )
        ready = json.loads(await process.stdout.receive_some(1 << 16))
        async with openai.AsyncOpenAI(base_url=ready["api"], api_key="from-outside", max_retries=0) as client:
            answer = await client.chat.completions.create(model=TARGET, messages=MESSAGES, max_tokens=9, temperature=0)
        assert answer.choices[0].message.content == expected_text(9)
        assert ready["page"].startswith(ready["api"].removesuffix("v1") + "#key=") and "client" in ready["roles"]
        await process.stdin.aclose()
