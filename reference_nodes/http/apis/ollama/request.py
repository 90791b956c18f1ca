"""Translate Ollama's ``/api/chat`` and ``/api/generate`` request bodies into chat completion requests. No I/O.

The client's name for each field is recorded along with its value, so that error messages can use it.
"""

from __future__ import annotations

from typing import Any

from reference_nodes.http.base.errors import invalid
from reference_nodes.http.completion.translation import Translation
from reference_nodes.http.parsers.fields import Fields, agreed
from reference_nodes.http.parsers.logprobs import read_logprobs
from reference_nodes.text.grammar.structured_output import STRICT

DEFAULT_SAMPLING = {"temperature": 0.8, "top_k": 40, "top_p": 0.9}
"""Ollama's default sampling parameters."""


def translate(body: Translation) -> None:
    """Translate the fields that both endpoints share. Raises ApiError."""
    fields = body.fields
    if (model := fields.take("model", str)) is not None:
        body.put("model", model, "model")
    stream = fields.take("stream", bool)
    body.put("stream", stream is not False, "stream")
    fields.accept("shift", False)
    body.logprobs = True
    _options(body, Fields(fields.raw("options") or {}, "options"))
    output_format = fields.raw("format")
    if output_format == "json":
        body.put("response_format", {"type": "json_object"}, "format")
    elif output_format:
        # Ollama accepts keywords that it cannot enforce, and clients generate schemas that have them.
        strict = isinstance(output_format, dict) and output_format.get(STRICT) is True
        schema = {"name": "answer", "schema": output_format, "strict": strict}
        body.call("response_format.json_schema.schema", "format")  # Only maps the field name, for errors.
        body.put("response_format", {"type": "json_schema", "json_schema": schema}, "format")


def _options(body: Translation, options: Fields) -> None:
    length = options.take("num_predict", int)
    # In Ollama, only a positive number is a limit.
    body.put("max_tokens", -1 if length is not None and length <= 0 else length, "options.num_predict")
    body.defaults.update(DEFAULT_SAMPLING, max_tokens=-1)
    body.call("repetition_penalty", "options.repeat_penalty")
    for name, value in options.rest().items():
        body.put(name, value, f"options.{name}")


def translate_chat(body: Translation) -> bool:
    """Translate an ``/api/chat`` body. Returns False if it has no messages (a load request). Raises ApiError."""
    translate(body)
    truncate = body.fields.take("truncate", bool) is not False
    body.put("truncation", "auto" if truncate else "disabled", "truncate")
    given = body.fields.take("messages", list)
    for number, message in enumerate(given or [{"role": "user"}]):
        where = f"messages[{number}]"
        fields = Fields(message, where)
        found: dict[str, Any] = {"content": "", **fields.rest()}
        if isinstance(found.get("role"), str):
            found["role"] = found["role"].lower()
        if name := found.pop("tool_name", None):
            found["name"] = agreed({fields.name("tool_name"): name, fields.name("name"): found.get("name") or None})
        body.say(found, where)  # Append the message.
    last = body.messages[-1]
    if last.get("role") == "assistant" and (last["content"] or last.get("thinking")) and not last.get("tool_calls"):
        body.put("continue_final_message", True, "continue_final_message")
    return bool(given)


def translate_prompt(body: Translation) -> bool:
    """Translate an ``/api/generate`` body. Returns False if it has no prompt (a load request). Raises ApiError."""
    translate(body)
    fields = body.fields
    fields.accept("truncate", False, bool(fields.left.get("suffix")))  # Only code around a cursor can be shortened.
    fields.ignore("tools")  # Its responses have no field for calls.
    if fields.raw("context"):
        raise invalid("context", "is not supported: send the whole conversation to /api/chat.", "unsupported_parameter")
    body.put("chat_template", fields.raw("template") or None, "template")
    fields.accept("images", [])
    fields.accept("system", "")
    prompt = fields.raw("prompt") or ""
    if fields.take("raw", bool) or fields.left.get("suffix"):
        body.plain = True  # a text completion, not a chat
        body.put("prompt", prompt, "prompt")
        body.put("logprobs", read_logprobs(fields, chat=True), "logprobs")
        return bool(prompt or fields.left.get("suffix"))
    if system := fields.raw("system"):
        body.say({"role": "system", "content": system}, "system")
        body.call("messages[0].content", "system")
    body.call(f"messages[{len(body.messages)}].content", "prompt")
    body.call(f"messages[{len(body.messages)}].images", "images")
    images = fields.raw("images")
    body.say({"role": "user", "content": prompt, "images": images}, "prompt")
    return bool(prompt or images)
