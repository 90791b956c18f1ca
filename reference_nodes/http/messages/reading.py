"""Translate a ``/v1/messages`` request body into a chat completion request. No I/O.

The request is built in a ``Translation``: ``put`` sets a field, ``speak`` adds a message, ``give`` a tool result and
``offer`` a tool. ``call`` only records the client's name for a field, so that error messages can use it.
"""

from __future__ import annotations

from collections.abc import Mapping

from reference_nodes.http.fields import Fields
from reference_nodes.http.refusals import invalid
from reference_nodes.http.translation import Translation, parts_of

HARMLESS = (
    "cache_control", "context_management", "diagnostics", "inference_geo", "speed", "betas", "billing_policy",
    "compaction", "fallbacks", "fallback_credit_token", "server_timeout_minutes", "resumption", "user_profile_id",
    "workspace_id",
)  # fmt: skip
"""Ignored fields, which only concern execution, billing or the caller's identity."""
BILLING = "x-anthropic-billing-header:"
"""Prefix of a block in Claude Code's system prompt that changes on every request and would defeat prefix caching."""
NO_THREADS = "thread_unsupported_request"
"""Error code that makes Anthropic's clients send the whole conversation with each request."""
FAILED = "Error:"
"""Prefix for the result of a failed tool call, since chat templates have no error flag."""
CHOICES = {"auto": "auto", "any": "required", "none": "none"}


def translate(body: Translation, answered: bool = True) -> None:
    """Fill in the chat request. ``answered`` is false if the tokens are only counted. Raises ApiError."""
    fields = body.fields
    if fields.raw("thread") is not None:
        raise invalid("thread", "is not supported: nothing is stored here, so send the whole conversation.", NO_THREADS)
    body.drop(*HARMLESS)
    body.move("stop_sequences", "stop")
    settings = fields.take("output_config", dict) or {}
    _format(body, settings.get("format") or fields.raw("output_format"))
    body.put("reasoning_effort", settings.get("effort"), "output_config.effort")
    if (system := fields.raw("system")) is not None:
        _add_message(body, "system", system, "system", set())
    loaded: set[object] = set()
    given = fields.need("messages", list)
    if not given:
        raise invalid("messages", "is empty.")
    for number, message in enumerate(given):
        where = f"messages[{number}]"
        its = Fields(message, where)
        role = its.choose("role", ("user", "assistant", "system"), "")
        if not role:
            raise invalid(f"{where}.role", "is missing.", "missing_required_parameter")
        _add_message(body, role, its.raw("content"), f"{where}.content", loaded)
    if answered and body.messages and body.messages[-1]["role"] == "assistant":
        body.put("continue_final_message", True, "continue_final_message")
    _tools(body, loaded)


def _format(body: Translation, form: object) -> None:
    body.call("response_format.json_schema.schema", "output_config.format.schema")
    if isinstance(form, dict) and form.get("type") == "json_schema":
        form = {"type": "json_schema", "json_schema": {"name": "answer", "schema": form.get("schema"), "strict": True}}
    body.put("response_format", form, "output_config.format")


# ---------------------------------------------------------------- the conversation


def _add_message(body: Translation, role: str, content: object, where: str, loaded: set[object]) -> None:
    """Append one Anthropic message. Tool results inside a user message become separate chat messages."""
    calls: list[object] = []
    parts: dict[str, object] = {}
    given, thought = len(body.messages), ""
    for place, item in parts_of(content, where).items():
        block = Fields(item, place) if isinstance(content, list) else None
        kind = block.raw("type") if block else "text"
        if block and kind == "tool_result":
            body.give(block.raw("tool_use_id"), _result(block, loaded), place)
        elif block and kind == "tool_use":
            function = {"name": block.raw("name"), "arguments": block.raw("input")}
            calls.append({"id": block.raw("id"), "type": "function", "function": function})
        elif block and kind == "thinking" and role == "assistant":
            thought = block.take("thinking", str) or ""
        elif kind not in ("text", None) and role == "assistant":
            body.ignored.append(f"{place}:{kind}")  # Only the server that produced it can use it.
        elif not (role == "system" and _is_billing(item)):
            parts[place] = item
    if parts or calls or (role != "system" and len(body.messages) == given):
        body.speak(role, parts, calls, where, thought)


def _result(block: Fields, loaded: set[object]) -> object:
    """Return a tool result's content. Adds the names of deferred tools that it references to ``loaded``."""
    content = block.raw("content")
    parts = list(content) if isinstance(content, list) else [content] if content else []
    for number, part in enumerate(parts):
        if (
            isinstance(part, Mapping)
            and part.get("type") == "tool_reference"
            and isinstance(part.get("tool_name"), str)
        ):
            loaded.add(part["tool_name"])
            parts[number] = f"Loaded: {part['tool_name']}"
    if block.take("is_error", bool):
        return [FAILED, *parts]
    return parts if isinstance(content, list) else content


def _is_billing(part: object) -> bool:
    text = part.get("text") if isinstance(part, Mapping) else None
    return isinstance(text, str) and text.startswith(BILLING)


# ---------------------------------------------------------------- tools


def _tools(body: Translation, loaded: set[object]) -> None:
    """Translate the tools. Deferred tools are included if in ``loaded``, and come last to keep the prefix stable."""
    offered = []
    for number, item in enumerate(body.fields.take("tools", list) or []):
        where = f"tools[{number}]"
        tool = Fields(item, where)
        kind = tool.raw("type") or "custom"
        deferred = bool(tool.raw("defer_loading"))
        if kind != "custom":  # a server tool, which only Anthropic can run
            body.ignored.append(f"{where}:{kind}")
        elif not deferred or str(tool.left.get("name")) in loaded:
            offered.append((deferred, where, tool))
    for _, where, tool in sorted(offered, key=lambda each: each[0]):
        body.call(f"tools[{len(body.tools)}].function.parameters", f"{where}.input_schema")
        body.offer({"parameters": tool.raw("input_schema"), **tool.left}, where)
    choice = Fields(body.fields.raw("tool_choice") or {}, "tool_choice")
    kind = choice.choose("type", (*CHOICES, "tool"), "auto")
    if choice.raw("disable_parallel_tool_use"):
        body.put("parallel_tool_calls", False, "tool_choice.disable_parallel_tool_use")
    body.call("tool_choice.function", "tool_choice")
    if kind == "tool":
        body.put("tool_choice", {"type": "function", "function": {"name": choice.need("name", str)}}, "tool_choice")
    elif kind != "auto":
        body.put("tool_choice", CHOICES[kind], "tool_choice")
