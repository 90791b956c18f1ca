"""Translate a ``/v1/messages`` request body into a chat completion request. No I/O.

The client's name for each field is recorded along with its value, so that error messages can use it.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field

from reference_nodes.http.base.errors import invalid
from reference_nodes.http.completion.translation import Translation, parts_of
from reference_nodes.http.parsers.fields import Fields, agreed
from reference_nodes.http.parsers.tracking import unwrap
from reference_nodes.http.parsers.unsupported import skip_content, skip_tool

NO_THREADS = "thread_unsupported_request"
"""Error code that makes Anthropic's clients send the whole conversation with each request."""
FAILED = "Error:"
"""Prefix for the result of a failed tool call, since chat templates have no error flag."""
CHOICES = {"auto": "auto", "any": "required", "none": "none"}
"""OpenAI's ``tool_choice`` for each of Anthropic's types."""


@dataclass
class _State:
    """What the content blocks say about the request as a whole."""

    tools: list[Fields]
    """The request's tools, then those that the conversation defines."""
    loaded: dict[str, bool] = field(default_factory=dict)
    """By tool name: whether the conversation last added or removed it."""
    references: list[Fields] = field(default_factory=list)
    """The tools that it adds or removes by name."""
    ttls: list[object] = field(default_factory=list)

    def read_cache_control(self, fields: Fields) -> None:
        if fields.has("cache_control"):
            control = fields.options("cache_control")
            control.accept("type", "ephemeral")
            self.ttls.append(unwrap(control.raw("ttl")))


def translate(body: Translation, answered: bool = True) -> list[object]:
    """Fill in the chat request, and return the ``ttl`` of each ``cache_control``. Raises ApiError.

    :param answered: false if the tokens are only counted.
    """
    fields = body.fields
    if fields.raw("thread") is not None:
        raise invalid("thread", "is not supported: nothing is stored here, so send the whole conversation.", NO_THREADS)
    body.move("stop_sequences", "stop")
    settings = Fields(fields.take("output_config", dict) or {}, "output_config")
    fields.accept("output_format", settings.left.get("format"))
    formats = {"output_config.format": settings.raw("format"), "output_format": fields.raw("output_format")}
    _format(body, agreed(formats))
    effort = settings.take("effort", str)
    given = fields.need("messages", list)
    state = _State(list(fields.objects("tools")))
    state.read_cache_control(fields)
    if (system := fields.raw("system")) is not None:
        _add_message(body, "system", system, "system", state)
    if not given:
        raise invalid("messages", "is empty.")
    messages = [Fields(message, f"messages[{number}]") for number, message in enumerate(given)]
    last_user = max((number for number, each in enumerate(given) if each.get("role") == "user"), default=0)
    for number, entry in enumerate(messages):
        where = entry.where
        role = entry.choose("role", ("user", "assistant", "system"), "")
        if not role:
            raise invalid(f"{where}.role", "is missing.", "missing_required_parameter")
        effort = entry.options("output_config").take("effort", str) or effort
        state.read_cache_control(entry)
        temporary = role == "system" and entry.choose("clear_at", ("never", "next_user_message"), "never") != "never"
        if role != "system" or entry.has("content"):
            _add_message(body, role, entry.raw("content"), f"{where}.content", state, temporary and number < last_user)
        if number < last_user:
            skip_content(entry)
    body.put("reasoning_effort", effort, "output_config.effort")
    if answered and body.messages and body.messages[-1]["role"] == "assistant":
        body.put("continue_final_message", True, "continue_final_message")
    _tools(body, state)
    return state.ttls


def _format(body: Translation, output_format: object) -> None:
    body.call("response_format.json_schema", "output_config.format")  # Only maps the field name, for errors.
    if isinstance(output_format, dict) and output_format.get("type") == "json_schema":
        schema = Fields(output_format).rest()
        output_format = {"type": schema.pop("type"), "json_schema": {"strict": True, **schema}}
    body.put("response_format", output_format, "output_config.format")


# ---------------------------------------------------------------- the conversation


def _add_message(
    body: Translation, role: str, content: object, where: str, state: _State, expired: bool = False
) -> None:
    """Append one Anthropic message. Tool results inside a user message become separate chat messages.

    :param expired: omit the text, but still apply tool changes.
    """
    calls: list[object] = []
    parts: dict[str, object] = {}
    reasoning: list[str] = []
    given = len(body.messages)
    for place, item in parts_of(content, where).items():
        block = Fields(item if isinstance(content, list) else {}, place)
        kind = block.take("type", str) or "text"
        state.read_cache_control(block)
        if kind == "tool_result":
            body.give(block.take("tool_use_id", str), _result(block, state), place)  # Append a tool message.
        elif kind == "tool_use" and role == "assistant":
            block.accept("caller", {"type": "direct"})
            function = {"name": block.take_if("name", str), "arguments": block.raw("input")}
            calls.append({"id": block.take_if("id", str), "type": "function", "function": function})
        elif kind == "thinking" and role == "assistant":
            reasoning.append(block.take("thinking", str) or "")
            block.discard("signature")
        elif kind in ("tool_addition", "tool_removal"):
            _change_tool(Fields(block.need("tool", dict), block.name("tool")), kind == "tool_addition", state)
        elif kind != "text" and role == "assistant":
            block.skip(kind)
        elif kind == "text" and expired:
            block.discard("text")
        else:
            parts[place] = item
    if parts or calls or any(reasoning) or (role != "system" and len(body.messages) == given):
        body.speak(role, parts, calls, where, "\n".join(filter(None, reasoning)))  # Append the message.


def _result(block: Fields, state: _State) -> object:
    """Return a tool result's content, and load the deferred tools that it references."""
    content = block.raw("content")
    parts = list(content) if isinstance(content, list) else [content] if content else []
    for number, part in enumerate(parts):
        if isinstance(part, dict):
            fields = Fields(part, block.name(f"content[{number}]"))
            state.read_cache_control(fields)
            if fields.raw("type") == "tool_reference":
                name = fields.need("tool_name", str)
                state.loaded[name] = True
                parts[number] = f"Loaded: {name}"
    if block.take("is_error", bool):
        return [FAILED, *parts]
    return parts if isinstance(content, list) else content


# ---------------------------------------------------------------- tools


def _change_tool(tool: Fields, added: bool, state: _State) -> None:
    """Apply a ``tool_addition`` or ``tool_removal``, whose tool is a name or a whole definition."""
    if tool.choose("type", ("tool_reference", "tool_definition"), "tool_reference") == "tool_reference":
        state.loaded[tool.need("name", str)] = added
        state.references.append(tool)
        return
    definition = Fields(tool.need("definition", dict), tool.name("definition"))
    state.tools.append(definition)
    state.loaded[str(definition.left.get("name"))] = added


def _tools(body: Translation, state: _State) -> None:
    """Translate the tools. Deferred tools are included once loaded, and come last to keep the prefix stable."""
    names = {str(tool.left.get("name")) for tool in state.tools}
    for reference in state.references:
        if reference.tracked["name"] not in names:
            reference.report(".name")
    # Anthropic's hosted search cannot load deferred tools here, so the model gets them all.
    load_all = any(str(tool.left.get("type")).startswith("tool_search") for tool in state.tools)
    for tool in sorted(state.tools, key=lambda each: bool(each.left.get("defer_loading"))):
        kind = tool.take("type", str) or "custom"
        deferred = tool.take("defer_loading", bool)
        state.read_cache_control(tool)
        if kind != "custom":
            skip_tool(tool, kind)
        elif state.loaded.get(str(tool.left.get("name")), load_all or not deferred):
            description = tool.take("description", str) or ""
            if examples := unwrap(tool.take("input_examples", list)):
                description += f"\nExample inputs: {json.dumps(examples, ensure_ascii=False)}"
            schema = agreed({tool.name(name): unwrap(tool.raw(name)) for name in ("input_schema", "parameters")})
            body.call(f"tools[{len(body.tools)}].function.parameters", tool.name("input_schema"))
            body.offer({"description": description, "parameters": schema, **tool.rest()}, tool.where)  # Add the tool.
        else:
            body.restricts_tools |= state.loaded.get(str(tool.left.get("name"))) is False
            unwrap(tool.tracked)
    choice = Fields(body.fields.raw("tool_choice") or {}, "tool_choice")
    kind = choice.choose("type", (*CHOICES, "tool"), "auto")
    if choice.take("disable_parallel_tool_use", bool):
        body.put("parallel_tool_calls", False, "tool_choice.disable_parallel_tool_use")
    body.call("tool_choice.function", "tool_choice")
    if kind == "tool":
        body.put("tool_choice", {"type": "function", "function": {"name": choice.need("name", str)}}, "tool_choice")
    elif kind != "auto":
        body.put("tool_choice", CHOICES[kind], "tool_choice")
