"""The request's settings as a response repeats them, with every field that Open Responses requires. No I/O.

The request may be invalid, because a stream that fails also has a response object.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

NUMBER = (int, float)
SIMPLE_FIELDS: dict[str, tuple[type | tuple[type, ...], object]] = {
    "model": (str, ""),
    "instructions": (str, None),
    "previous_response_id": (str, None),
    "max_output_tokens": (int, None),
    "max_tool_calls": (int, None),
    "temperature": (NUMBER, 1.0),
    "top_p": (NUMBER, 1.0),
    "presence_penalty": (NUMBER, 0.0),
    "frequency_penalty": (NUMBER, 0.0),
    "top_logprobs": (int, 0),
    "parallel_tool_calls": (bool, True),
    "truncation": (str, "disabled"),
    "store": (bool, False),
    "metadata": (dict, {}),
    "prompt_cache_key": (str, None),
    "safety_identifier": (str, None),
    "user": (str, None),
}
"""The type and the default of each field that is repeated unchanged."""
EFFORTS = ("none", "low", "medium", "high", "xhigh")
VERBOSITIES = ("low", "medium", "high")
OTHER_TOOL_TYPES = ("custom", "namespace", "tool_search")
"""OpenAI's additions to Open Responses that the model gets. Hosted tools are skipped, so they are not repeated."""


def echoed_fields(asked: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a response that come from the request body ``asked``."""
    simple = {
        name: asked[name] if isinstance(asked.get(name), kind) else default
        for name, (kind, default) in SIMPLE_FIELDS.items()
    }
    tools = asked.get("tools")
    effort = _object(asked.get("reasoning")).get("effort")
    return {
        **simple,
        "background": False,
        "service_tier": "default",
        "reasoning": {"effort": effort if effort in EFFORTS else None, "summary": None},
        "text": _text(_object(asked.get("text"))),
        "tool_choice": _tool_choice(asked.get("tool_choice")),
        "tools": list(filter(None, (_tool(_object(tool)) for tool in (tools if isinstance(tools, list) else ())))),
    }


def _object(value: object) -> dict[str, Any]:
    """Return an object without its null fields. Any other value counts as empty."""
    return {name: item for name, item in value.items() if item is not None} if isinstance(value, dict) else {}


def _text(text: Mapping[str, Any]) -> dict[str, Any]:
    output_format = {"type": "text", **_object(text.get("format"))}
    if output_format["type"] == "json_schema":
        output_format = {"name": "response", "description": None, "strict": True, **output_format}
    verbosity = {"verbosity": text["verbosity"]} if text.get("verbosity") in VERBOSITIES else {}
    return {"format": output_format, **verbosity}


def _tool(tool: Mapping[str, Any]) -> Mapping[str, Any] | None:
    if tool.get("type", "function") == "function":
        return {"type": "function", "description": None, "parameters": None, "strict": False, **tool}
    return tool if tool["type"] in OTHER_TOOL_TYPES else None


def _tool_choice(choice: object) -> object:
    if not isinstance(choice, dict):
        return "required" if choice == "any" else choice or "auto"
    defaults = {"mode": "auto", "tools": []} if choice.get("type") == "allowed_tools" else {"type": "function"}
    return defaults | _object(choice)
