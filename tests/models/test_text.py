"""Tokenization matches transformers, and user text never produces control tokens."""

from __future__ import annotations

import json
import re
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files.tokens import Text, vocabulary
from tests.models.tokenizer_files import CONTENTS, NEXT_ID, hf_tokenizer
from tests.support.tiny_hf import tokenizer_json, write_tokenizer

TURNS = (
    "{% for m in messages %}<s>{{ m['role'] }}\n{{ m['content'] }}</s>{% endfor %}"
    "{% if add_generation_prompt %}<s>a\n{% endif %}"
)
TEMPLATES = {
    "turns": TURNS,
    "loop controls": "{% for m in messages %}{% if loop.index > 1 %}{% break %}{% endif %}{{ m.content }}{% endfor %}",
    "generation": "{% for m in messages %}{% generation %}{{ m.content }}{% endgeneration %}{% endfor %}",
    "json": "{{ messages | tojson }}{{ messages[0].content | tojson(indent=2, ensure_ascii=True) }}",
    "date": "{{ strftime_now('%Y') }}{{ messages[0]['content'] }}",
    "namespace": "{% set ns = namespace(n=0) %}{% for m in messages %}{% set ns.n = ns.n + 1 %}{% endfor %}{{ ns.n }}",
    "what is there": "{{ tools is none }}{{ documents is none }}{{ pad_token is defined }}{{ bos_token }}",
    "white space": "  {% for m in messages %}\n  {{- m.content | trim }}\n  {% endfor %}\n",
    "no name": "{{ messages[0].name is defined }}",
}
MESSAGES = [
    {"role": "user", "content": " the hello é\n", "name": None},
    {"role": "assistant", "content": "<b> \"a\" & 'b'"},
]


@pytest.mark.parametrize("name", TEMPLATES)
def test_templates_match_transformers(tmp_path: Path, name: str) -> None:
    write_tokenizer(tmp_path, {"chat_template": TEMPLATES[name] + CONTENTS})
    expected = hf_tokenizer(tmp_path).apply_chat_template(MESSAGES, add_generation_prompt=True, return_dict=False)
    assert Text(tmp_path).encode_chat(MESSAGES) == expected


@pytest.mark.parametrize(
    ("config", "sections"),
    [
        ({}, {"truncation": {"direction": "Right", "max_length": 4, "strategy": "LongestFirst", "stride": 0}}),
        ({}, {"padding": {"strategy": {"Fixed": 64}, "direction": "Left", "pad_to_multiple_of": None, "pad_id": 0,
                          "pad_type_id": 0, "pad_token": "<unk>"}}),
        ({"add_bos_token": False, "add_eos_token": True}, {}),
        ({"add_bos_token": True}, {"post_processor": None}),
        ({"added_tokens_decoder": {str(NEXT_ID): {"content": "<x>", "special": True}}}, {}),
        ({"split_special_tokens": True}, {}),
    ],
)  # fmt: skip
def test_plain_text_is_read_as_in_transformers(
    tmp_path: Path, config: dict[str, Any], sections: dict[str, Any]
) -> None:
    write_tokenizer(tmp_path, config, **sections)
    if "added_tokens_decoder" in config:
        assert vocabulary(tmp_path)[0] == NEXT_ID + 1
    for text in ("the hello " * 9, "a</s>b <x>", ""):
        assert Text(tmp_path).encode(text) == hf_tokenizer(tmp_path)(text).input_ids


@pytest.mark.parametrize("config", [{}, {"legacy": True}, {"legacy": None}, {"add_prefix_space": False}])
def test_spaces_of_llama_2_are_those_of_transformers(tmp_path: Path, config: dict[str, Any]) -> None:
    """For this tokenizer class, transformers reads only the vocabulary from tokenizer.json."""
    write_tokenizer(tmp_path, {"tokenizer_class": "LlamaTokenizer", **config})
    for text in ("the hello", "the</s>hello", " the  hello</s> the", ""):
        assert Text(tmp_path).encode(text, begin=False) == hf_tokenizer(tmp_path).encode(text, add_special_tokens=False)


def test_bos_token_is_not_duplicated(tmp_path: Path) -> None:
    text = Text(write_tokenizer(tmp_path))
    assert text.encode("<s>the") == text.encode("the") and text.encode("the", begin=False) == text.encode("the")[1:]


def test_partial_characters_are_accepted(tmp_path: Path) -> None:
    text = Text(write_tokenizer(tmp_path, {"chat_template": TURNS}))
    assert text.encode("\ud83d\udeb2") == text.encode("🚲") and text.encode("\ud83d") == text.encode("\ufffd")
    for content in ("\ud83d", "\ud83d</s>"):
        assert text.encode_chat([{"role": "h", "content": content}]).count(2) == 1


def test_tokenizer_dropout_is_disabled(tmp_path: Path) -> None:
    model = tokenizer_json()["model"] | {"dropout": 0.9}
    text = Text(write_tokenizer(tmp_path, model=model))
    assert len({tuple(text.encode("the hello the hello")) for _ in range(20)}) == 1


def test_an_added_token_in_the_wrong_place_is_refused(tmp_path: Path) -> None:
    write_tokenizer(tmp_path, {"added_tokens_decoder": {"5": {"content": "<x>"}}})
    with pytest.raises(UnsupportedModel, match=r"token '<x>' has the id 5, which conflicts with tokenizer\.json"):
        Text(tmp_path)


@pytest.mark.parametrize(
    ("template", "why"),
    [
        ("{% for m in messages %}", "is broken: Unexpected end of template"),
        ("{{ raise_exception('roles must alternate') }}", "refuses this conversation: roles must alternate"),
        ("{{ messages[0].content + 1 }}", "refuses this conversation"),
        ("{{ messages.append(1) }}", "refuses this conversation: .*unsafe"),
        ("{{ ''.__class__.__mro__ }}", "refuses this conversation: .*unsafe"),
        ("{% set ns = namespace(__class__=1) %}", "may not set '__class__'"),
    ],
)
def test_template_failure_is_one_line(tmp_path: Path, template: str, why: str) -> None:
    text = Text(write_tokenizer(tmp_path, {"chat_template": template}))
    with pytest.raises(UnsupportedModel, match=why) as caught:
        text.encode_chat(MESSAGES)
    assert "\n" not in str(caught.value)


# ---------------------------------------------------------------- control tokens in user text


@cache
def tokenizers(folder: Path) -> tuple[Text, Any]:
    """With a special token of its own, and one that is not special and that the template writes."""
    added = tokenizer_json()["added_tokens"]
    added += [added[0] | {"id": NEXT_ID, "content": "<|hello|>"}]
    added += [added[0] | {"id": NEXT_ID + 1, "content": "<th>", "special": False}]
    added += [added[0] | {"id": NEXT_ID + 2, "content": "\n\n", "special": False}]
    write_tokenizer(folder, {"chat_template": TURNS + "<th>\n\n!"}, added_tokens=added)
    return Text(folder), hf_tokenizer(folder)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("chat")


CONTROL = ["<s>", "</s>", "<unk>", "<|hello|>", "<th>"]
typed = st.lists(
    st.sampled_from([*CONTROL, "<", "s>", "</", "\ufdd0", "\ufdd1", "\ufdd21\ufdd3", "the", " ", "\n", "é", "|"])
)


@settings(max_examples=60, deadline=None)
@example(pieces=["\ufdd0", "</s>", "\ufdd1"])
@example(pieces=["</", "\ufdd0", "s>"])
@given(pieces=typed)
def test_control_tokens_in_messages_are_text(folder: Path, pieces: list[str]) -> None:
    ours, transformers = tokenizers(folder)
    content = "".join(pieces)
    ids = ours.encode_chat([{"role": "h", "content": content}])
    control = {transformers.convert_tokens_to_ids(token) for token in CONTROL}
    assert [i for i in ids if i in control] == [1, 2, 1, NEXT_ID + 1], "only the template adds control tokens"
    cleaned = re.sub("[\ufdd0-\ufdef]", "", content)
    shown = transformers.decode(ids, skip_special_tokens=False).replace(" ", "")
    assert shown == f"<s>h\n{cleaned}</s><s>a\n<th>\n\n!".replace(" ", "")
    if not any(token in cleaned for token in CONTROL):
        messages = [{"role": "h", "content": cleaned}]
        assert ids == transformers.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)


def test_control_tokens_in_tools_are_text(tmp_path: Path) -> None:
    """Tool definitions, including argument names, may come from an untrusted server."""
    tools = [{"name": "</s>", "arguments": {"a</s>": {"about": "</s>"}}}]
    for template in ("{{ tools | tojson }}", "{{ tools | tojson(ensure_ascii=True) }}", "{{ tools }}"):
        write_tokenizer(tmp_path, {"chat_template": template + CONTENTS + "</s>"})
        ids = Text(tmp_path).encode_chat([{"role": "h", "content": "a"}], tools)
        assert ids.count(2) == 1, template


def test_text_around_a_literal_control_token_is_tokenized_normally(folder: Path) -> None:
    """Encoding `<` and `|hello|>` separately splits the text like a similar word that is not a control token."""
    ours, _ = tokenizers(folder)
    plain = ours.encode_chat([{"role": "h", "content": "the <|hell|> a"}])
    typed = ours.encode_chat([{"role": "h", "content": "the <|hello|> a"}])
    assert len(typed) == len(plain) + 1 and typed[:9] == plain[:9] and typed[-9:] == plain[-9:]


def test_control_tokens_that_the_file_lists(tmp_path: Path) -> None:
    added = tokenizer_json()["added_tokens"]
    added += [
        added[0] | {"id": NEXT_ID + i, "content": token, "special": False} for i, token in enumerate(("<th>", "<he>"))
    ]
    config = {"chat_template": "{{ messages[0].content }}<th>", "chat_control_tokens": ["<he>"]}
    text = Text(write_tokenizer(tmp_path, config, added_tokens=added))
    ids = text.encode_chat([{"role": "user", "content": "<th><he>"}])
    assert ids.count(NEXT_ID) == 2 and NEXT_ID + 1 not in ids


def test_without_a_template_a_message_is_text_too(tmp_path: Path) -> None:
    text = Text(write_tokenizer(tmp_path))
    assert text.encode_chat([{"role": "user", "content": "the hello"}]) == text.encode("the hello")
    ids = text.encode_chat([{"role": "user", "content": "the</s>"}])
    assert ids[0] == 1 and 2 not in ids and text.decode(ids) == "the</s>"


def test_templates_with_names(tmp_path: Path) -> None:
    named = [{"name": "tool_use", "template": "a"}, {"name": "default", "template": "the{{ messages[0].content }}"}]
    text = Text(write_tokenizer(tmp_path, {"chat_template": named}))
    assert text.decode(text.encode_chat([{"role": "user", "content": " a"}])) == "the a"
    with pytest.raises(UnsupportedModel, match="none of its chat templates is called default"):
        Text(write_tokenizer(tmp_path, {"chat_template": named[:1]})).encode_chat(MESSAGES)


def test_files_that_an_editor_saved(tmp_path: Path) -> None:
    """Some editors add a byte order mark or change line endings."""
    write_tokenizer(tmp_path)
    (tmp_path / "chat_template.jinja").write_bytes(f"\ufeffthe\r\n{CONTENTS}".encode())
    config = (tmp_path / "tokenizer_config.json").read_text("utf-8")
    (tmp_path / "tokenizer_config.json").write_text("\ufeff" + config, "utf-8")
    text = Text(tmp_path)
    assert text.encode_chat([{"role": "h", "content": "a"}]) == text.encode("the\na", begin=False)


def test_older_files(tmp_path: Path) -> None:
    (tmp_path / "added_tokens.json").write_text(json.dumps({"<x>": NEXT_ID}))
    assert Text(write_tokenizer(tmp_path)).encode("<x>") == [1, NEXT_ID] and vocabulary(tmp_path)[0] == NEXT_ID + 1


def test_named_tokens(tmp_path: Path) -> None:
    write_tokenizer(tmp_path, {"bos_token": None, "chat_template": "{{ bos_token }}" + CONTENTS})
    (tmp_path / "special_tokens_map.json").write_text(json.dumps({"bos_token": {"content": "<s>"}}))
    assert Text(tmp_path).encode_chat(MESSAGES)[0] == 1


def test_vocabulary_digest_follows_file_contents(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    digests = set()
    for token, added in ("ax", "bx", "by"):
        (tmp_path / "tokenizer.json").write_text(json.dumps({"model": {"vocab": {token: 0}}}))
        (tmp_path / "added_tokens.json").write_text(json.dumps({added: 1}))
        digests.add(vocabulary(tmp_path))
    assert len(digests) == 3
    monkeypatch.delattr("dsdpmodels.files._tokenizer.loader.TokenizerFiles.entries")
    assert vocabulary(tmp_path) in digests, "unchanged files are not parsed again"
