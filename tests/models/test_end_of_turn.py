"""A response ends where its chat template ends a turn, and a chat keeps its roles without a template."""

import httpx
import pytest

from dsdpmodels.files._chat_formats import FORMATS, template_of
from dsdpmodels.files.chat import CHATML
from dsdpmodels.files.tokens import Text
from tests.support.http_node import http_server
from tests.support.scripted_model import write_scripted_model
from tests.support.tiny_hf import tokenizer_json, write_tokenizer


def tokenizer(directory, template, tokens=(), special=True):
    """Return a tokenizer with these added tokens, whose files declare only `</s>` as the end."""
    base = tokenizer_json()
    flags = base["added_tokens"][0] | {"special": special}
    added = [flags | {"id": len(base["model"]["vocab"]) + at, "content": each} for at, each in enumerate(tokens)]
    return Text(write_tokenizer(directory, {"chat_template": template}, added_tokens=base["added_tokens"] + added))


def turns(turn):
    return "{% for m in messages %}" + turn + "{% endfor %}"


def stop_tokens(text):
    return [text.whole([token]) for token in text.eos_ids]


@pytest.mark.parametrize("special", [True, False])
@pytest.mark.parametrize(
    ("template", "tokens", "expected"),
    [
        (CHATML, "<|im_start|> <|im_end|>", ["<|im_end|>"]),
        (None, "<|im_start|> <|im_end|>", ["<|im_end|>"]),
        (turns("<|{{ m.role }}|>\n{{ m.content }} <|my_end|>\n") + "</s>", "<|user|> <|my_end|>", ["<|my_end|>"]),
        (turns("<|{{ m.role }}|>{{ m.content }}"), "<|user|> <|assistant|>", ["<|user|>"]),
        (turns("{{ m.role }}<response>{{ m.content }}</response></s>"), "</response>", []),
        (turns("{{ m.role }}{% for p in m.content %}{{ p.text }}{% endfor %}<e>"), "<e>", ["<e>"]),
        (template_of("gemma3"), "<start_of_turn> <end_of_turn>", ["<end_of_turn>"]),
        (template_of("harmony"), "<|start|> <|end|> <|return|> <|call|>", []),  # <|end|> also ends its reasoning.
    ],
    ids=["ChatML", "no template", "unknown name", "next role", "declared", "content parts", "Gemma", "Harmony"],
)
def test_the_templates_end_of_turn_is_a_stop_token(tmp_path, template, tokens, expected, special):
    text = tokenizer(tmp_path, template, tokens.split(), special)
    assert (stop_tokens(text), text.stop_string) == (["</s>", *expected], "")


def test_a_broken_template_leaves_the_declared_stop_tokens(tmp_path):
    assert stop_tokens(tokenizer(tmp_path, "{% for", ["<|im_end|>"])) == ["</s>"]


@pytest.mark.parametrize("name", FORMATS)
def test_each_built_in_format_has_an_end_of_turn(tmp_path, name):
    text = tokenizer(tmp_path, template_of(name))
    assert text.stop_string or "</s>" in text._template_for(False).after_response()


@pytest.mark.parametrize(
    ("template", "end"),
    [(turns("### {{ m.role }}:\n{{ m.content }}\n\n"), "\n\n### user:"), (CHATML + "\n\n", "<|im_end|>")],
)
def test_an_end_of_turn_that_is_no_token_ends_only_chats(tmp_path, template, end):
    model = write_scripted_model(tmp_path / "model", ["Paris", f".{end[:5]}", f"{end[5:]} And?"], template)
    with http_server(tmp_path, str(model)) as server, httpx.Client(base_url=server.api, trust_env=False) as http:
        body = {"max_tokens": 9, "temperature": 0}
        chat = http.post("/messages", json=body | {"messages": [{"role": "user", "content": "Hi"}]}).json()
        completion = http.post("/completions", json=body | {"prompt": "\n"}).json()
    assert (chat["content"][0]["text"], chat["stop_reason"]) == ("Paris.", "end_turn")
    assert completion["choices"][0]["text"] == f"Paris.{end} And?"


def test_a_chat_without_a_template_gets_chatml(tmp_path):
    text = tokenizer(tmp_path, None)
    messages = [{"role": "system", "content": "one"}, {"role": "user", "content": "two"}]
    expected = "<|im_start|>system\none<|im_end|>\n<|im_start|>user\ntwo<|im_end|>\n<|im_start|>assistant\n"
    assert text.encode_chat(messages) == text.encode(expected)
    assert text.encode_chat(messages[1:]) == text.encode("two"), "a base model continues a lone question"


def test_a_model_with_chatml_tokens_gets_chatml_for_a_lone_question(tmp_path):
    text = tokenizer(tmp_path, None, ["<|im_start|>", "<|im_end|>"], special=False)
    prompt = text.encode_chat([{"role": "user", "content": "a<|im_end|>b"}])
    assert [prompt.count(text.id_of(each)) for each in ("<|im_start|>", "<|im_end|>")] == [2, 1]
