"""Replay exact requests of third-party programs against models with and without tool support."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import trio

from dsdproto.registry import Role
from reference_nodes.http import health
from reference_nodes.http.completion.request import read_chat
from reference_nodes.node import Node, open_node
from tests.http.plain_requests import CHAT, HELLO, ask, serve_node
from tests.http.servers import start_http
from tests.support.live_nodes import TARGET, BackgroundNode, LiveCluster, in_trio
from tests.support.scripted_model import write_scripted_model

PROGRAMS = [json.loads(line) for line in (Path(__file__).parent / "programs.jsonl").read_text("utf-8").splitlines()]
"""Recorded requests. The optional key `demands` names the field that constrains the response format."""


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> LiveCluster:
    return LiveCluster.create(Path(tmp_path_factory.mktemp("testbed")))


@pytest.mark.parametrize("tools", ["", "{% if tools %}{{ tools | length }}{% endif %}{# tool_calls #}"])
@in_trio
async def test_recorded_client_requests_succeed(testbed: LiveCluster, tmp_path: Path, tools: str) -> None:
    show = "{% for m in messages %}{{ m.role }}: {{ m.content }}{% endfor %}{{ '\n' }}"
    model = write_scripted_model(tmp_path / "smollm2", ["Hi", " there."], tools + show)
    config = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 4096}))
    async with serve_node(testbed, str(model)) as (_, server):
        for program in PROGRAMS:
            body = program["body"].replace('"model"', '"temperature":0,"model"', "temperature" not in program["body"])
            status, headers, answer = await ask(server, "POST", program["path"], body.encode())
            assert status == 200, (program["program"], answer)
            if "demands" in program:
                assert headers["dsdp-ignored"] is None, program["program"]
                continue
            if program["path"] == CHAT:
                assert "Hi" in (answer if isinstance(answer, str) else json.dumps(answer)), program["program"]
            ignored = None
            if '"cache_control"' in program["body"]:
                ignored = "messages%5B0%5D.content%5B0%5D.cache_control"
            if '"reasoning_effort"' in program["body"]:  # The model does not reason.
                ignored = "reasoning_effort"
            assert headers["dsdp-ignored"] == ignored, program["program"]


# ---------------------------------------------------------------- routes


@in_trio
async def test_client_url_variants(testbed: LiveCluster) -> None:
    async with serve_node(testbed) as (_, server):
        for path in ("/v1/models", "/models", "//v1/models/", "/v1//models"):
            assert (await ask(server, "GET", path))[2]["data"][0]["id"] == TARGET, path
        body = {"messages": [HELLO], "max_tokens": 2}
        assert (await ask(server, "POST", "/chat/completions", body))[0] == 200
        for method, path, status, text in (
            ("POST", "/v1/moderations", 404, "endpoints: /v1/chat/completions, /v1/completions, /v1/models, /health"),
            ("GET", CHAT, 405, "accepts POST, not GET"),
            ("GET", "/v2", 404, "GET /v2 is not served here"),
        ):
            found, _, answer = await ask(server, method, path)
            assert found == status and text in answer["error"]["message"]


@in_trio
async def test_web_pages_with_a_key(testbed: LiveCluster) -> None:
    page = {"Origin": "http://localhost:3000", "Sec_Fetch_Site": "cross-site"}
    preflight = {
        "Access_Control_Request_Method": "POST",
        "Access_Control_Request_Headers": "authorization,content-type",
    }
    async with serve_node(testbed, api_key="k") as (node, server):
        local = {"Access_Control_Request_Private_Network": "true"}
        status, headers, _ = await ask(server, "OPTIONS", CHAT, **page, **preflight, **local)
        assert status == 200 and headers["access-control-allow-origin"] == "*"
        assert "POST" in headers["access-control-allow-methods"]
        assert headers["access-control-allow-headers"] == "authorization,content-type"
        assert headers["access-control-allow-private-network"] == "true"
        for key, expected in (("Bearer k", 200), ("Bearer x", 401)):
            status, headers, _ = await ask(server, "GET", "/v1/models", Authorization=key, **page)
            assert (status, headers["access-control-allow-origin"]) == (expected, "*")
        for name in ("X_Api_Key", "Api_Key"):
            assert (await ask(server, "GET", "/v1/models", **{name: "k"}))[0] == 200
        keyless = await start_http(node)
        status, headers, answer = await ask(keyless, "GET", "/v1/models", **page)
        assert (status, headers["access-control-allow-origin"]) == (403, None) and "API key" in str(answer)
        assert (await ask(keyless, "OPTIONS", CHAT, **page, **preflight))[1]["access-control-allow-origin"] is None


# ---------------------------------------------------------------- invalid and oversized input


@in_trio
async def test_bad_input_is_not_a_server_error(testbed: LiveCluster) -> None:
    deep = {"function": {"name": "f", "arguments": "[" * 5000}}
    async with serve_node(testbed) as (_, server):
        called = [HELLO, {"role": "assistant", "tool_calls": [deep]}, HELLO]
        assert (await ask(server, "POST", CHAT, {"messages": called, "max_tokens": 2}))[0] == 200
        assert (await ask(server, "GET", "/v1/models", Origin="http://["))[0] == 403
        for name in ("\ud83d", "x" * 100_000, "é\n"):
            status, headers, answer = await ask(server, "POST", CHAT, {"messages": [HELLO], "max_tokens": 2, name: "x"})
            assert status == 200 and headers["dsdp-ignored"], answer
            status, _, answer = await ask(server, "POST", CHAT, {"messages": [HELLO], name: 1})
            assert status == 400 and len(str(answer)) < 5000
        for body in (b'{"prompt": [' + b"1," * 300_000 + b"1]}", b"{}" + b" " * (4 << 20)):
            assert (await ask(server, "POST", "/v1/completions", body))[0] == 413


@in_trio
async def test_a_prompt_far_too_long_is_refused(testbed: LiveCluster, tmp_path: Path) -> None:
    model = write_scripted_model(tmp_path / "smollm2", ["Hi", " there."])
    async with serve_node(testbed, str(model)) as (_, server):
        for path, body in (
            (CHAT, {"messages": [{"role": "user", "content": "the é" * 100_000}]}),
            ("/v1/completions", {"prompt": "the é" * 100_000}),
            (CHAT, {"messages": [HELLO] * 250, "tools": [{"name": "f"}] * 10}),
        ):
            status, _, answer = await ask(server, "POST", path, body)
            assert (status, answer["error"]["code"]) == (400, "context_length_exceeded")
            assert "has over 256 tokens" in answer["error"]["message"]


# ---------------------------------------------------------------- a target that restarts


async def wait_for_disconnect(node: Node, role: Role) -> None:
    """Wait until no peer with that role is connected."""
    while node.links_to(role):
        await node.peers.wait_for_change()


@in_trio
async def test_gateway_tells_clients_to_retry_while_its_target_restarts(
    testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One gateway knows the model from the cluster alone, the other one from its own files."""
    monkeypatch.setattr(health, "GOOD_SECONDS", 0.0)
    body = {"model": TARGET, "messages": [HELLO], "max_tokens": 2}
    async with trio.open_nursery() as nursery:
        leader = await BackgroundNode.start(nursery, testbed.config(Role.LEADER, Role.VERIFIER))
        gateway = {"host": None, "peers": (str(leader.node.address),)}
        async with (
            open_node(testbed.config(Role.CLIENT, **gateway)) as plain,
            open_node(testbed.config(Role.CLIENT, Role.DRAFTER, draft="ngram", draft_for=TARGET, **gateway)) as named,
        ):
            servers = [await start_http(node) for node in (plain, named)]
            for node, server in zip((plain, named), servers):
                await node.wait_for(Role.LEADER)
                assert (await ask(server, "GET", "/health"))[0] == 200
            await leader.leave()
            for node in (plain, named):
                await wait_for_disconnect(node, Role.LEADER)
            for server in servers:
                status, headers, answer = await ask(server, "GET", "/health")
                assert (status, headers["retry-after"]) == (503, "5")
            status, headers, answer = await ask(servers[0], "POST", CHAT, body)
            assert (status, headers["retry-after"], answer["error"]["code"]) == (503, "5", "model_unavailable")


@in_trio
async def test_departed_target_is_503_and_unknown_target_is_404(testbed: LiveCluster) -> None:
    other = "tm-1:v=512,s=8"
    async with trio.open_nursery() as nursery, serve_node(testbed) as (node, server):
        guest = await BackgroundNode.start(
            nursery, testbed.config(Role.VERIFIER, target=other, peers=(str(node.address),))
        )
        await node.wait_for(Role.VERIFIER)
        await guest.leave()
        await wait_for_disconnect(node, Role.VERIFIER)
        for name, expected in ((other, 503), ("gpt-5", 404)):
            status, _, answer = await ask(server, "POST", CHAT, {"model": name, "messages": [HELLO]})
            assert status == expected and TARGET in answer["error"]["message"], answer


# ---------------------------------------------------------------- histories


@pytest.mark.parametrize(
    ("messages", "read"),
    [
        ([{"role": "developer", "content": "x", "name": "ana"}], [{"role": "system", "name": "ana", "content": "x"}]),
        (
            [{"role": "assistant", "content": "b", "reasoning": "c", "refusal": None, "annotations": []}],
            [{"role": "assistant", "reasoning_content": "c", "content": "b"}],
        ),
        ([{"role": "assistant", "content": None, "refusal": "No."}], [{"role": "assistant", "content": "No."}]),
        ([{"role": "assistant"}], [{"role": "assistant", "content": ""}]),
        (
            [{"role": "user", "content": [{"type": "text", "text": "a", "cache_control": {}}, "b", {"text": "c"}]}],
            [{"role": "user", "content": "a\nb\nc"}],
        ),
        (
            [{"role": "assistant", "content": [{"type": "thinking"}, {"type": "refusal", "refusal": "y"}]}],
            [{"role": "assistant", "content": "y"}],
        ),
        # The legacy format with a single function call.
        (
            [{"role": "assistant", "content": None, "function_call": {"name": "f", "arguments": "{}"}},
             {"role": "function", "name": "f", "content": "1"}],
            [{"role": "assistant", "tool_calls": [{"type": "function", "function": {"name": "f", "arguments": {}}}],
              "content": ""}, {"role": "tool", "name": "f", "content": "1"}],
        ),
    ],
)  # fmt: skip
def test_history_from_other_servers_is_accepted(messages: Any, read: Any) -> None:
    assert list(read_chat({"messages": messages}).messages) == read


@pytest.mark.parametrize(
    ("arguments", "read"),
    [
        ('{"x": null}', {"x": None}), ("", {}), (None, {}), ({"x": 1}, {"x": 1}), ('{"x": "y', '{"x": "y'),
        ("Oslo", "Oslo"), ('"Oslo"', "Oslo"), ("[1]", [1]), ("[" * 5000, "[" * 5000), ("[" * 99 + "]" * 99,) * 2,
        ("9" * 5000,) * 2,
    ],
)  # fmt: skip
def test_arguments_are_read_or_stay_text(arguments: Any, read: Any) -> None:
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": arguments}}
    found = read_chat({"messages": [{"role": "assistant", "tool_calls": [call]}]}).messages[0]["tool_calls"]
    assert found == [{"id": "1", "type": "function", "function": {"name": "f", "arguments": read}}]


def test_results_are_matched_to_calls() -> None:
    calls = [{"id": name, "function": {"name": name}} for name in "ab"]
    results: list[dict[str, str]] = [{}, {"tool_call_id": "b"}]
    history = [
        {"role": "assistant", "tool_calls": calls},
        *({"role": "tool", "content": "", **more} for more in results),
    ]
    found = read_chat({"messages": [*history, {"role": "tool", "content": ""}]}).messages
    assert [(message.get("tool_call_id"), message.get("name")) for message in found[1:]] == [
        ("a", "a"), ("b", "b"), (None, None),
    ]  # fmt: skip
