"""Decide whether an unsupported part of a request is reported or rejected. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from reference_nodes.http.base.errors import invalid
from reference_nodes.http.base.spooled_body import discard_references
from reference_nodes.http.parsers.fields import Fields

MEDIA = frozenset((
    "image", "images", "image_url", "image_data", "multimodal_data", "multi_modal_data", "audio", "audios",
    "input_audio", "video", "videos", "files", "attachments",
))  # fmt: skip
CONTENT = MEDIA | {
    "content", "system", "system_prompt", "instructions", "documents", "input_prefix", "input_suffix", "input_extra",
    "tools", "functions", "mcp_servers", "tool_calls", "input_schema", "schema", "json_schema", "lora",
}  # fmt: skip
"""Fields that would change the answer wherever they appear."""
PROVIDER_ONLY = ("web_search", "image_generation", "tool_search", "advisor", "server_tool_use", "redacted_thinking")
"""Type prefixes of history that only a provider can use."""
DATA_SOURCES = ("file_search", "mcp")
"""Type prefixes of the hosted tools that supply the user's own data. Without them, the model would invent it."""
ADVICE = {"prompt_logprobs": "use `echo` and `logprobs` in /v1/completions"}
MAX_REPORTED = 1000
SUPPORTED_MEDIA = "models read only text, and images in the user messages and tool results of a chat."


def ignored_fields(fields: Fields) -> tuple[str, ...]:
    """Return the paths of all that the parsers left unread. Raises :class:`ApiError` if any of it is content."""
    paths: list[str] = []
    for path, name, value in fields.tracked.leftovers():
        if value and name in CONTENT and isinstance(value, str | list | dict):
            advice = f" here; {SUPPORTED_MEDIA}" if name in MEDIA else " here; omit it."
            raise invalid(path, f"is not supported{advice}", "unsupported_parameter")
        discard_references(value)
        if len(paths) < MAX_REPORTED:
            paths.append(path)
    return tuple(paths)


def reject_unless_neutral(fields: Fields, neutral_values: Mapping[str, tuple[Any, ...]]) -> None:
    """Consume unsupported fields that are empty or have a neutral value. Raises :class:`ApiError` for any other."""
    for name, neutral in neutral_values.items():
        fields.accept(name, *neutral, "", [], *(() if name == "web_search_options" else ({},)))  # That is a switch.
        if fields.has(name):
            advice = ADVICE.get(name, "omit it")
            raise invalid(fields.name(name), f"is not supported; {advice}.", "unsupported_parameter")


def skip_content(message: Fields) -> None:
    """Report the unread content of an earlier message. Rejecting it would block every later turn."""
    for name in sorted(CONTENT & message.left.keys()):
        message.ignore(name)


def skip_tool(tool: Fields, kind: str) -> None:
    """Report a tool of an unsupported type. Raises :class:`ApiError` for :data:`DATA_SOURCES`."""
    if kind.startswith(DATA_SOURCES):
        text = f"is {kind!r}, which is not supported; omit the tool, or define it as a function with a schema."
        raise invalid(tool.name("type"), text, "unsupported_value")
    tool.skip(kind)


def skip_item(item: Fields, kind: str) -> None:
    """Report an unsupported item of the conversation if it is empty or :data:`PROVIDER_ONLY`, or raise ApiError."""
    if not kind.startswith(PROVIDER_ONLY) and item.left.keys() - {"id", "status"}:
        text = f"is {kind!r}, which is not supported; omit the item, or send its content as text."
        raise invalid(item.name("type"), text, "unsupported_value")
    item.skip(kind)
