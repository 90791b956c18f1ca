"""Translate other APIs' request bodies into chat completion requests, so that one parser serves all. No I/O.

Fields with the same name in both APIs pass through unchanged, so DSDP's extension fields work in every API.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from reference_nodes.http.fields import Fields, checked
from reference_nodes.http.history import is_text
from reference_nodes.http.refusals import ApiError, invalid
from reference_nodes.http.requests import Request, read_chat, read_completion

FUNCTION = ("name", "description", "parameters", "strict", "eager_input_streaming")
PLACE = re.compile(r"[.\[]|$")
"""Matches the end of each component of a field path."""


class Translation:
    """A chat completion request under construction, with the client's original field names for error messages."""

    def __init__(self, body: object) -> None:
        """Raises :class:`ApiError` if ``body`` is not an object."""
        self.fields = Fields(body)
        """The client's body. Fields that are not consumed pass through unchanged."""
        self.messages: list[dict[str, Any]] = []
        self.tools: list[object] = []
        self.ignored: list[str] = []
        """The ignored fields, by the client's names."""
        self.plain = False
        """Whether this is a text completion rather than a chat."""
        self.logprobs = False
        """Whether the API can return logprobs."""
        self._chat: dict[str, Any] = {}
        self._names: dict[str, str] = {}

    def put(self, name: str, value: object, own: str) -> None:
        """Set the chat field ``name``, which corresponds to the client's field ``own``."""
        self.call(name, own)
        if value is not None:
            self._chat[name] = value

    def move(self, own: str, name: str) -> None:
        """Consume the client's field ``own`` and set it as the chat field ``name``."""
        self.put(name, self.fields.raw(own), own)

    def drop(self, *names: str) -> None:
        """Consume and discard fields that cannot affect the output."""
        for name in names:
            self.fields.raw(name)

    def call(self, name: str, own: str) -> None:
        """Record that the client knows the chat field ``name``, including its subfields, as ``own``."""
        self._names[name] = own

    def say(self, message: dict[str, Any], own: str) -> None:
        """Append a message that came from the client's field ``own``."""
        self.call(f"messages[{len(self.messages)}]", own)
        self.messages.append(message)

    def speak(
        self, role: str, parts: Mapping[str, object], calls: Iterable[object], own: str, thought: str = ""
    ) -> None:
        """Append content ``parts`` (keyed by the client's field paths), tool calls and reasoning for ``role``.

        These APIs send one turn as several items, so adjacent items of one role form one message.
        """
        if not self.messages or self.messages[-1]["role"] != role:
            self.say({"role": role, "content": []}, own)
        message = self.messages[-1]
        for place, part in parts.items():
            self.call(f"messages[{len(self.messages) - 1}].content[{len(message['content'])}]", place)
            message["content"].append(part)
        for call in calls:
            message.setdefault("tool_calls", []).append(call)
        if thought:
            message["reasoning_content"] = thought

    def give(self, call: object, content: object, own: str) -> None:
        """Append the result of the tool call with id ``call``.

        Non-text parts, such as images, are replaced by their type and reported as ignored, so the agent can continue.
        """
        if isinstance(content, list):
            content = list(content)
            for number, part in enumerate(content):
                if isinstance(part, Mapping) and not is_text(part):
                    content[number] = {"type": "text", "text": f"[{part.get('type')}]"}
                    self.ignored.append(f"{own}:{part.get('type')}")
        self.say({"role": "tool", "tool_call_id": call, "content": content}, own)

    def offer(self, function: Mapping[str, Any], own: str) -> None:
        """Append a function tool. Only the fields in :data:`FUNCTION` are kept."""
        self.call(f"tools[{len(self.tools)}].function", own)
        self.call(f"tools[{len(self.tools)}]", own)
        known = {name: function[name] for name in FUNCTION if name in function}
        self.tools.append({"type": "function", "function": known})

    def request(self) -> Request:
        """Parse and return the translated request. Raises :class:`ApiError`."""
        for name, value in self.fields.left.items():
            if name in self._chat or name == "messages":
                raise invalid(name, "is not valid for this endpoint.", "unsupported_parameter")
            self._chat[name] = value
        if not self.plain:
            self._chat["messages"] = self.messages
        if self.tools:
            self._chat["tools"] = self.tools
        try:
            request = (read_completion if self.plain else read_chat)(self._chat, self.logprobs)
        except ApiError as error:
            raise self.named(error) from error
        return replace(request, ignored=(*request.ignored, *self.ignored))

    def named(self, error: ApiError) -> ApiError:
        """Return the error with field names translated back to the client's."""
        text = re.sub("`([^`]+)`", lambda found: f"`{self._own(found[1])}`", error.text)
        param = None if error.param is None else self._own(error.param)
        return ApiError(error.status, text, param=param, code=error.code, retry=error.retry)

    def _own(self, name: str) -> str:
        within = [chat for end in PLACE.finditer(name) if (chat := name[: end.start()]) in self._names]
        longest = within[-1] if within else ""
        return self._names.get(longest, "") + name[len(longest) :]


def parts_of(content: object, where: str) -> dict[str, object]:
    """Return a message's content parts, keyed by field path. Raises :class:`ApiError`."""
    if content is None:
        raise invalid(where, "is missing.", "missing_required_parameter")
    if isinstance(content, list):
        return {f"{where}[{number}]": part for number, part in enumerate(content)}
    return {where: checked(content, str, where)}
