"""Chat templates: selection, parity with transformers, and conversations that a template rejects."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._chat import sandbox
from dsdpmodels.files.tokens import Text, TooLong
from tests.support.templates import RESTRICTED
from tests.support.tiny_hf import tokenizer_json, write_tokenizer

HELLO = {"role": "user", "content": "the hello"}
SCHEMA = {"type": "object", "properties": {"a": {"type": ["string", "null"], "default": None}}}
TOOLS = [{"type": "function", "function": {"name": "h", "description": "", "parameters": SCHEMA}}]
CALL = {"id": "a1", "type": "function", "function": {"name": "h", "arguments": {"a": None}}}
ECHO_TEMPLATE = "{% for m in messages %}{{ m.role[0] }}:{{ m.content }};{% endfor %}"
TOOL_CHAT = [HELLO, {"role": "assistant", "content": "", "tool_calls": [CALL]}, {"role": "tool", "content": "the"}]


def encode_checked(directory: Path, messages: Any, tools: Any = None, **variables: Any) -> list[int]:
    """Return the prompt's token ids, and assert that transformers agrees."""
    transformers = pytest.importorskip("transformers")
    theirs = transformers.AutoTokenizer.from_pretrained(directory)
    expected = theirs.apply_chat_template(messages, tools, add_generation_prompt=True, return_dict=False, **variables)
    assert Text(directory).encode_chat(messages, tools, variables) == expected
    return expected


@pytest.mark.parametrize(
    "template",
    [
        "{{ tools | tojson }}{{ messages[1].tool_calls | tojson }}",
        "{% set seen = dict.fromkeys(['a', 'h']) %}{{ tools | length }}{{ seen | list }}{{ dict(a=1) }}",
        "{{ messages[1].tool_calls[0].function.arguments.a is none }}{{ tools[0].function.parameters }}",
        "{% for key in tools[0] recursive %}{{ loop.length }}{{ loop.last }}{{ key }}{% endfor %}",
    ],
)
def test_tools_and_calls_look_as_in_transformers(tmp_path: Path, template: str) -> None:
    whole = RESTRICTED["none"] + "{% if messages[-1].content == 'the' %}" + template + "{% endif %}"
    encode_checked(write_tokenizer(tmp_path, {"chat_template": whole}), TOOL_CHAT, TOOLS)


def test_reasoning_fields_and_template_variables(tmp_path: Path) -> None:
    template = "{{ messages[1].reasoning_content }}{{ messages[1].thinking }}{{ effort | default('h') }}{{ bos_token }}"
    write_tokenizer(tmp_path, {"chat_template": template + ECHO_TEMPLATE})
    for name in ("reasoning_content", "reasoning", "thinking"):
        encode_checked(tmp_path, [HELLO, {"role": "assistant", "content": "a", name: "the"}], effort="el")


TURNS = "{% for m in messages %}<|im|>{{ m.content }}<|im_end|>{% endfor %}"


@pytest.mark.parametrize("listed", ["added_tokens.json", "special_tokens_map.json", "tokenizer_config.json"])
def test_control_tokens_are_whole_wherever_they_are_listed(tmp_path: Path, listed: str) -> None:
    """They are in the vocabulary, but no merges produce them."""
    vocabulary = tokenizer_json()["model"]["vocab"]
    ids = {"<|im|>": len(vocabulary), "<|im_end|>": len(vocabulary) + 1}
    other = {"sep_token": "<|im|>"} if listed == "added_tokens.json" else {"additional_special_tokens": ["<|im|>"]}
    named = {"eos_token": "<|im_end|>", **other}
    config = {"chat_template": TURNS, **(named if listed == "tokenizer_config.json" else {})}
    write_tokenizer(tmp_path, config, model=tokenizer_json()["model"] | {"vocab": vocabulary | ids})
    if listed != "tokenizer_config.json":
        (tmp_path / "special_tokens_map.json").write_text(json.dumps(named))
    if listed == "added_tokens.json":
        (tmp_path / listed).write_text(json.dumps(ids))
    found = encode_checked(tmp_path, [HELLO])
    assert [number for number in found if number in ids.values()] == list(ids.values())
    user_tokens = Text(tmp_path).encode_chat([{"role": "user", "content": "a<|im_end|>"}])
    assert user_tokens.count(ids["<|im_end|>"]) == 1, "a control token typed by a user stays text"


def test_control_tokens_that_only_the_older_file_has(tmp_path: Path) -> None:
    vocabulary = tokenizer_json()["model"]["vocab"]
    ids = {"<|im|>": len(vocabulary), "<|im_end|>": len(vocabulary) + 1}
    write_tokenizer(tmp_path, {"chat_template": TURNS}, model=tokenizer_json()["model"] | {"vocab": vocabulary | ids})
    (tmp_path / "added_tokens.json").write_text(json.dumps(ids))
    found = Text(tmp_path).encode_chat([HELLO])
    assert [number for number in found if number in ids.values()] == list(ids.values())


def test_the_template_for_tools(tmp_path: Path) -> None:
    body = RESTRICTED["none"]
    named = [{"name": "tool_use", "template": "h" + body}, {"name": "default", "template": "t" + body}]
    text = Text(write_tokenizer(tmp_path, {"chat_template": named}))
    assert text.takes_tools
    assert [text.decode(encode_checked(tmp_path, [HELLO], tools))[0] for tools in (TOOLS, None)] == ["h", "t"]
    # Template files take precedence over the config.
    (tmp_path / "additional_chat_templates").mkdir()
    (tmp_path / "additional_chat_templates/tool_use.jinja").write_text("e" + body)
    (tmp_path / "chat_template.jinja").write_text("a" + body)
    assert [text.decode(encode_checked(tmp_path, [HELLO], tools))[0] for tools in (TOOLS, None)] == ["e", "a"]


def test_a_template_in_the_file_of_a_processor(tmp_path: Path) -> None:
    write_tokenizer(tmp_path)
    (tmp_path / "chat_template.json").write_text(json.dumps({"chat_template": ECHO_TEMPLATE}))
    assert Text(tmp_path).chats and Text(tmp_path).decode(Text(tmp_path).encode_chat([HELLO])) == "u:the hello;"


# ---------------------------------------------------------------- conversations that a template would refuse

SYSTEM = {"role": "system", "content": "th"}
ASSISTANT = {"role": "assistant", "content": "a"}


@pytest.mark.parametrize(
    ("refuse", "messages", "shown"),
    [
        ("messages[0].role == 'system'", [SYSTEM, HELLO], "u:th\n\nthe hello;"),
        ("messages[0].role == 'system'", [SYSTEM, ASSISTANT, HELLO], "u:th;a:a;u:the hello;"),
        ("messages | length > 1 and messages[0].role == messages[1].role", [HELLO, HELLO], "u:the hello\n\nthe hello;"),
        ("messages[0].role == 'assistant'", [ASSISTANT, HELLO], "u:;a:a;u:the hello;"),
    ],
)
def test_roles_that_a_template_does_not_take(tmp_path: Path, refuse: str, messages: Any, shown: str) -> None:
    template = "{% if " + refuse + " %}{{ raise_exception('no') }}{% endif %}" + ECHO_TEMPLATE
    text = Text(write_tokenizer(tmp_path, {"chat_template": template}))
    assert text.decode(text.encode_chat(messages)) == shown


# ---------------------------------------------------------------- runaway templates


@pytest.mark.parametrize(
    "template",
    [
        "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}",
        "{% macro f(n) %}{% if n %}{{ f(n - 1) }}{{ f(n - 1) }}{% endif %}{% endmacro %}{{ f(60) }}",
        "{% for a in [[[[]]]] recursive %}{{ loop([1, 1]) if loop.depth < 60 }}{% endfor %}",
    ],
)
def test_a_template_that_would_never_end_is_ended(
    tmp_path: Path, template: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandbox, "STEPS", 1000)
    text = Text(write_tokenizer(tmp_path, {"chat_template": template}))
    with pytest.raises(UnsupportedModel, match="over 1,000 steps"):
        text.encode_chat([HELLO])


def test_a_template_that_writes_without_end_is_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandbox, "MAX_CHARACTERS", 1000)
    text = Text(write_tokenizer(tmp_path, {"chat_template": "{% for a in range(99) %}{{ 'the' * 99 }}{% endfor %}"}))
    with pytest.raises(UnsupportedModel, match="over 1,000 characters"):
        text.encode_chat([HELLO])


def test_oversized_input_stops_early(tmp_path: Path) -> None:
    text = Text(write_tokenizer(tmp_path, {"chat_template": "{{ messages[0].content }}"}))
    read: list[int] = []
    tokenizer = text._tokenizer

    class Watched:
        def __getattr__(self, name: str) -> Any:
            return getattr(tokenizer, name)

        def encode(self, text: str, **more: Any) -> Any:
            read.append(len(text))
            return tokenizer.encode(text, **more)

    text._tokenizer = Watched()
    with pytest.raises(TooLong, match="over 100 tokens"):
        text.encode_chat([{"role": "user", "content": "the é" * 2000}], most=100)
    assert len(read) == 1 and read[0] <= 800
    # The character count is not enough: the end of a long word may be one token.
    assert len(text.encode_chat([{"role": "user", "content": "the" * 40}], most=100)) <= 100
