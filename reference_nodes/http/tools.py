"""Functions that a model may ask its client to call: their definitions in a request, the calls in an answer. No I/O.

Models write calls in two ways, and both are understood wherever a request brings tools::

    <tool_call>{"name": "weather", "arguments": {"city": "Oslo"}}</tool_call>      anywhere in the answer
    {"name": "weather", "parameters": {"city": "Oslo"}}                            as the whole of it, or a list of such
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from reference_nodes.http.fields import Fields
from reference_nodes.http.refusals import ApiError, invalid
from reference_nodes.text._nesting import deeper_than
from reference_nodes.text.calls import BEGIN, END, Wanted
from reference_nodes.text.pieces import overlap
from reference_nodes.text.request import Tool

NAME = re.compile(r"[A-Za-z0-9_.:/-]{1,128}")
DEEP = 64
"""Levels of a call's arguments; templates show deeper ones as text."""


@dataclass(frozen=True, slots=True)
class Call:
    """A call that the model wants."""

    name: str
    arguments: str
    """JSON"""


# ---------------------------------------------------------------- in a request


def read_tools(fields: Fields) -> tuple[tuple[Tool, ...], Wanted]:
    """``tools`` as chat templates take them, and what ``tool_choice`` says. Raises :class:`ApiError`."""
    given, strict = fields.take("tools", list) or [], set[str]()
    read = (_tool(Fields(item, f"tools[{number}]"), strict) for number, item in enumerate(given))
    tools, choice = tuple(tool for tool in read if tool), fields.raw("tool_choice")
    if choice == "none":
        return (), Wanted()
    if choice in (None, "auto"):
        return tools, Wanted(strict=frozenset(strict))
    only = None if choice in ("required", "any") else _named(choice)
    names = [tool["function"]["name"] for tool in tools]
    if not names or only not in (None, *names):
        what = "a call" if only is None else f"a call of {only!r}"
        raise invalid("tool_choice", f"demands {what}; `tools` has {', '.join(map(repr, names)) or 'none'}.")
    return tools, Wanted(True, only, frozenset(strict))


def _named(choice: object) -> str:
    """The function that has to be called."""
    fields = Fields(choice, "tool_choice") if isinstance(choice, Mapping) else None
    if fields is None or fields.raw("type") not in (None, "function"):
        raise invalid("tool_choice", "can be 'auto', 'none', 'required' or a function.", "unsupported_value")
    # Some programs leave out the object in between, as newer endpoints do.
    function = Fields(fields.need("function", dict), "tool_choice.function") if fields.has("function") else fields
    return function.need("name", str)


def _tool(fields: Fields, strict: set[str]) -> Tool | None:
    """None: one of a kind that is not known, which the model then does not call. ``strict`` gets its name if it is."""
    if (fields.take("type", str) or "function") != "function":
        return None
    # Some programs leave out the object in between, as newer endpoints do.
    function = Fields(fields.need("function", dict), fields.name("function")) if fields.has("function") else fields
    name = function.need("name", str)
    if not NAME.fullmatch(name):
        raise invalid(function.name("name"), f"is {name!r}; 1 to 128 letters, digits and _ . : / - are taken.")
    if function.take("strict", bool):
        strict.add(name)
    found = {
        "name": name,
        "description": function.take("description", str) or "",
        "parameters": function.take("parameters", dict) or {"type": "object", "properties": {}},
    }
    return {"type": "function", "function": found}


def read_calls(value: object, where: str) -> list[dict[str, Any]]:
    """``tool_calls`` of an earlier answer, broken ones too. Raises :class:`ApiError` where there are no objects."""
    if value is None:
        return []
    if not isinstance(value, list):
        raise ApiError(400, f"`{where}` must be an array.", param=where, code="invalid_type")
    return [read_call(item, f"{where}[{number}]") for number, item in enumerate(value)]


def read_call(value: object, where: str) -> dict[str, Any]:
    """Templates want arguments as an object; what is none stays as it was written."""
    fields = Fields(value, where)
    function = fields.raw("function") or fields.raw("custom")
    if not isinstance(function, Mapping):
        function = {}
    name, written = function.get("name"), function.get("arguments", function.get("input"))
    arguments = _arguments(written) if isinstance(written, str) else written
    found = {"name": name if isinstance(name, str) else "", "arguments": {} if arguments is None else arguments}
    its = fields.raw("id")
    return {**({"id": its} if isinstance(its, str) else {}), "type": "function", "function": found}


def _arguments(text: str) -> object:
    if not text.strip():
        return {}
    try:
        found = json.loads(text)
    except (ValueError, RecursionError):
        return text
    return text if deeper_than(found, DEEP) else found


# ---------------------------------------------------------------- in an answer


class CallReader:
    """Text in; out comes what is no call. Calls are in :attr:`calls` once they are whole.

    :param one: the client takes no more than the first.
    """

    def __init__(self, tools: Sequence[Tool], one: bool = False) -> None:
        self._names = {tool["function"]["name"] for tool in tools}
        self._most = 1 if one else None
        self._held = ""
        self._begun = False
        """something came that is neither white space nor the beginning of JSON"""
        self._called = False
        """nothing but ends of lines has come since the last call"""
        self.calls: list[Call] = []

    def push(self, text: str) -> str:
        """The text that is certain to be no call; may be empty."""
        self._held += text
        if not self._begun and self._held.lstrip()[:1] in ("", "{", "["):
            return ""  # all of it may be one call
        self._begun = True
        out = ""
        self._between_calls()
        while (at := self._held.find(BEGIN)) >= 0:
            inside, end, rest = self._held[at + len(BEGIN) :].partition(END)
            if not end:
                break
            out += self._held[:at]
            found = calls_in(inside, self._names)
            self._take(found)
            # What looks like a call and is none is the reader's to see.
            out += "" if found else BEGIN + inside + END
            self._held, self._called = rest, bool(found)
            self._between_calls()
        keep = len(self._held) - at if at >= 0 else overlap(self._held, BEGIN)
        out += self._held[: len(self._held) - keep]
        self._held = self._held[len(self._held) - keep :]
        return out

    def _take(self, found: list[Call]) -> None:
        self.calls = [*self.calls, *found][: self._most]

    def _between_calls(self) -> None:
        """Lines that only part a call from what follows are no text."""
        if self._called:
            self._held = self._held.lstrip("\n")
            self._called = not self._held

    def finish(self) -> str:
        """What was held back and is no call, at the end of the answer."""
        text, self._held = self._held, ""
        inside = text.removeprefix(BEGIN) if self._begun else text
        # Some models leave out the end mark of their last call.
        if (not self._begun or inside != text) and (found := calls_in(inside, self._names)):
            self._take(found)
            return ""
        return text


def calls_in(text: str, names: set[str]) -> list[Call]:
    """The calls that a text consists of; none if it holds anything else, or a tool that there is not."""
    try:
        found = json.loads(text)
        return [_wanted(item, names) for item in (found if isinstance(found, list) else [found])]
    except (ValueError, RecursionError):
        return []


def _wanted(item: object, names: set[str]) -> Call:
    """Raises ValueError for what is no call."""
    if not isinstance(item, dict) or not isinstance(name := item.get("name"), str) or name not in names:
        raise ValueError("no call of a tool that there is")
    arguments = item.get("arguments", item.get("parameters", {}))
    return Call(name, arguments if isinstance(arguments, str) else json.dumps(arguments))


def arguments_of(call: Call) -> dict[str, Any]:
    """A call's arguments as an object, for APIs that know no others: a model may write anything."""
    found = _arguments(call.arguments)
    return found if isinstance(found, dict) else {"arguments": found}
