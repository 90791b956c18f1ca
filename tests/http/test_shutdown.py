"""An accepted request ends with its answer or with an error in its API's format, however the node stops."""

import json
import os
import signal
from contextlib import ExitStack, closing
from math import inf

import httpx
import pytest
import trio

from dsdproto.registry import Role
from reference_nodes.cli.main import main
from reference_nodes.http import HttpOptions, serve_http
from reference_nodes.http.completion.endpoint import OpenAIWriter
from reference_nodes.lifecycle.draining import leave, unfinished_work
from reference_nodes.node import open_node
from tests.lan.terminals import Terminal
from tests.support.families import DONE, FAMILIES, ScriptedModel
from tests.support.live_nodes import TARGET, BackgroundNode, LiveCluster, VerdictGate, in_trio
from tests.support.processes import DSDP
from tests.support.waiting import until

ROLES = (Role.CLIENT, Role.LEADER, Role.VERIFIER)
CHAT = {"model": TARGET, "messages": [{"role": "user", "content": "Hi"}]}
BODIES = {
    "/v1/chat/completions": CHAT | {"max_tokens": 8},
    "/v1/messages": CHAT | {"max_tokens": 8},
    "/v1/responses": {"model": TARGET, "input": "Hi", "max_output_tokens": 16},
    "/api/chat": CHAT | {"options": {"num_predict": 8}},
}


async def serve(node):
    server = await node.nursery.start(serve_http, node, HttpOptions(port=0))
    return httpx.AsyncClient(base_url=server.address, timeout=None, trust_env=False)


def hold_verdicts(node):
    gate = VerdictGate(node, wait_for_drafts=False)
    gate.stop(0)
    return gate


def error_in(response):
    """Return the message of the error that a response ends with, or None. It must be in the format of its API."""
    last = json.loads(response.text.replace("data: [DONE]", "").strip().splitlines()[-1].removeprefix("data: "))
    if not (error := last.get("response", last).get("error")):
        return None
    if response.url.path == "/v1/messages":
        assert last["type"] == "error"
    return error.strip() if response.url.path.startswith("/api/") else error["message"]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("drains", [False, True])
@in_trio
async def test_requests_end_with_an_answer_or_an_error(tmp_path, stream, drains):
    responses = []

    async def post(path):
        responses.append(await http.post(path, json=BODIES[path] | {"stream": stream}))

    async with trio.open_nursery() as nursery:
        background = await BackgroundNode.start(nursery, LiveCluster.create(tmp_path).config(*ROLES))
        node = background.node
        gate = hold_verdicts(node)
        async with await serve(node) as http, trio.open_nursery() as requests:
            for path in BODIES:
                requests.start_soon(post, path)
            await until(lambda: sum(bool(each.started) for each in node.book.sessions.values()) == len(BODIES))
            assert unfinished_work(node) == (len(BODIES), 0)
            if drains:
                assert await leave(node, 0) == len(BODIES)
                for path in (*BODIES, "/v1/embeddings", "/api/embed", "/dsdp/chat"):
                    refused = await http.post(path, json=BODIES.get(path, CHAT))
                    assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
                    assert error_in(refused)
                gate.resume()
                assert await leave(node, inf) == 0
            await background.leave()
            gate.resume()
    assert [bool(error_in(each)) for each in responses] == [not drains] * len(BODIES)
    assert stream or {each.status_code for each in responses} == {200 if drains else 503}


@in_trio
async def test_internal_error_ends_a_stream_with_an_event(tmp_path, monkeypatch):
    monkeypatch.setattr(OpenAIWriter, "end", lambda *_: 1 / 0)
    async with open_node(LiveCluster.create(tmp_path).config(*ROLES)) as node, await serve(node) as http:
        response = await http.post("/v1/chat/completions", json=CHAT | {"max_tokens": 2, "stream": True})
    assert response.status_code == 200 and error_in(response)


@pytest.mark.parametrize("gateway", [(), ROLES[:1], ROLES[:2]], ids=["client", "leader", "verifier"])
@in_trio
async def test_budget_continues_on_a_draining_node(tmp_path, gateway):
    model = ScriptedModel(tmp_path, FAMILIES["Ministral 3"])
    model.queue_responses(f"[THINK]{'0123456789' * 20}", f"Cut.{DONE}")
    testbed = LiveCluster.create(tmp_path / "testbed")

    async def drain():
        await gate.stopped()
        await leave(worker.node, 0)
        gate.resume()
        assert await leave(worker.node, inf) == 0
        await worker.leave()

    async with trio.open_nursery() as nursery:
        with model.loaded():
            worker = await BackgroundNode.start(nursery, testbed.config(*ROLES, target=model.folder))
        node = worker.node
        gate = hold_verdicts(node)
        if gateway:
            config = testbed.config(*gateway, target=model.folder, peers=(node.address,))
            node = (await BackgroundNode.start(nursery, config)).node
            await node.wait_for(Role.VERIFIER)
        nursery.start_soon(drain)
        async with await serve(node) as http:
            response = await http.post("/v1/chat/completions", json=CHAT | {"model": "m", "reasoning_budget": 3})
        nursery.cancel_scope.cancel()
    assert response.status_code == 200, response.text
    message = response.json()["choices"][0]["message"]
    assert (message["reasoning_content"], message["content"]) == ("012", "Cut.")


@pytest.mark.parametrize("how", ["deadline", "killed"])
def test_command_fails_if_a_request_is_lost(tmp_path, monkeypatch, how):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    assert main(["init"]) == 0
    with ExitStack() as stack:

        def dsdp(line):
            return stack.enter_context(closing(Terminal([*DSDP, *line.split(), "--json"], {}, line)))

        node = dsdp("serve --roles leader,verifier --model tm-1@500,0,0 --no-mdns --host 127.0.0.1 --http 0")
        url = node.wait_for_output('"api": "(.*?)"') + "/completions"
        body = {"prompt": "Hi", "max_tokens": 2000, "ignore_eos": True, "stream": True}
        response = stack.enter_context(httpx.stream("POST", url, json=body, timeout=None, trust_env=False))
        commands = [dsdp("drain")]
        node.wait_for_output("leaving: ")
        if how == "deadline":
            commands.append(dsdp("drain --timeout 0"))
            response.read()
            assert error_in(response)
        else:
            assert httpx.post(url, json=body, timeout=None, trust_env=False).status_code == 503
            os.kill(node.pid, signal.SIGKILL)
        for command in commands:
            report = json.loads(command.wait_for_exit(1))
            assert (report["drained"], report["lost"]) == (False, {"requests": 1, "sessions": 0})


@pytest.mark.parametrize("command", ["drain --timeout 0", "stop"])
def test_deadline_holds_if_the_node_never_exits(tmp_path, monkeypatch, capsys, command):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    assert main(["init"]) == 0
    capsys.readouterr()
    monkeypatch.setattr("reference_nodes.local.pid_file.process_of", lambda directory: os.getpid())
    monkeypatch.setattr("reference_nodes.cli.drain_command._EXIT_GRACE_S", 0)
    assert main([*command.split(), "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["error"]["code"] == "not-responding"
