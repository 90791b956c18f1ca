"""Bodies of other APIs as chat completions that ask for the same: what reads those then serves all. No I/O.

Whatever has the same name in both goes on as it is, so this cluster's own fields can be used everywhere.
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
"""Where the name of a field ends, or that of one which holds it."""


class Translation:
    """A chat completion in the making, and what the client calls its fields."""

    def __init__(self, body: object) -> None:
        """Raises :class:`ApiError` for what is no object."""
        self.fields = Fields(body)
        """of the client's body; those that nobody takes go on as they are"""
        self.messages: list[dict[str, Any]] = []
        self.tools: list[object] = []
        self.ignored: list[str] = []
        """what was left out, in the client's words"""
        self.plain = False
        """it is no chat, but a completion of plain text"""
        self._chat: dict[str, Any] = {}
        self._names: dict[str, str] = {}

    def put(self, name: str, value: object, own: str) -> None:
        """Set a field of the chat, for the client's ``own`` one."""
        self.call(name, own)
        if value is not None:
            self._chat[name] = value

    def move(self, own: str, name: str) -> None:
        """Take the client's field ``own`` as the chat's ``name``."""
        self.put(name, self.fields.raw(own), own)

    def drop(self, *names: str) -> None:
        """Take fields that change no answer."""
        for name in names:
            self.fields.raw(name)

    def call(self, name: str, own: str) -> None:
        """What a field of the chat, and all in it, is to the client."""
        self._names[name] = own

    def say(self, message: dict[str, Any], own: str) -> None:
        """One more message."""
        self.call(f"messages[{len(self.messages)}]", own)
        self.messages.append(message)

    def speak(
        self, role: str, parts: Mapping[str, object], calls: Iterable[object], own: str, thought: str = ""
    ) -> None:
        """Somebody's words, by the places where the client wrote them, the calls after them and the thought before.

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
        """What a tool gave, to the call of that id. Of parts that are no text, such as pictures, only their kind is
        left, and they count as ignored: the agent goes on.
        """
        if isinstance(content, list):
            content = list(content)
            for number, part in enumerate(content):
                if isinstance(part, Mapping) and not is_text(part):
                    content[number] = {"type": "text", "text": f"[{part.get('type')}]"}
                    self.ignored.append(f"{own}:{part.get('type')}")
        self.say({"role": "tool", "tool_call_id": call, "content": content}, own)

    def offer(self, function: Mapping[str, Any], own: str) -> None:
        """One more tool: a function with the fields of :data:`FUNCTION`, and perhaps others."""
        self.call(f"tools[{len(self.tools)}].function", own)
        self.call(f"tools[{len(self.tools)}]", own)
        known = {name: function[name] for name in FUNCTION if name in function}
        self.tools.append({"type": "function", "function": known})

    def request(self) -> Request:
        """What is asked for. Raises :class:`ApiError`."""
        for name, value in self.fields.left.items():
            if name in self._chat or name == "messages":
                raise invalid(name, "does not belong to this address.", "unsupported_parameter")
            self._chat[name] = value
        if not self.plain:
            self._chat["messages"] = self.messages
        if self.tools:
            self._chat["tools"] = self.tools
        try:
            request = (read_completion if self.plain else read_chat)(self._chat)
        except ApiError as error:
            raise self.named(error) from error
        return replace(request, ignored=(*request.ignored, *self.ignored))

    def named(self, error: ApiError) -> ApiError:
        """The error in the client's words."""
        text = re.sub("`([^`]+)`", lambda found: f"`{self._own(found[1])}`", error.text)
        param = None if error.param is None else self._own(error.param)
        return ApiError(error.status, text, param=param, code=error.code, retry=error.retry)

    def _own(self, name: str) -> str:
        within = [chat for end in PLACE.finditer(name) if (chat := name[: end.start()]) in self._names]
        longest = within[-1] if within else ""
        return self._names.get(longest, "") + name[len(longest) :]


def parts_of(content: object, where: str) -> dict[str, object]:
    """The parts of a message's text, by their places. Raises :class:`ApiError`."""
    if content is None:
        raise invalid(where, "is missing.", "missing_required_parameter")
    if isinstance(content, list):
        return {f"{where}[{number}]": part for number, part in enumerate(content)}
    return {where: checked(content, str, where)}
