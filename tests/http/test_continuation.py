"""Continuing a final assistant message, the `thinking` role, and reasoning that follows text."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reference_nodes.http.parsers.history import read_messages
from reference_nodes.text.parsing import THOUGHTS, Reader
from reference_nodes.text.parsing.cursor import TAG
from tests.http.official_clients import by_chat, by_messages, by_ollama, by_responses, clients_of
from tests.nodes.text.spans import split_reasoning
from tests.support.families import DONE, FAMILIES, TURN
from tests.support.random_responses import QUESTION

CHAT = "/v1/chat/completions"
PARTIAL = {"role": "assistant", "content": "One, two,"}
PROMPT = f"{TURN}user:{QUESTION['content']}{DONE}{TURN}assistant:"


@pytest.fixture(scope="module")
def gemma(tmp_path_factory):
    with clients_of(tmp_path_factory.mktemp("gemma"), FAMILIES["Gemma 4"]) as clients:
        yield clients


def last_prompt(clients):
    """Return the decoded text of the last prompt that the mock model received."""
    return clients.model.vocabulary.whole(clients.model.target.prompt)


@pytest.mark.parametrize(
    ("path", "message", "fields"),
    [
        ("/api/chat", PARTIAL, {}),
        ("/v1/messages", PARTIAL, {}),
        (CHAT, PARTIAL, {"continue_final_message": True, "add_generation_prompt": False}),
        (CHAT, PARTIAL | {"prefix": True}, {}),
    ],
)
def test_each_api_returns_only_the_continuation(gemma, path, message, fields):
    gemma.model.set_response(f" three{DONE}")
    response = gemma.http.post(path, json={"messages": [QUESTION, message], "stream": False, **fields})
    assert ':" three"' in response.text
    assert last_prompt(gemma) == f"{PROMPT}One, two,"


def test_chat_completions_start_a_new_message_by_default(gemma):
    gemma.model.set_response(DONE)
    gemma.post(CHAT, {"messages": [QUESTION, PARTIAL]})
    assert last_prompt(gemma) == f"{PROMPT}One, two,{DONE}{TURN}assistant:"


@pytest.mark.parametrize(
    ("field", "tag"), [("thinking", ""), ("content", "<think>\n"), ("content", "<|channel>thought\n")]
)
def test_reasoning_is_continued_until_the_text_starts(gemma, field, tag):
    gemma.model.set_response(f" so.\n<channel|>Yes.{DONE}")
    message = gemma.ollama.chat("m", [QUESTION, {"role": "assistant", field: f"{tag}Clouds, and"}]).message
    assert (message.thinking, message.content) == (" so.", "Yes.")
    assert last_prompt(gemma) == f"{PROMPT}<|channel>thought\nClouds, and"


def test_continued_inline_reasoning_has_one_opening_tag(gemma):
    gemma.model.set_response(f" so.\n<channel|>Yes.{DONE}")
    partial = {"role": "assistant", "content": "<think>\nClouds, and", "prefix": True}
    response = gemma.post(CHAT, {"messages": [QUESTION, partial], "reasoning_format": "none"})
    assert response["choices"][0]["message"]["content"] == " so.</think>\n\nYes."


def test_a_continuation_can_call_a_tool(gemma):
    gemma.model.set_response(f" wait.<|tool_call>call:count{{}}<tool_call|>{DONE}")
    tools = [{"type": "function", "function": {"name": "count"}}]
    message = gemma.ollama.chat("m", [QUESTION, PARTIAL], tools=tools).message
    assert (message.content, message.tool_calls[0].function.name) == (" wait.", "count")


def test_control_tokens_in_a_partial_response_stay_text(gemma):
    gemma.model.set_response(DONE)
    gemma.ollama.chat("m", [QUESTION, {"role": "assistant", "content": TURN, "thinking": TURN}])
    assert last_prompt(gemma).count(TURN) == 4
    assert gemma.model.target.prompt.count(gemma.model.vocabulary.id_of(TURN)) == 2


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"messages": [PARTIAL, QUESTION]}, "messages[1]"),
        ({"messages": [QUESTION, PARTIAL | {"tool_calls": [{}]}]}, "messages[1]"),
        ({"messages": [QUESTION, PARTIAL | {"content": "~" * 4096}]}, "messages"),
        ({"add_generation_prompt": True}, "add_generation_prompt"),
        ({"response_format": {"type": "json_object"}}, "response_format"),
    ],
)
def test_an_impossible_continuation_is_rejected(gemma, fields, param):
    response = gemma.http.post(CHAT, json={"messages": [QUESTION, PARTIAL], "continue_final_message": True, **fields})
    assert (response.status_code, response.json()["error"]["param"]) == (400, param)


def test_a_thinking_message_is_the_reasoning_of_the_next_response(gemma):
    gemma.model.set_response(DONE)
    gemma.ollama.chat("m", [QUESTION, {"role": "thinking", "content": "Hm."}, PARTIAL, QUESTION])
    assert last_prompt(gemma) == f"{PROMPT}<|channel>thought\nHm.\n<channel|>One, two,{DONE}{PROMPT}"


@given(st.lists(st.sampled_from(["user", "assistant", "thinking"]), max_size=8))
def test_thinking_messages_keep_their_order(roles):
    messages = read_messages([{"role": role, "content": str(index)} for index, role in enumerate(roles)])
    texts = [message.get(field, "") for message in messages for field in ("reasoning_content", "content")]
    assert " ".join(texts).split() == [str(index) for index in range(len(roles))]
    assert all(message["role"] == "assistant" for message in messages if "reasoning_content" in message)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("read", [by_chat, by_responses, by_messages, by_ollama])
def test_reasoning_after_text_in_each_api(gemma, read, stream):
    gemma.model.set_response(f"Well. <|channel>thought\nHm.<channel|>Yes.{DONE}")
    assert read(gemma, [], stream) == ("Hm.", "Well. Yes.", [])


@pytest.mark.parametrize("form", [form for form in THOUGHTS if TAG.match(form.begin)], ids=lambda form: form.begin)
@pytest.mark.parametrize("special", [False, True])
def test_only_a_special_token_opens_reasoning_after_text(form, special):
    token = TAG.match(form.begin)[0]
    reader = Reader([form], specials=[token])
    spans = reader.push("".join(form.words[:1]) + "Well. ")
    spans += reader.push(token, special)
    spans += reader.push(form.begin.removeprefix(token) + "Hm.")
    spans += reader.finish()
    assert split_reasoning(spans) == (("Hm.", "Well. ") if special else ("", f"Well. {form.begin}Hm."))
