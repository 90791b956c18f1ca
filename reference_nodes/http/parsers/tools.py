"""Tool calling: parse tool definitions and earlier calls in a request, and tool calls in a response. No I/O."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from reference_nodes.http.base.asgi import Verbatim
from reference_nodes.http.base.errors import ApiError, invalid
from reference_nodes.http.parsers.fields import Fields, agreed, replace_surrogates
from reference_nodes.http.parsers.tracking import unwrap
from reference_nodes.http.parsers.unsupported import skip_tool
from reference_nodes.text.grammar.tools import ToolSettings
from reference_nodes.text.parsing import Call
from reference_nodes.text.request import Tool
from reference_nodes.text.schema.nesting import deeper_than

MAX_ARGUMENT_DEPTH = 64
"""Maximum nesting depth of a call's arguments. Deeper arguments are passed to templates as text."""


# ---------------------------------------------------------------- in a request


def read_tools(fields: Fields) -> tuple[tuple[Tool, ...], ToolSettings]:
    """Return ``tools`` in chat template format, and the parsed ``tool_choice``. Raises :class:`ApiError`."""
    given, strict, eager = fields.take("tools", list) or [], set[str](), set[str]()
    read = (_tool(Fields(item, f"tools[{number}]"), strict, eager) for number, item in enumerate(given))
    tools, choice = tuple(tool for tool in read if tool), fields.raw("tool_choice")
    if choice == "none":
        return (), ToolSettings()
    if choice in (None, "auto"):
        return tools, ToolSettings(strict=frozenset(strict), eager=frozenset(eager))
    only = None if choice in ("required", "any") else _named(choice)
    names = [tool["function"]["name"] for tool in tools]
    if not names or only not in (None, *names):
        what = "a call" if only is None else f"a call of {only!r}"
        raise invalid("tool_choice", f"requires {what}; `tools` has {', '.join(map(repr, names)) or 'none'}.")
    return tools, ToolSettings(True, only, frozenset(strict))


def _named(choice: object) -> str:
    """Return the name of the function that ``tool_choice`` requires."""
    fields = Fields(choice, "tool_choice") if isinstance(choice, Mapping) else None
    if fields is None or fields.raw("type") not in (None, "function"):
        raise invalid("tool_choice", "can be 'auto', 'none', 'required' or a function.", "unsupported_value")
    # Some clients omit the nested `function` object, as in the Responses API.
    function = Fields(fields.need("function", dict), "tool_choice.function") if fields.has("function") else fields
    return function.need("name", str)


def _tool(fields: Fields, strict: set[str], eager: set[str]) -> Tool | None:
    """Parse one tool and add its name to the sets that apply. Returns None for a tool that is skipped."""
    if (kind := fields.take("type", str) or "function") != "function":
        skip_tool(fields, kind)
        return None
    # Some clients omit the nested `function` object, as in the Responses API.
    function = Fields(fields.need("function", dict), fields.name("function")) if fields.has("function") else fields
    name = function.need("name", str)
    if not name.strip():
        raise invalid(function.name("name"), "is empty.")
    if function.take("strict", bool):
        strict.add(name)
    if function.take("eager_input_streaming", bool):
        eager.add(name)
    schemas = {function.name(key): unwrap(function.take(key, dict)) or None for key in ("parameters", "input_schema")}
    found = {
        "name": name,
        "description": function.take("description", str) or "",
        "parameters": agreed(schemas) or {"type": "object", "properties": {}},
    }
    return {"type": "function", "function": found}


def read_calls(value: object, where: str) -> list[dict[str, Any]]:
    """Parse an earlier response's ``tool_calls``, even malformed ones. Raises :class:`ApiError` for non-objects."""
    if value is None:
        return []
    if not isinstance(value, list):
        raise ApiError(400, f"`{where}` must be an array.", param=where, code="invalid_type")
    return [read_call(item, f"{where}[{number}]") for number, item in enumerate(value)]


def read_call(value: object, where: str) -> dict[str, Any]:
    """Parse one earlier call. Arguments are decoded for the template if they are valid JSON, else kept as text."""
    fields = Fields(value, where)
    fields.accept("type", "function", "custom")
    function = fields.options("function" if fields.left.get("function") else "custom")
    for each in (fields, function):
        each.discard("index")
    written = unwrap(function.raw("arguments" if function.has("arguments") else "input"))
    arguments = _arguments(written) if isinstance(written, str) else written
    found = {"name": function.take_if("name", str) or "", "arguments": {} if arguments is None else arguments}
    call_id = fields.take_if("id", str)
    return {**({} if call_id is None else {"id": call_id}), "type": "function", "function": found}


def _arguments(text: str) -> object:
    if not text.strip():
        return {}
    try:
        found = json.loads(text)
    except (ValueError, RecursionError):
        return text
    return text if deeper_than(found, MAX_ARGUMENT_DEPTH) else replace_surrogates(found)


# ---------------------------------------------------------------- in a response


def calls_in(text: str, names: set[str]) -> list[Call]:
    """Parse a text that consists only of JSON tool calls. Returns [] for any other text or an unknown tool."""
    try:
        found = json.loads(text)
        return [_to_call(item, names) for item in (found if isinstance(found, list) else [found])]
    except (ValueError, RecursionError):
        return []


def _to_call(item: object, names: set[str]) -> Call:
    """Convert a JSON object to a call. Raises ValueError if it does not call a known tool."""
    if not isinstance(item, dict) or not isinstance(name := item.get("name"), str) or name not in names:
        raise ValueError("the model's output is not a call of any tool that the request declares")
    arguments = item.get("arguments", item.get("parameters", {}))
    return Call(name, arguments if isinstance(arguments, str) else json.dumps(arguments))


def arguments_of(call: Call) -> dict[str, Any]:
    """Return a call's arguments as an object, for APIs that require one. Any other value is wrapped."""
    found = _arguments(call.arguments)
    return found if isinstance(found, dict) else {"arguments": found}


def verbatim(call: Call) -> Verbatim | dict[str, Any]:
    """Like :func:`arguments_of`, but keep an object's original JSON: Python would turn ``1e999`` into infinity."""
    try:
        is_object = isinstance(json.loads(call.arguments, parse_constant=int), dict)
    except (ValueError, RecursionError):
        is_object = False
    return Verbatim(call.arguments) if is_object else {"arguments": call.arguments}
