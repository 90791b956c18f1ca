"""History never blocks a chat, whatever attachments it holds, and removing metadata never removes instructions."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
import trio

from reference_nodes.http.base.asgi import MAX_BODY
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.base.spooled_body import SpooledBody
from tests.http.parsers import parse_request

CHAT_APIS = {"chat": "messages", "responses": "input", "messages": "messages", "ollama": "messages"}
HELLO = {"role": "user", "content": "Hello."}
ANSWER = {"role": "assistant", "content": "No."}
ATTACHMENTS = [
    {"type": "file", "file": {"filename": "a.pdf", "file_data": "data:application/pdf;base64,DATA"}},
    {"type": "input_file", "file_data": "DATA"},
    {"type": "document", "source": {"type": "base64", "media_type": "application/pdf", "data": "DATA"}},
    {"type": "input_audio", "input_audio": {"data": "DATA", "format": "wav"}},
    {"type": "video_url", "video_url": {"url": "data:video/mp4;base64,DATA"}},
    {"type": "image", "data": "DATA", "mimeType": "image/png"},
]


def text(value):
    return {"type": "text", "text": value}


def tool_result(api, content):
    if api == "messages":
        return {"role": "user", "content": [{"type": "tool_result", "content": content}]}
    if api == "responses":
        return {"type": "function_call_output", "output": content}
    return {"role": "tool", "content": content}


def parse(api, *messages):
    return parse_request(api, **{CHAT_APIS[api]: list(messages)})


def parse_large(api, *messages):
    with closing(SpooledBody()) as body:
        trio.run(body.write, json.dumps(messages).encode().replace(b"DATA", b"A" * (MAX_BODY + 4)))
        return body.parse(lambda data: parse(api, *json.loads(data)))[0]


@pytest.mark.parametrize("api", CHAT_APIS)
@pytest.mark.parametrize("part", ATTACHMENTS, ids=lambda part: part["type"])
def test_attachment_fails_only_the_current_question(api, part):
    question = {"role": "user", "content": [part, text("Read it.")]}
    for current in ([question], [{"role": "user", "content": [part]}, HELLO]):
        with pytest.raises(ApiError) as raised:
            parse(api, *current)
        assert raised.value.param.startswith(f"{CHAT_APIS[api]}[0].content[0].")
    for history in ([question, ANSWER], [question], [tool_result(api, question["content"])]):
        request = parse_large(api, *history, HELLO)
        assert request.messages[0]["content"] == f"[{part['type']}]\nRead it."
        (ignored,) = request.ignored
        assert ignored.startswith(f"{CHAT_APIS[api]}[0]") and ignored.endswith(f":{part['type']}")
    generated = parse_large(api, HELLO, question | {"role": "assistant"}, HELLO)
    assert generated.ignored == (f"{CHAT_APIS[api]}[1].content[0]:{part['type']}",)


def test_only_ignored_data_is_exempt_from_the_size_limit():
    for field in ("files", "experimental_attachments"):
        assert parse_large("chat", HELLO | {field: [{"url": "DATA"}]}, HELLO).ignored == (f"messages[0].{field}",)
    assert parse_large("responses", {"type": "image_generation_call", "result": "DATA"}, HELLO).messages == (HELLO,)
    with pytest.raises(ApiError) as raised:
        parse_large("chat", {"role": "user", "content": "DATA"}, HELLO)
    assert raised.value.status == 413


def test_document_keeps_its_text_around_an_attachment():
    document = {"type": "document", "source": {"type": "content", "content": [text("One."), ATTACHMENTS[0]]}}
    assert parse("messages", tool_result("messages", [document])).messages[0]["content"] == "One.\n[file]"


@pytest.mark.parametrize("api", CHAT_APIS)
def test_only_the_attribution_is_removed(api):
    line = "x-anthropic-billing-header: cc_version=2.1.0; cc_entrypoint=cli; cch=00001;"
    rules = "Be brief; use x=1;\nBe kind."
    expected = ({"role": "system", "content": rules}, HELLO)
    joined = [line + separator + rules for separator in ("\n", "\r\n", "\n\n", " ", "")]
    for content in (*joined, rules.replace("\n", f"\n{line}\n"), [text(line), text(rules)], [text(rules), text(line)]):
        assert parse(api, {"role": "system", "content": content}, HELLO).messages == expected
    assert parse_request(api, system=joined[0]).messages[0] == expected[0]
    assert parse(api, {"role": "system", "content": line}, HELLO).messages == (HELLO,)
    quoted = ({"role": "system", "content": f"Explain {line}"}, {"role": "user", "content": line})
    assert parse(api, *quoted).messages == quoted
