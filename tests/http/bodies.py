"""Request bodies that cover all fields of each endpoint, and helpers to change one field."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

JsonPath = tuple[str | int, ...]

USER = {"role": "user", "content": "hello"}
SCHEMA = {
    "type": "object",
    "properties": {
        "a": {"type": "string", "pattern": "^a", "format": "hostname", "maxLength": 9, "description": "a"},
        "b": {"oneOf": [{"properties": {"k": {"const": k}}, "required": ["k"]} for k in "xy"]},
        "c": {"oneOf": [{"enum": ["a", 1]}, {"$ref": "#/components/A"}]},
        "d": {"allOf": [{"type": ["number"], "minimum": 1}]},
        "e": {"type": "object", "propertyNames": {"enum": ["a"]}},
    },
    "required": ["a"],
    "components": {"A": {"type": "array", "prefixItems": [{}], "items": False}},
}
SMALL_SCHEMA = {"type": "object", "properties": {"a": {"type": "string"}}}
FUNCTION = {"name": "f", "description": "does", "parameters": SMALL_SCHEMA, "strict": True}
CALL = {"id": "a", "type": "function", "function": {"name": "f", "arguments": '{"a": "b"}'}}
TEXT = {"type": "text", "text": "hello"}
SHARED = {"model": "parrot", "temperature": 0, "top_p": 0.9, "seed": 1, "stream": False, "cache_salt": "a"}
OPENAI = {
    **SHARED, "max_tokens": 1, "top_k": 5, "min_p": 0.1, "stop": ["x"], "stop_token_ids": [3], "ignore_eos": False,
    "n": 1, "best_of": 1, "logit_bias": {"5": 1}, "frequency_penalty": 0.1, "repeat_penalty": 1.1, "repeat_last_n": 4,
    "stream_options": {"include_usage": True}, "speculative": {"enabled": True}, "commit": "solo", "user": "a",
    "echo": False, "strange": "a",
}  # fmt: skip
CONVERSATION = [
    {"role": "system", "content": "be kind", "name": "a"},
    {"role": "user", "content": [TEXT, "more"]},
    {"role": "assistant", "content": "so", "reasoning_content": "hm", "tool_calls": [CALL]},
    {"role": "tool", "tool_call_id": "a", "content": "rain"},
    USER,
]
MINIMAL_CHAT = {"messages": [USER], "max_tokens": 1}
RESULT = [
    TEXT,
    {"type": "image", "source": {}},
    {"type": "tool_reference", "tool_name": "g"},
    {"type": "search_result", "source": "s", "title": "t", "content": [TEXT]},
    {"type": "document", "title": "t", "context": "c", "source": {"type": "text", "data": "hello"}},
]
MESSAGES = {
    **SHARED, "max_tokens": 1, "system": [TEXT], "stop_sequences": ["x"], "thinking": {"type": "disabled"},
    "messages": [
        USER,
        {"role": "assistant", "content": [
            {"type": "thinking", "thinking": "hm"}, TEXT, {"type": "server_tool_use"},
            {"type": "tool_use", "id": "a", "name": "f", "input": {"a": "b"}},
        ]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "is_error": True, "content": RESULT}]},
        {"role": "system", "clear_at": "never", "cache_control": {"ttl": "1h"}, "content": [
            {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": {"name": "h"}}},
        ]},
    ],
    "tools": [
        {"name": "f", "description": "does", "input_schema": SMALL_SCHEMA},
        {"name": "g", "input_schema": SMALL_SCHEMA, "defer_loading": True},
        {"type": "web_search", "name": "w"},
    ],
    "tool_choice": {"type": "tool", "name": "f", "disable_parallel_tool_use": True},
    "output_config": {"effort": "low", "format": {"type": "json_schema", "schema": SMALL_SCHEMA}},
}  # fmt: skip
RESPONSES = {
    **SHARED, "max_output_tokens": 1, "instructions": "be kind", "reasoning": {"effort": "low"}, "truncation": "auto",
    "include": ["a"], "metadata": {"a": "b"}, "store": False, "parallel_tool_calls": True,
    "input": [
        {"type": "message", "role": "user", "content": [{"type": "input_text", "text": "hello"}]},
        {"type": "reasoning", "content": [{"type": "reasoning_text", "text": "hm"}]},
        {"type": "function_call", "call_id": "a", "name": "f", "namespace": "n", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "a", "output": [{"type": "input_text", "text": "rain"}]},
        {"type": "custom_tool_call", "call_id": "b", "name": "c", "input": "x"},
        {"type": "web_search_call"},
        {"type": "additional_tools", "tools": [{"type": "custom", "name": "c", "format": {"definition": "a"}}]},
        {"type": "agent_message", "author": "a", "content": [{"type": "encrypted_content", "encrypted_content": "a"}]},
        {"type": "tool_search_call", "call_id": "c", "arguments": {"a": "b"}},
        {"type": "tool_search_output", "call_id": "c", "tools": [{"name": "g"}]},
        USER,
    ],
    "tools": [
        {"type": "function", **FUNCTION}, {"type": "namespace", "name": "n", "tools": [FUNCTION]},
        {"type": "web_search"},
    ],
    "tool_choice": {"type": "allowed_tools", "mode": "auto", "tools": [{"name": "f"}, {"name": "f", "namespace": "n"}]},
    "text": {"format": {"type": "json_schema", "name": "a", "schema": SMALL_SCHEMA, "strict": True}},
}  # fmt: skip
OLLAMA = {
    "model": "parrot:latest", "stream": False, "think": "low", "keep_alive": "5m", "truncate": True,
    "options": {"num_predict": 1, "seed": -1, "stop": ["x"], "num_ctx": 9, "numa": False},
}  # fmt: skip
CHAT = "/v1/chat/completions"
BODIES: dict[str, tuple[str, dict[str, Any]]] = {
    "chat": (CHAT, {
        **OPENAI, "messages": CONVERSATION, "tools": [{"type": "function", "function": FUNCTION}], "truncation": "auto",
        "tool_choice": {"type": "function", "function": {"name": "f"}}, "parallel_tool_calls": False,
        "chat_template_kwargs": {"a": ["b"]}, "reasoning_effort": "low", "logprobs": True, "top_logprobs": 1,
        "reasoning_format": "none",
    }),
    "schema": (CHAT, {**MINIMAL_CHAT, "response_format": {"type": "json_schema", "json_schema": {"schema": SCHEMA}}}),
    "schema as text": (CHAT, {**MINIMAL_CHAT, "guided_json": '{"const": "a"}', "logit_bias": [[5, 1]]}),
    "regex": (CHAT, {**MINIMAL_CHAT, "structured_outputs": {"regex": "a+"}}),
    "choice": (CHAT, {**MINIMAL_CHAT, "guided_choice": ["a", "b"]}),
    "gbnf": (CHAT, {**MINIMAL_CHAT, "grammar": 'root ::= "a"'}),
    "lark": (CHAT, {**MINIMAL_CHAT, "grammar": 'start: "a"'}),
    "completion": ("/v1/completions", {**OPENAI, "prompt": "hello", "logprobs": 1}),
    "suffix": ("/v1/completions", {"prompt": "hello", "suffix": "the", "max_tokens": 1}),
    "infill": ("/infill", {
        "input_prefix": "a", "input_suffix": "b", "prompt": "c", "input_extra": [{"filename": "f", "text": "d"}],
        "n_predict": 1, "n_indent": 1, "t_max_predict_ms": 9, "samplers": ["top_k"], "top_k": 5,
    }),
    "native": ("/completion", {"prompt": "hello", "n_predict": 1}),
    "tokenize": ("/tokenize", {"model": "parrot", "content": "a", "add_special": True, "with_pieces": True}),
    "detokenize": ("/detokenize", {"tokens": [5, 6]}),
    "continue": (CHAT, {**MINIMAL_CHAT, "continue_final_message": True, "messages": [
        {"role": "user", "content": "a"}, {"role": "thinking", "content": "b"}, {"role": "assistant", "content": "c"},
    ]}),
    "tokens": ("/v1/completions", {"prompt": [5, 6], "max_tokens": 1}),
    "messages": ("/v1/messages", MESSAGES),
    "count": ("/v1/messages/count_tokens", {"messages": MESSAGES["messages"][:2], "system": "be kind"}),
    "responses": ("/v1/responses", RESPONSES),
    "ollama": ("/api/chat", {**OLLAMA, "format": SMALL_SCHEMA,
                             "messages": [*CONVERSATION, {"role": "tool", "tool_name": "f"}]}),
    "generate": ("/api/generate", {**OLLAMA, "format": "json", "prompt": "hello", "system": "be kind", "raw": False}),
    "show": ("/api/show", {"model": "parrot", "name": "parrot"}),
    "pull": ("/api/pull", {"model": "parrot", "name": "parrot"}),
    "page": ("/dsdp/chat", {**MINIMAL_CHAT, "begun": "so", "thought": "hm", "truncation": "auto"}),
    "markdown": ("/dsdp/markdown", {"texts": ["*a*"]}),
}  # fmt: skip


def walk_json(value: Any, path: JsonPath = ()) -> Iterator[tuple[JsonPath, Any]]:
    """Yield (path, value) for a value and everything nested in it."""
    yield path, value
    inner = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for step, item in inner:
        yield from walk_json(item, (*path, step))


def replace_at(value: Any, path: JsonPath, new: Any) -> Any:
    """Return a copy with ``new`` at ``path``."""
    if not path:
        return new
    copy = value.copy()
    copy[path[0]] = replace_at(value[path[0]], path[1:], new)
    return copy
