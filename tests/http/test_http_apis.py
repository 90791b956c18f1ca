"""Behavior common to all APIs: losing the cluster mid-response, and the URL variants of clients."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, cast

import anthropic
import ollama
import openai
import pytest
import trio

from dsdproto.registry import Role
from reference_nodes.http.apis.anthropic import Messages
from reference_nodes.http.apis.ollama import Ollama
from reference_nodes.http.apis.openai_responses import Responses
from reference_nodes.node import open_node
from tests.http.plain_requests import ask
from tests.http.servers import STANDALONE_ROLES, expected_text, start_http
from tests.support.live_nodes import TARGET, BackgroundNode, LiveCluster, VerdictGate, in_trio
from tests.support.scripted_model import write_scripted_model

HELLO: Any = [{"role": "user", "content": "hello"}]


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> LiveCluster:
    return LiveCluster.create(Path(tmp_path_factory.mktemp("testbed")))


@in_trio
async def test_every_client_sees_cluster_loss_mid_response(testbed: LiveCluster) -> None:
    async with trio.open_nursery() as nursery:
        leader = await BackgroundNode.start(nursery, testbed.config(Role.LEADER, Role.VERIFIER))
        config = testbed.config(Role.CLIENT, host=None, peers=(str(leader.node.address),))
        async with open_node(config) as node:
            server = await start_http(node)
            await node.wait_for(Role.LEADER)
            gate = VerdictGate(leader.node)
            gate.stop(40)  # Pause generation at position 40.
            errors: list[Exception] = []

            async def listen(error: type[Exception], create: Any, task_status: Any) -> None:
                stream = await create(model=TARGET, stream=True)
                with pytest.raises(error, match="could not answer") as found:
                    async for _ in stream:
                        task_status.started()
                        break
                    async for _ in stream:
                        pass
                errors.append(found.value)

            async with (
                openai.AsyncOpenAI(base_url=server.api, api_key="none", max_retries=0) as openai_client,
                anthropic.AsyncAnthropic(base_url=server.address, api_key="none", max_retries=0) as anthropic_client,
                trio.open_nursery() as listeners,
            ):
                ollama_chat = partial(ollama.AsyncClient(host=server.address).chat, options={"num_predict": 900})
                for error, create in (
                    # The first request is paused at token 40, and the others before their first token.
                    (ollama.ResponseError, partial(ollama_chat, messages=HELLO)),
                    (openai.APIError, partial(openai_client.responses.create, input="hello", max_output_tokens=900)),
                    (anthropic.APIError, partial(anthropic_client.messages.create, messages=HELLO, max_tokens=900)),
                ):
                    await listeners.start(listen, error, create)
                listeners.start_soon(leader.leave)
            assert len(errors) == 3
            gate.resume()


@in_trio
async def test_client_url_variants(testbed: LiveCluster) -> None:
    async with open_node(testbed.config(*STANDALONE_ROLES)) as node:
        server = await start_http(node, api_key="k")
        key = {"X_Api_Key": "k"}
        body = {"messages": HELLO, "max_tokens": 3}
        for path in ("/v1/messages?beta=true", "/v1/v1/messages", "/v1/messages/"):
            assert (await ask(server, "POST", path, body, **key))[2]["type"] == "message"
        assert (await ask(server, "GET", "/v1/api/tags", **key))[2]["models"][0]["model"] == TARGET
        assert (await ask(server, "HEAD", "/"))[0] == 200
        status, headers, answer = await ask(server, "POST", "/v1/messages", body, Origin="http://localhost:3000")
        assert (status, answer["error"]["type"]) == (401, "authentication_error")
        assert headers["access-control-allow-origin"] == "*"
        for path, error in (("/api/tags", "This server needs"), ("/api/push", "is not served here")):
            assert error in (await ask(server, "GET", path))[2]["error"]
        greedy = {"input": "hello", "max_output_tokens": 3, "temperature": 0}
        _, _, answer = await ask(server, "POST", "/responses", greedy, **key)
        assert answer["output"][0]["content"][0]["text"] == expected_text(3, messages=HELLO)


REASONING_TOKENS = ["<think>", "Say ", "rain.", "</think>", "\n\n\n", "It ", "rains."]


@in_trio
async def test_reasoning_is_separate_from_text(testbed: LiveCluster, tmp_path: Path) -> None:
    """Reasoning is sent back with the conversation, for templates that use it."""
    template = "{% for m in messages %}{{ m.reasoning_content }}</think>{{ m.content }}{{ eos_token }}"
    template += "{% endfor %}{{ '\n' }}"
    model = write_scripted_model(tmp_path / "thinker", REASONING_TOKENS, template)
    fields: Any = {"model": "thinker"}
    async with (
        open_node(testbed.config(*STANDALONE_ROLES, target=str(model))) as node,
        openai.AsyncOpenAI(base_url=(server := await start_http(node)).api, api_key="none") as openai_client,
        anthropic.AsyncAnthropic(base_url=server.address, api_key="none") as anthropic_client,
    ):
        async with openai_client.responses.stream(input="hello", temperature=0, **fields) as events:
            found = [event async for event in events]
            streamed = await events.get_final_response()
        whole = await openai_client.responses.create(input="hello", temperature=0, **fields)
        for response in (streamed, whole):
            assert [item.type for item in response.output] == ["reasoning", "message"]
            assert response.output_text == "It rains."
            assert response.output[0].to_dict()["content"] == [{"type": "reasoning_text", "text": "Say rain."}]
        assert "".join(event.delta for event in found if event.type == "response.reasoning_text.delta") == "Say rain."

        greedy: Any = {"messages": HELLO, "max_tokens": 99, "extra_body": {"temperature": 0}, **fields}
        greedy["thinking"] = {"type": "adaptive"}
        async with anthropic_client.messages.stream(**greedy) as stream:
            blocks = (await stream.get_final_message()).content
        for content in (blocks, (await anthropic_client.messages.create(**greedy)).content):
            thought, text = cast(list[Any], content)
            assert thought.type == "thinking" and thought.thinking == "Say rain."
            assert text.type == "text" and text.text == "It rains."

        ollama_client = ollama.AsyncClient(host=server.address)
        answer = (await ollama_client.chat("thinker", HELLO, options={"temperature": 0})).message
        assert (answer.thinking, answer.content) == ("Say rain.", "It rains.")
        parts = [
            part async for part in await ollama_client.chat("thinker", HELLO, stream=True, options={"temperature": 0})
        ]
        assert "".join(part.message.thinking or "" for part in parts) == "Say rain."
        assert "".join(part.message.content or "" for part in parts) == "It rains."
        chat = await openai_client.chat.completions.create(messages=HELLO, temperature=0, **fields)
        message: Any = chat.choices[0].message
        assert (message.reasoning_content, message.content) == ("Say rain.", "It rains.")
        within = {"extra_body": {"reasoning_format": "none"}}
        chat = await openai_client.chat.completions.create(messages=HELLO, temperature=0, **within, **fields)
        assert chat.choices[0].message.content == "<think>\nSay rain.</think>\n\nIt rains."

    follow_up = {"role": "user", "content": "again"}
    for api, body in (
        (Responses(), {"input": [*(item.to_dict() for item in whole.output), follow_up]}),
        (Messages(), {"messages": [{"role": "assistant", "content": [b.to_dict() for b in blocks]}, follow_up]}),
        (Ollama(), {"messages": [answer.model_dump(), follow_up]}),
    ):
        previous = api.read(body).messages[0]
        assert (previous["reasoning_content"], previous["content"]) == ("Say rain.", "It rains.")
