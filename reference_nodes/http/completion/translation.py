"""Translate other APIs' request bodies into chat completion requests, so that one parser serves all. No I/O.

Fields with the same name in both APIs pass through unchanged, so DSDP's extension fields work in every API.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from reference_nodes.http.base.errors import ApiError, invalid
from reference_nodes.http.completion.request import Request, read_chat, read_completion
from reference_nodes.http.parsers.fields import Fields, agreed, checked
from reference_nodes.http.parsers.history import is_text
from reference_nodes.http.parsers.tracking import unwrap
from reference_nodes.http.parsers.unsupported import ignored_fields
from reference_nodes.text.field_aliases import standard_name

PATH_COMPONENT_END = re.compile(r"[.\[:]|$")
"""Matches the end of each component of a field path."""


class Translation:
    """A chat completion request under construction, with the client's original field names for error messages.

    An API adapter adds fields, messages, tool results and tool definitions, then calls :meth:`request`. With each item
    it passes the item's path in the client's body, so that a validation error names the field that the client wrote.
    """

    def __init__(self, body: object) -> None:
        """Raises :class:`ApiError` if ``body`` is not an object."""
        self.fields = Fields(body)
        """The client's body. Fields that are not consumed pass through unchanged."""
        self.messages: list[dict[str, Any]] = []
        self.tools: list[object] = []
        self.tool_types: dict[str, str] = {}
        """The client's type of each tool, by name. The model sees them all as functions."""
        self.restricts_tools = False
        """Whether the client forbids some of its own tools."""
        self.defaults: dict[str, object] = {}
        """This API's values for the chat fields that the client does not set."""
        self.plain = False
        """Whether this is a text completion rather than a chat."""
        self.logprobs = False
        """Whether the API can return logprobs."""
        self._after_file_question = False
        self._chat: dict[str, Any] = {}
        self._names: dict[str, str] = {}
        self._reasoning: dict[int, list[str]] = {}
        """Reasoning blocks by message index."""

    def put(self, name: str, value: object, own: str) -> None:
        """Set the chat field ``name``, which corresponds to the client's field ``own``.

        Raises :class:`ApiError` if it already has another value.
        """
        if name in self._chat:
            agreed({self._names[name]: self._chat[name], own: unwrap(value)})
            return
        self.call(name, own)
        if value is not None:
            self._chat[name] = value

    def move(self, own: str, name: str) -> None:
        """Consume the client's field ``own`` and set it as the chat field ``name``."""
        self.put(name, self.fields.raw(own), own)

    def drop(self, *names: str) -> None:
        """Consume and discard fields that cannot affect the output."""
        self.fields.discard(*names)

    def call(self, name: str, own: str) -> None:
        """Make errors about the chat field ``name`` and its subfields use the client's field path ``own`` instead."""
        self._names[name] = own

    def say(self, message: dict[str, Any], own: str) -> None:
        """Append a complete chat message, and record its path in the client's body for error messages."""
        self.call(f"messages[{len(self.messages)}]", own)
        self.messages.append(message)

    def speak(
        self, role: str, parts: Mapping[str, object], calls: Iterable[object], own: str, thought: str = ""
    ) -> None:
        """Add content ``parts`` (keyed by the client's field paths), tool calls and reasoning to ``role``'s turn.

        These APIs send one turn as several items, so adjacent items of one role form one message. A user's question
        about a file stays apart, because it may be a rejected one that the client keeps sending.
        """
        if not self.messages or self.messages[-1]["role"] != role or self._after_file_question:
            self.say({"role": role, "content": []}, own)
        is_file = [isinstance(part, Mapping) and not is_text(part) for part in parts.values()]
        self._after_file_question = role == "user" and any(is_file) and not all(is_file)
        message = self.messages[-1]
        for path, part in parts.items():
            self.call(f"messages[{len(self.messages) - 1}].content[{len(message['content'])}]", path)
            message["content"].append(part)
        for call in calls:
            message.setdefault("tool_calls", []).append(call)
        if thought:
            self._reasoning.setdefault(len(self.messages) - 1, []).append(thought)

    def give(self, call: object, content: object, own: str) -> None:
        """Append the result of the tool call with id ``call``."""
        self.say({"role": "tool", "tool_call_id": call, "content": content}, own)

    def offer(self, function: Mapping[str, Any], own: str) -> None:
        """Append the definition of a function tool, and record its path in the client's body for error messages."""
        self.call(f"tools[{len(self.tools)}].function", own)
        self.call(f"tools[{len(self.tools)}]", own)
        self.tools.append({"type": "function", "function": dict(function)})

    def request(self) -> Request:
        """Parse and return the translated request. Raises :class:`ApiError`."""
        for name, value in self.fields.rest().items():
            self.put(name, value, name)
        if "messages" in self._chat:
            raise invalid(self.field_name("messages"), "is not valid for this endpoint.", "unsupported_parameter")
        for index, blocks in self._reasoning.items():
            self.messages[index]["reasoning_content"] = "\n".join(blocks)
        if not self.plain:
            self._chat["messages"] = self.messages
        if self.tools:
            self._chat["tools"] = self.tools
        given = {standard_name(name, value) for name, value in self._chat.items()}
        defaults = {name: value for name, value in self.defaults.items() if name not in given}
        try:
            request = (read_completion if self.plain else read_chat)(defaults | self._chat, self.logprobs)
        except ApiError as error:
            raise self.named(error) from error
        if self.tools:  # A conversation may redefine a tool.
            latest = {tool["function"]["name"]: tool for tool in request.tools}
            calls = replace(request.calls, restricted=self.restricts_tools)
            request = replace(request, tools=tuple(latest.values()), calls=calls)
        return replace(request, ignored=(*map(self.field_name, request.ignored), *ignored_fields(self.fields)))

    def named(self, error: ApiError) -> ApiError:
        """Return the error with field names translated back to the client's."""
        text = re.sub("`([^`]+)`", lambda found: f"`{self.field_name(found[1])}`", error.text)
        param = None if error.param is None else self.field_name(error.param)
        return ApiError(error.status, text, param=param, code=error.code, retry=error.retry)

    def field_name(self, name: str) -> str:
        """Return the client's name for a field of the chat request."""
        prefixes = [chat for end in PATH_COMPONENT_END.finditer(name) if (chat := name[: end.start()]) in self._names]
        longest = prefixes[-1] if prefixes else ""
        return self._names.get(longest, "") + name[len(longest) :]


def parts_of(content: object, where: str) -> dict[str, object]:
    """Return a message's content parts, keyed by field path. Raises :class:`ApiError`."""
    if content is None:
        raise invalid(where, "is missing.", "missing_required_parameter")
    if isinstance(content, list):
        return {f"{where}[{number}]": part for number, part in enumerate(content)}
    return {where: checked(content, str, where)}
