"""Small chat templates with each model family's reasoning and tool call format, and a scripted target.

The templates are independent of the parser's format table.
"""

from __future__ import annotations

import json
import random
import re
from collections.abc import Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

from dsdpmodels.base import Counters, NumericProfile, TreeRequest
from dsdpmodels.files._tokenizer.token_bytes import BYTES
from reference_nodes.http import HttpSide
from reference_nodes.runtime import offers
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.http_node import http_server
from tests.support.tiny_hf import config_json, random_tensors

TURN, DONE = "<|turn|>", "<|done|>"
# Each @NAME is replaced by the Family field of that name.
SKELETON = (
    "{% macro gemma(v) %}{% if v is string %}<|\"|>{{ v }}<|\"|>{% elif v is mapping %}{{ '{' }}"
    "{% for k, x in v|dictsort %}{{ k }}:{{ gemma(x) }}{{ ',' if not loop.last }}{% endfor %}}"
    "{% elif v is sequence %}[{% for x in v %}{{ gemma(x) }}{{ ',' if not loop.last }}{% endfor %}]"
    "{% else %}{{ v|tojson }}{% endif %}{% endmacro %}"
    "{% if tools %}<|turn|>tools {{ tools|tojson }}{% endif %}"
    "{% for m in messages %}<|turn|>{{ m.role }}:{% if m.role != 'assistant' %}{{ m.content }}{% else %}"
    "{% if m.reasoning_content %}@THOUGHT{% endif %}{% if m.content %}@WORDS{% endif %}"
    "{% if m.tool_calls %}@OPENING{% for c in m.tool_calls %}"
    "{% set name, args = c.function.name, c.function.arguments %}"
    "@CALL{% if not loop.last %}@BETWEEN{% endif %}{% endfor %}@CLOSING{% endif %}{% endif %}<|done|>{% endfor %}"
    "<|turn|>assistant:@OPENED"
)
REASONING, JSON = "{{ m.reasoning_content }}", "{{ args|tojson }}"
UNQUOTED_VALUE = "{{ v if v is string else v|tojson }}"
JSON_CALL = '{"name": "{{ name }}", "arguments": {{ args|tojson }}}'


def for_each_argument(one: str) -> str:
    return "{% for k, v in args.items() %}" + one + "{% endfor %}"


@dataclass(frozen=True)
class Family:
    """The Jinja fragments that make up a model family's chat template.

    :param form: the name of the tool call format that the parser should detect.
    :param call: one tool call.
    :param between: the separator between calls, or None if only one call is allowed.
    :param opening: the text before the first call.
    :param closing: the text after the last call.
    :param thought: the reasoning block.
    :param opened: the end of the prompt, such as a tag that starts the reasoning.
    :param words: the message content.
    :param special: the special tokens, separated by spaces.
    """

    form: str
    call: str
    between: str | None = ""
    opening: str = ""
    closing: str = ""
    thought: str = ""
    opened: str = ""
    words: str = "{{ m.content }}"
    special: str = ""

    @property
    def template(self) -> str:
        # Jinja drops a line end that follows a tag, unless it is written as a string.
        parts = {name.upper(): (value or "").replace("\n", "{{ '\\n' }}") for name, value in vars(self).items()}
        return re.sub("@([A-Z]+)", lambda found: parts[found[1]], SKELETON)


THINK = f"<think>\n{REASONING}</think>\n\n"
PYTHON_VALUE = "{{ v|tojson if v is mapping or (v is sequence and v is not string) else v }}"
FAMILIES = {
    "Qwen 3.5": Family(
        "Qwen XML",
        "<tool_call>\n<function={{ name }}>\n"
        + for_each_argument("<parameter={{ k }}>\n" + PYTHON_VALUE + "\n</parameter>\n")
        + "</function>\n</tool_call>",
        "\n",
        thought=THINK,
        opened="<think>\n",
    ),
    "Qwen 3": Family("Hermes", f"<tool_call>\n{JSON_CALL}\n</tool_call>", "\n", thought=THINK),
    "Hermes on one line": Family("Hermes", f"<tool_call>{JSON_CALL}</tool_call>", special="<tool_call> </tool_call>"),
    "Seed": Family(
        "Seed XML",
        "<seed:tool_call>\n<function={{ name }}>\n"
        + for_each_argument("<parameter={{ k }}>" + UNQUOTED_VALUE + "</parameter>\n")
        + "</function>\n</seed:tool_call>",
        "\n",
        thought=f"<seed:think>{REASONING}</seed:think>\n",
    ),
    "GLM 4.7": Family(
        "GLM",
        "<tool_call>{{ name }}"
        + for_each_argument("<arg_key>{{ k }}</arg_key><arg_value>" + UNQUOTED_VALUE + "</arg_value>")
        + "</tool_call>",
        thought=f"<think>{REASONING}</think>",
        opened="<think>",
        special="<arg_key> </arg_key> <arg_value> </arg_value>",
    ),
    "Laguna": Family(
        "GLM",
        "<tool_call>{{ name }}\n"
        + for_each_argument("<arg_key>{{ k }}</arg_key>\n<arg_value>" + UNQUOTED_VALUE + "</arg_value>\n")
        + "</tool_call>",
        "\n",
        thought=THINK,
        special="<think> </think>",
    ),
    "Gemma 4": Family(
        "Gemma 4",
        "<|tool_call>call:{{ name }}{{ gemma(args) }}<tool_call|>",
        thought=f"<|channel>thought\n{REASONING}\n<channel|>",
        special='<|tool_call> <tool_call|> <|"|> <|channel> <channel|>',
    ),
    "FunctionGemma": Family(
        "FunctionGemma",
        "<start_function_call>call:{{ name }}{{ gemma(args)|replace('<|\"|>', '<escape>') }}<end_function_call>",
        special="<start_function_call> <end_function_call> <escape>",
    ),
    "LFM 2.5": Family(
        "LFM",
        "{{ name }}("
        + for_each_argument("{{ k }}={{ v|tojson if v is mapping else ([v]|string)[1:-1] }}{{ ', ' if not loop.last }}")
        + ")",
        ", ",
        "<|tool_call_start|>[",
        "]<|tool_call_end|>",
        THINK,
        special="<|tool_call_start|> <|tool_call_end|>",
    ),
    "Ministral 3": Family(
        "Mistral",
        "[TOOL_CALLS]{{ name }}[ARGS]" + JSON,
        thought=f"[THINK]{REASONING}[/THINK]",
        special="[TOOL_CALLS] [ARGS] [THINK] [/THINK]",
    ),
    "Mistral Small 3.2": Family(
        "Mistral", "[TOOL_CALLS]{{ name }}[CALL_ID]{{ c.id }}[ARGS]" + JSON, special="[TOOL_CALLS] [ARGS] [CALL_ID]"
    ),
    "Mistral Nemo": Family(
        "Mistral", JSON_CALL[:-1] + ', "id": "{{ c.id }}"}', ", ", "[TOOL_CALLS][", "]", special="[TOOL_CALLS]"
    ),
    "Mistral 7B": Family("Mistral", JSON_CALL, ", ", "[TOOL_CALLS][", "]", special="[TOOL_CALLS]"),
    "gpt-oss": Family(
        "Harmony",
        " to=functions.{{ name }}<|channel|>commentary json<|message|>" + JSON,
        None,
        thought=f"<|channel|>analysis<|message|>{REASONING}<|end|><|start|>assistant",
        words="<|channel|>{{ 'commentary' if m.tool_calls else 'final' }}<|message|>{{ m.content }}"
        "{{ '<|end|><|start|>assistant' if m.tool_calls }}",
        special="<|channel|> <|message|> <|end|> <|start|> <|constrain|>",
    ),
    "Muse Glimmer": Family(
        "Muse",
        ' to={{ name }}<|message|><atem:function_calls>\n<atem:invoke name="{{ name }}">\n'
        + for_each_argument('<atem:parameter name="{{ k }}">' + UNQUOTED_VALUE + "</atem:parameter>\n")
        + "</atem:invoke>\n</atem:function_calls>",
        "<|eom|><|start|>assistant",
        thought=f" to=self<|message|>{REASONING}<|eom|><|start|>assistant",
        words=" to=user<|message|>{{ m.content }}{{ '<|eom|><|start|>assistant' if m.tool_calls }}",
        special="<|message|> <|eom|> <|start|>",
    ),
    "Inkling": Family(
        "Inkling",
        '{{ name }}<|content_invoke_tool_json|>{"name":"{{ name }}","args":'
        "{{ dict(args|dictsort)|tojson(separators=(',', ':')) }}}<|end_message|>",
        "<|message_model|>",
        thought=f"<|content_thinking|>{REASONING}<|end_message|><|message_model|>",
        words="<|content_text|>{{ m.content }}{{ '<|end_message|><|message_model|>' if m.tool_calls }}",
        special="<|content_invoke_tool_json|> <|end_message|> <|message_model|> <|content_thinking|> <|content_text|>",
    ),
    "MiniMax M2": Family(
        "MiniMax",
        '<invoke name="{{ name }}">\n'
        + for_each_argument('<parameter name="{{ k }}">' + UNQUOTED_VALUE + "</parameter>\n")
        + "</invoke>\n",
        "",
        "<minimax:tool_call>\n",
        "</minimax:tool_call>",
        THINK,
        "<think>\n",
    ),
    "Kimi K2": Family(
        "Kimi K2",
        "<|tool_call_begin|>functions.{{ name }}:{{ loop.index0 }}<|tool_call_argument_begin|>"
        + JSON
        + "<|tool_call_end|>",
        "",
        "<|tool_calls_section_begin|>",
        "<|tool_calls_section_end|>",
    ),
    "DeepSeek V3.1": Family(
        "DeepSeek V3",
        "<｜tool▁call▁begin｜>{{ name }}<｜tool▁sep｜>" + JSON + "<｜tool▁call▁end｜>",
        "",
        "<｜tool▁calls▁begin｜>",
        "<｜tool▁calls▁end｜>",
    ),
    "Command A": Family(
        "Cohere",
        '\n    {"tool_call_id": "{{ loop.index0 }}", "tool_name": "{{ name }}", "parameters": ' + JSON + "}",
        ",",
        "<|START_ACTION|>[",
        "\n]<|END_ACTION|>",
        f"<|START_THINKING|>{REASONING}<|END_THINKING|>",
        "<|START_THINKING|>",
        special="<|START_ACTION|> <|END_ACTION|> <|START_THINKING|> <|END_THINKING|>",
    ),
    "Nemotron 2": Family("Nemotron 2", JSON_CALL, ", ", "<TOOLCALL>[", "]</TOOLCALL>"),
    "Granite 3": Family("Granite 3", JSON_CALL, ", ", "<|tool_call|>[", "]", special="<|tool_call|>"),
    "Llama 3.1": Family("JSON", JSON_CALL.replace("arguments", "parameters"), None, special="<|python_tag|>"),
}
UNKNOWN_FAMILY = Family("", "CALL {{ name }} WITH " + JSON)
"""A format that the parser does not support."""


def write_family(directory: Path, family: Family, template: str | None = None, context: int = 4096) -> str:
    """Write a tiny model whose tokens are bytes and template fragments, so that tokens can end inside markers."""
    from safetensors.numpy import save_file

    spelled = {byte: letter for letter, byte in BYTES.items()}
    special = [TURN, DONE, *family.special.split()]
    plain = re.sub("|".join(map(re.escape, special)), " ", "".join(filter(None, vars(family).values()))).encode()
    pieces = {plain[at : at + size] for at in range(len(plain)) for size in (2, 3, 5)} | {
        bytes([byte]) for byte in spelled
    }
    entries = ["".join(map(spelled.__getitem__, piece)) for piece in sorted(pieces)]
    tokenizer = Tokenizer(models.BPE({entry: number for number, entry in enumerate(entries)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken(token, normalized=False, special=True) for token in special])
    directory.mkdir(parents=True)
    tokenizer.save(str(directory / "tokenizer.json"))
    config = {"eos_token": DONE, "chat_template": template or family.template}
    (directory / "tokenizer_config.json").write_text(json.dumps(config))
    rows, end = tokenizer.get_vocab_size(), tokenizer.token_to_id(DONE)
    shape = config_json(vocab_size=rows, eos_token_id=end, max_position_embeddings=context)
    (directory / "config.json").write_text(json.dumps(shape))
    save_file(random_tensors(rows=rows), directory / "model.safetensors")
    return str(directory)


class RandomTokenizer:
    """Cuts text into the tokens of a vocabulary at random. Special ones stay whole."""

    def __init__(self, vocabulary: Vocabulary) -> None:
        self._ids = {vocabulary.bytes_of(token): token for token in range(vocabulary.size)}
        self._special = [vocabulary.bytes_of(token) for token in vocabulary.specials]

    def __call__(self, text: str, rng: random.Random) -> list[int]:
        found: list[int] = []
        for part in re.split(b"(%b)" % b"|".join(map(re.escape, self._special)), text.encode()):
            while part:
                sizes = [len(part)] if part in self._special else [n for n in range(1, 6) if part[:n] in self._ids]
                size = rng.choice(sizes)
                found.append(self._ids[part[:size]])
                part = part[size:]
        return found


class Scripted:
    """A target whose answer to any prompt is :attr:`script`, and then its last token again and again."""

    max_rows, profile = 64, NumericProfile("00" * 32, "none", "scripted")

    def __init__(self, name: str, size: int, context: int = 4096) -> None:
        self.name, self.vocab_size, self.max_context, self.counters = name, size, context, Counters()
        self.script: Sequence[int] = ()
        self.queued: list[Sequence[int]] = []
        """scripts for the next sessions, one each"""
        self.prompt: Sequence[int] = ()
        """of the latest session"""
        self._answers: dict[Hashable, tuple[int, Sequence[int]]] = {}

    def answer(self, prompt: Sequence[int]) -> Sequence[int]:
        return self.queued.pop(0) if self.queued else self.script

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        return len(prefix)

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        return len(prefix)

    def score(self, requests: Sequence[TreeRequest]) -> list[Any]:
        return [self._rows(request) for request in requests]

    def _rows(self, request: TreeRequest) -> _Rows:
        if request.key not in self._answers:
            self.prompt = list(request.prefix)
            self._answers[request.key] = len(self.prompt), self.answer(self.prompt)
        begin, script = self._answers[request.key]
        positions = [len(request.prefix) - begin]
        for parent in request.parents:
            positions.append(positions[parent] + 1)
        logits = np.zeros((len(positions), self.vocab_size), np.float32)
        logits[range(len(positions)), [script[min(position, len(script) - 1)] for position in positions]] = 50
        return _Rows(logits)

    def release(self, key: Hashable) -> None:
        self._answers.pop(key, None)


class _Rows(list[np.ndarray]):
    def row(self, node: int) -> np.ndarray:
        return self[node]


class ScriptedModel:
    """A scripted model named `m`."""

    side: HttpSide

    def __init__(self, folder: Path, family: Family) -> None:
        self.folder = write_family(folder / "m", family)
        self.vocabulary = Vocabulary(self.folder)
        self.target, self._tokenize = (
            Scripted(self.vocabulary.name, self.vocabulary.size),
            RandomTokenizer(self.vocabulary),
        )

    def loaded(self) -> AbstractContextManager[object]:
        """Make this model the target of nodes started within the block."""
        return mock.patch.object(offers, "load_target", return_value=self.target)

    def set_response(self, text: str, rng: random.Random | None = None) -> list[int]:
        """Script the response to all further prompts, and return its tokens."""
        self.target.script = tokens = self._tokenize(text, rng or random.Random(0))
        return tokens

    def queue_responses(self, *texts: str) -> None:
        """Script the next sessions, with one token per byte."""
        self.target.queued = list(map(self.vocabulary.encode_more, texts))


@contextmanager
def serve_scripted_model(folder: Path, family: Family) -> Iterator[ScriptedModel]:
    """Yield a scripted model that is served by its own node."""
    model = ScriptedModel(folder, family)
    with ExitStack() as stack:
        with model.loaded():
            model.side = stack.enter_context(http_server(folder / "testbed", model.folder))
        yield model
