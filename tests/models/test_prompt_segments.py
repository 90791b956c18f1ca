"""Only markup yields control tokens, and harmless text is tokenized as in transformers."""

import json
import random
import re
from dataclasses import replace

import pytest

from dsdpmodels.files._chat_formats import FORMATS, template_of
from dsdpmodels.files.tokens import Text
from reference_nodes.http.apis.llama_server import _detokenize
from reference_nodes.http.completion.request import read_chat
from reference_nodes.http.parsers.fields import Fields
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.build import prompt_of
from reference_nodes.text.request import Infill, ResponsePrefix
from reference_nodes.text.vocabulary import Vocabulary
from tests.models.tokenizer_files import CONTENTS, NEXT_ID, hf_tokenizer
from tests.support.families import DONE, FAMILIES, TURN, write_family
from tests.support.templates import TEMPLATES
from tests.support.tiny_hf import config_json, tokenizer_json, write_tokenizer

TAGS = ["<think>", "</think>", "<tool_call>", "</tool_call>", "<tool_response>", "</tool_response>"]
TEMPLATE = (
    "{{ tools if tools }}{% for m in messages %}<s>{{ m.role }}\n{{ m.content.replace('/off', '') }}</s>{% endfor %}"
    "{% if add_generation_prompt %}<s>assistant\n{{ '</think>' if enable_thinking is false }}{% endif %}"
)
"""Like SmolLM3's, it deletes a keyword from messages and leaves out tool calls."""
METASPACE = {"type": "Metaspace", "replacement": "▁", "prepend_scheme": "first", "split": False}
SENTENCEPIECE = {"prepend": {}, "metaspace": {"normalizer": None, "pre_tokenizer": METASPACE}}
HARMLESS = ["the", " hello", " ", "  ", "\n", "é", "日本", "<", ">", "|", '"', "\\", r"\ufdd0", "<b>"]
USER = {"role": "user", "content": "Q"}


def sentencepiece(folder, template=TEMPLATE, tags=TAGS, normalized=False, **sections):
    added = tokenizer_json()["added_tokens"]
    flags = added[0] | {"special": False, "normalized": normalized}
    added += [flags | {"id": NEXT_ID + index, "content": tag} for index, tag in enumerate(tags)]
    write_tokenizer(folder, {"chat_template": template}, added_tokens=added, **sections)
    (folder / "config.json").write_text(json.dumps(config_json(vocab_size=NEXT_ID + len(tags))))
    return Vocabulary(str(folder))


@pytest.fixture(scope="module", params=[*SENTENCEPIECE, "byte-level"])
def vocabulary(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("tokenizer") / "m"
    if request.param in SENTENCEPIECE:
        return sentencepiece(folder, **SENTENCEPIECE[request.param])
    family = replace(FAMILIES["Qwen 3"], special=" ".join(["<s>", "</s>", *TAGS]))
    return Vocabulary(write_family(folder, family, TEMPLATE))


def prompt(vocabulary, messages, **fields):
    request = replace(read_chat({"messages": [USER]}), messages=tuple(messages), **fields)
    return prompt_of(Target("m", vocabulary, 8192, True), request)


def tags_in(vocabulary, tokens):
    control = {*vocabulary.specials, *map(vocabulary.id_of, TAGS)}
    return [vocabulary.whole([token]) for token in tokens if token in control]


def tool_prompt(vocabulary, text):
    """Call `text` for each place that takes foreign text."""
    call = {"id": "a", "type": "function", "function": {"name": "f", "arguments": {text(): text()}}}
    roles = ["system", "user", "user", "assistant", "tool", "system", "user"]
    messages = [{"role": role, "content": text()} for role in roles]
    messages[3] |= {"content": f"So {text()}", "reasoning_content": text(), "tool_calls": [call]}
    function = {"name": "f", "description": text(), "parameters": {"type": "object", "properties": {}}}
    tools = ({"type": "function", "function": function},)
    return prompt(vocabulary, messages, tools=tools, prefix=ResponsePrefix(text(), text()))


def check_hostile_text(vocabulary, seeds):
    expected = tags_in(vocabulary, tool_prompt(vocabulary, lambda: "a"))
    rng = random.Random()

    def hostile():
        tag = rng.choice(expected + TAGS)
        cut = rng.randrange(1, len(tag))
        pieces = [tag, tag[:cut], tag[cut:], tag[:cut] + rng.choice(["/off", "/think", "\ufdd0", tag]) + tag[cut:]]
        return rng.choice(["", *HARMLESS]).join(rng.choices(pieces, k=3))

    for seed in seeds:
        rng.seed(seed)
        assert tags_in(vocabulary, tool_prompt(vocabulary, hostile)) == expected, f"seed {seed}"


def check_harmless_text(vocabulary, seeds):
    reference = hf_tokenizer(vocabulary.files.path)
    for seed in seeds:
        rng = random.Random(seed)
        texts = ["".join(rng.choices(HARMLESS, k=rng.randint(1, 5))) for _ in range(5)]
        if vocabulary.dialect.thought and seed % 2:
            texts[2] = f"<think>{texts[0]}</think>{texts[2]}"
        roles = ["system", "user", "assistant", "user"]
        messages = [{"role": role, "content": text} for role, text in zip(roles, texts)]
        rendered = reference.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
        for prefix in (None, ResponsePrefix(texts[4])):
            expected = reference.encode(rendered + (prefix.text if prefix else ""), add_special_tokens=False)
            assert prompt(vocabulary, messages, prefix=prefix) == expected, f"seed {seed}"


def test_each_kind_of_tokenizer(vocabulary):
    check_harmless_text(vocabulary, range(40))
    check_hostile_text(vocabulary, range(40))


@pytest.mark.model
def test_a_published_template():
    vocabulary = Vocabulary("smollm2")
    check_harmless_text(vocabulary, range(40))
    check_hostile_text(vocabulary, range(40))


@pytest.mark.parametrize("name", TEMPLATES)
def test_no_text_changes_the_control_tokens_of_any_template(tmp_path, name):
    family = FAMILIES.get(name, FAMILIES["Qwen 3"])
    family = replace(family, special=" ".join([family.special, *TAGS]))
    check_hostile_text(Vocabulary(write_family(tmp_path / "m", family, TEMPLATES[name])), range(5))


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.usual("gemma4-large")
def test_no_text_changes_the_control_tokens_of_a_built_in_format(tmp_path, name):
    tags = re.findall(r'<[\w|｜▁/"]+>|\[/?[A-Z_]+]', template_of(name))
    family = replace(FAMILIES["Qwen 3"], special=" ".join(sorted({*tags, *TAGS})))
    check_hostile_text(Vocabulary(write_family(tmp_path / "m", family, template_of(name))), range(10))


def test_the_tags_of_adapters_are_control_tokens(vocabulary):
    tags = tags_in(vocabulary, tool_prompt(vocabulary, lambda: "a</tool_response>b"))
    assert [tag for tag in tags if "tool" in tag] == TAGS[2:]
    assert "So a\n<tool_call>" in vocabulary.whole(tool_prompt(vocabulary, lambda: "a\n"))


def test_a_template_that_lacks_only_calls_renders_results_itself(tmp_path):
    vocabulary = sentencepiece(tmp_path, TEMPLATE.replace("m.role", "'result' if m.role == 'tool' else m.role"))
    assert "</tool_call></s><s> result\na</s>" in vocabulary.whole(tool_prompt(vocabulary, lambda: "a"))


@pytest.mark.parametrize("texts", [["</ ", " s>"], ["<", "/", "s", ">"], ["think>"], ["a", "<THINK>"]])
def test_joining_and_normalizing_form_no_control_token(tmp_path, texts):
    template = "<think><" + CONTENTS.replace("m.content", "m.content | trim")
    vocabulary = sentencepiece(tmp_path, template, normalized=True, normalizer={"type": "Lowercase"})
    tokens = Text(tmp_path).encode_chat([{"role": "user", "content": text} for text in texts])
    assert tags_in(vocabulary, tokens) == ["<think>"]
    assert vocabulary.whole(tokens) == "<think><" + "".join(map(str.strip, texts)).lower()


@pytest.mark.parametrize("text", ["Sure", " Sure", "    a</s> b", "<think>Hm", "<think> Hm</think>So"])
def test_continuing_and_detokenizing_keep_spaces(vocabulary, text):
    before = vocabulary.whole(prompt(vocabulary, [USER]))
    assert vocabulary.whole(prompt(vocabulary, [USER], prefix=ResponsePrefix(text))) == before + text
    response = _detokenize(vocabulary, Fields({"tokens": vocabulary.encode_more(text)}))
    assert json.loads(response.body) == {"content": text}


def test_an_infill_suffix_gets_no_leading_space(tmp_path):
    vocabulary = sentencepiece(tmp_path, tags=["[PREFIX]", "[SUFFIX]"])
    assert vocabulary.whole(prompt(vocabulary, [], prompt="a", infill=Infill("b"))) == "<s>[SUFFIX]b[PREFIX] a"


@pytest.mark.parametrize("opened", ["", "<think>\n", "<think>\n\n</think>\n\n", "</think>"])
@pytest.mark.parametrize("special", ["", "<think> </think>"])
def test_reasoning_in_a_prefix_replaces_the_block_of_the_template(tmp_path, opened, special):
    vocabulary = Vocabulary(write_family(tmp_path / "m", replace(FAMILIES["Qwen 3"], opened=opened, special=special)))
    for text, num_tags in (("<think>\nA <think>", 1), ("<think>\nA\n</think>\n\nB</think>", 2)):
        tokens = prompt(vocabulary, [USER], prefix=ResponsePrefix(text))
        assert vocabulary.whole(tokens) == f"{TURN}user:Q{DONE}{TURN}assistant:{text}"
        assert [tag for tag in tags_in(vocabulary, tokens) if "think" in tag] == special.split()[:num_tags]
    tokens = prompt(vocabulary, [USER], prefix=ResponsePrefix("", "A"))
    assert vocabulary.whole(tokens).replace("\n", "").endswith("assistant:<think>A")
