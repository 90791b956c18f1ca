"""Translate a ``/v1/responses`` request body into a chat completion request. No I/O.

The request is built in a ``Translation``: ``put`` sets a field, ``speak`` adds a message, ``give`` a tool result and
``offer`` a tool. ``call`` only records the client's name for a field, so that error messages can use it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from reference_nodes.http.fields import Fields
from reference_nodes.http.refusals import invalid
from reference_nodes.http.tools import NAME
from reference_nodes.http.translation import Translation, parts_of

HARMLESS = (
    "stream_options", "max_tool_calls", "context_management", "background_options",
    "storage_routing", "access_programs", "image",
)  # fmt: skip
"""Ignored fields, which only concern execution or OpenAI's hosted tools."""
LOGPROBS = "message.output_text.logprobs"
KEPT_ELSEWHERE = ("previous_response_id", "conversation")
"""Fields that refer to a conversation stored on the server, which are rejected."""
CALLS = {"function_call": "arguments", "custom_tool_call": "input"}
"""Input item types that are tool calls, and the field that holds their arguments."""
ROLES = ("user", "assistant", "system", "developer")
RESULTS = tuple(f"{kind}_output" for kind in CALLS)


def translate(body: Translation) -> dict[str, tuple[str, str]]:
    """Fill in the chat request. Raises ApiError.

    Returns the namespaced functions, as a map from the name that the model sees to the client's (namespace, name).
    """
    fields = body.fields
    for name in KEPT_ELSEWHERE:
        if fields.raw(name):
            raise invalid(name, "is not supported: nothing is stored here; send the conversation itself.")
    if fields.raw("background"):
        raise invalid("background", "is not supported: nothing is stored here.", "unsupported_parameter")
    body.drop(*HARMLESS)
    if LOGPROBS in (fields.take("include", list) or ()):  # All other values concern OpenAI's hosted tools.
        body.ignored.append(f"include:{LOGPROBS}")
    body.move("max_output_tokens", "max_completion_tokens")
    if (reasoning := fields.take("reasoning", dict)) is not None:
        body.put("reasoning_effort", reasoning.get("effort"), "reasoning.effort")
    _format(body, fields.take("text", dict) or {})
    if (instructions := fields.raw("instructions")) is not None:
        body.speak("system", parts_of(instructions, "instructions"), (), "instructions")
    _input(body, fields.raw("input"))
    return _tools(body)


def _format(body: Translation, text: Mapping[str, Any]) -> None:
    """Translate ``text.format``, which has the schema fields inline rather than nested under ``json_schema``."""
    body.call("response_format.json_schema", "text.format")
    form = text.get("format")
    if isinstance(form, dict) and form.get("type") == "json_schema":
        form = {"type": "json_schema", "json_schema": {name: form[name] for name in form if name != "type"}}
    body.put("response_format", form, "text.format")


# ---------------------------------------------------------------- the conversation


def _input(body: Translation, given: object) -> None:
    body.call("messages", "input")
    if isinstance(given, str):
        body.speak("user", parts_of(given, "input"), (), "input")
        return
    if given is None:
        raise invalid("input", "is missing.", "missing_required_parameter")
    if not isinstance(given, list):
        raise invalid("input", "must be a string or an array.", "invalid_type")
    if not given:
        raise invalid("input", "is empty.")
    for number, item in enumerate(given):
        _item(body, item, f"input[{number}]")


def _item(body: Translation, item: object, where: str) -> None:
    fields = Fields(item, where)
    kind = fields.take("type", str) or "message"
    if kind == "message":
        role = fields.choose("role", ROLES, "")
        if not role:
            raise invalid(f"{where}.role", "is missing.", "missing_required_parameter")
        body.speak(
            "system" if role == "developer" else role, parts_of(fields.raw("content"), f"{where}.content"), (), where
        )
    elif kind in CALLS:
        _call(body, fields, kind, where)
    elif kind in RESULTS:
        body.give(fields.raw("call_id"), fields.raw("output"), where)
        body.call(f"messages[{len(body.messages) - 1}].content", f"{where}.output")
    elif kind == "item_reference":
        raise invalid(
            where, "is an `item_reference`, but this server stores no items: send the item itself.", "unsupported_value"
        )
    elif kind == "reasoning":
        parts = fields.take("content", list) or []  # reasoning without plain content is only usable by its producer
        said = [part["text"] for part in parts if isinstance(part, dict) and isinstance(part.get("text"), str)]
        if said:
            body.speak("assistant", {}, (), where, "\n".join(said))
    else:
        body.ignored.append(f"{where}:{kind}")


def _call(body: Translation, fields: Fields, kind: str, where: str) -> None:
    """Attach a tool call to the preceding assistant message, so that the same output yields the same prompt."""
    arguments = fields.raw(CALLS[kind])
    function = {
        "name": _named(fields.left),
        "arguments": arguments if kind == "function_call" else {"input": arguments},
    }
    body.speak("assistant", {}, [{"id": fields.raw("call_id"), "type": "function", "function": function}], where)


# ---------------------------------------------------------------- tools


def full_name(namespace: object, name: object) -> Any:
    """Return the function name that the model sees, with the namespace as a prefix."""
    return f"{namespace}.{name}" if isinstance(namespace, str) and namespace else name


def _tools(body: Translation) -> dict[str, tuple[str, str]]:
    spaces: dict[str, tuple[str, str]] = {}
    allowed = _choice(body, body.fields.raw("tool_choice"))

    def offer(function: dict[str, Any], where: str) -> None:
        if allowed is None or str(function.get("name")) in allowed:
            body.offer(function, where)

    for number, item in enumerate(body.fields.take("tools", list) or []):
        where = f"tools[{number}]"
        tool = Fields(item, where)
        kind = tool.take("type", str)
        if kind == "function":
            offer(dict(tool.left), where)
        elif kind == "namespace":
            space = tool.need("name", str)
            if not NAME.fullmatch(space):  # It becomes a prefix of each function's name.
                raise invalid(tool.name("name"), f"is {space!r}; use 1 to 128 letters, digits and _ . : / - only.")
            for inner, each in enumerate(tool.take("tools", list) or []):
                function = dict(Fields(each, f"{where}.tools[{inner}]").left)
                name = function.get("name")
                if function.pop("type", "function") != "function" or not isinstance(name, str):
                    body.ignored.append(f"{where}.tools[{inner}]")
                    continue
                function["name"] = full_name(space, name)
                spaces[function["name"]] = (space, name)
                offer(function, f"{where}.tools[{inner}]")
        else:
            body.ignored.append(f"{where}:{kind}")
    return spaces


def _choice(body: Translation, choice: object) -> set[str] | None:
    """Translate ``tool_choice``. Returns the names of the allowed functions, or None if all are allowed."""
    allowed = None
    if isinstance(choice, dict) and choice.get("type") == "function":  # the name is not nested here
        choice = {"type": "function", "function": {"name": _named(choice)}}
    elif isinstance(choice, dict) and choice.get("type") == "allowed_tools":
        listed = Fields(choice, "tool_choice").take("tools", list) or []
        allowed = {str(_named(tool)) for tool in listed if isinstance(tool, dict)}
        choice = choice.get("mode")
    body.call("tool_choice.function", "tool_choice")
    body.put("tool_choice", choice, "tool_choice")
    return allowed


def _named(tool: Mapping[str, Any]) -> Any:
    return full_name(tool.get("namespace"), tool.get("name"))
