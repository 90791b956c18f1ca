"""Known prompts of the built-in chat formats. `make programs` compares random ones with Ollama's and the vendors'."""

from functools import cache

import pytest

from dsdpmodels.files._chat_formats import FORMATS, template_of
from dsdpmodels.files.chat import ChatTemplate
from reference_nodes.text.parsing import dialect_of

SCHEMA = {"type": "object", "properties": {"x": {"type": "string"}}, "required": ["x"]}
TOOLS = [{"type": "function", "function": {"name": "f", "description": "D", "parameters": SCHEMA}}]
USER = {"role": "user", "content": "Why?"}
CALL = {"role": "assistant", "tool_calls": [{"function": {"name": "f", "arguments": {"x": "v"}}}]}
RESULT = {"role": "tool", "content": "R"}
TOOL_LOOP = [USER, CALL | {"reasoning_content": "Hm"}, RESULT]

ASSISTANT = "<|im_end|>\n<|im_start|>assistant\n"
XML_CALL = "<tool_call>\n<function=f>\n<parameter=x>\nv\n</parameter>\n</function>\n</tool_call>"
JSON_CALL = '<tool_call>\n{"name": "f", "arguments": {"x": "v"}}\n</tool_call>'
QWEN_RESULT = "<|im_end|>\n<|im_start|>user\n<tool_response>\nR\n</tool_response>"
TOOL_TURNS = {
    "qwen3.5": f"{ASSISTANT}<think>\nHm\n</think>\n\n{XML_CALL}{QWEN_RESULT}{ASSISTANT}<think>\n",
    "qwen3-coder": f"{ASSISTANT}{XML_CALL}{QWEN_RESULT}{ASSISTANT}",
    "qwen3-vl-instruct": f"{ASSISTANT}{JSON_CALL}{QWEN_RESULT}{ASSISTANT}",
    "nemotron-3-nano": f"{ASSISTANT}<think>\nHm\n</think>\n{XML_CALL}\n{QWEN_RESULT}\n{ASSISTANT}<think>\n",
    "gemma4-large": '<turn|>\n<|turn>model\n<|channel>thought\nHm\n<channel|><|tool_call>call:f{x:<|"|>v<|"|>}'
    '<tool_call|><|tool_response>response:f{value:<|"|>R<|"|>}<tool_response|>',
    "lfm2": f'{ASSISTANT}<|tool_call_start|>[f(x="v")]<|tool_call_end|><|im_end|>\n'
    f"<|im_start|>tool\n<|tool_response_start|>R<|tool_response_end|>{ASSISTANT}",
    "ministral3": '[/INST][TOOL_CALLS]f[ARGS]{"x": "v"}</s>[TOOL_RESULTS]R[/TOOL_RESULTS]',
    "harmony": "<|end|><|start|>assistant<|channel|>analysis<|message|>Hm<|end|>"
    '<|start|>assistant to=functions.f<|channel|>commentary json<|message|>{"x": "v"}<|call|>'
    '<|start|>functions.f to=assistant<|channel|>commentary<|message|>"R"<|end|><|start|>assistant',
}
PARSERS = {
    ("DeepSeek V3", True): "deepseek3.1",
    ("FunctionGemma", False): "functiongemma",
    ("Gemma 4", True): "gemma4-large gemma4-small",
    ("GLM", True): "glm-4.7 laguna poolside-v1",
    ("Harmony", True): "harmony",
    ("Hermes", False): "qwen3-vl-instruct",
    ("Hermes", True): "qwen3-vl-thinking",
    ("LFM", False): "lfm2",
    ("LFM", True): "lfm2-thinking",
    ("Mistral", False): "ministral3",
    ("Qwen XML", False): "qwen3-coder",
    ("Qwen XML", True): "nemotron-3-nano nemotron-3.5-nano ornith qwen3.5 qwen3.8",
    ("JSON", False): "gemma3 mistral_small3",
}
"""The formats by their tool-call syntax, and by whether they reason."""


@cache
def compiled(name):
    return ChatTemplate(template_of(name), {"bos_token": "<s>", "eos_token": "</s>"}, name)


def prompt(name, messages=(USER,), tools=(), **variables):
    return compiled(name).render(messages, tools=tools, variables=variables)[0]


@pytest.mark.parametrize("name", TOOL_TURNS)
def test_tool_loop(name):
    assert prompt(name, TOOL_LOOP, TOOLS).partition("Why?")[2] == TOOL_TURNS[name]


@pytest.mark.parametrize("name", TOOL_TURNS)
def test_unusual_schemas_are_accepted(name):
    for schema in (None, {"properties": None, "required": None}, {"properties": {"items": True, "e": {"enum": [1]}}}):
        assert "look_up" in prompt(name, tools=[{"function": {"name": "look_up", "parameters": schema}}])


@pytest.mark.parametrize("name", FORMATS)
def test_output_parser_is_detected(name):
    dialect = dialect_of(compiled(name).as_it_is, compiled(name).literals, {})
    assert name in PARSERS[dialect.calls.name, bool(dialect.thought)].split()
    assert dialect.known == (dialect.calls.name != "JSON")


@pytest.mark.parametrize(
    ("name", "default", "on", "off"),
    [
        ("qwen3.5", True, "assistant\n<think>\n", "assistant\n<think>\n\n</think>\n\n"),
        ("nemotron-3-nano", True, "assistant\n<think>\n", "assistant\n<think></think>"),
        ("glm-4.7", True, "<|assistant|><think>", "<|assistant|></think>"),
        ("deepseek3.1", False, "<｜Assistant｜><think>", "<｜Assistant｜></think>"),
        ("laguna", False, "<assistant>\n<think>", "<assistant>\n</think>"),
        ("gemma4-large", False, "<|think|>\n<turn|>\n<|turn>user\nWhy?<turn|>\n<|turn>model\n", "thought\n<channel|>"),
    ],
)
def test_thinking_switch(name, default, on, off):
    assert prompt(name, enable_thinking=True).endswith(on)
    assert prompt(name, enable_thinking=False).endswith(off)
    assert prompt(name) == prompt(name, enable_thinking=default)


def test_only_qwen38_has_efforts():
    for effort, written in (("minimal", "low"), ("low", "low"), ("high", "xhigh"), (None, "xhigh")):
        expected = f"<|im_start|>system\nReasoning effort is set to {written}."
        assert prompt("qwen3.8", reasoning_effort=effort).startswith(expected)
        assert prompt("qwen3.5", reasoning_effort=effort) == prompt("qwen3.8", reasoning_effort="medium")


@pytest.mark.parametrize(("name", "kept"), [("qwen3.5", ""), ("qwen3.8", "<think>\nHm\n</think>\n\n")])
@pytest.mark.parametrize("answer", [{"content": "A", "thinking": "Hm"}, {"content": "<think>\nHm</think>\n\nA"}])
def test_reasoning_of_an_earlier_turn(name, kept, answer):
    assert f"{ASSISTANT}{kept}A<|im_end|>" in prompt(name, [USER, {"role": "assistant", **answer}, USER])
