"""Functions that a model may ask its client to call: their definitions in a request, the calls in an answer. No I/O."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from reference_nodes.http.exchange import Verbatim
from reference_nodes.http.fields import Fields
from reference_nodes.http.refusals import ApiError, invalid
from reference_nodes.text._nesting import deeper_than
from reference_nodes.text.calls import Wanted
from reference_nodes.text.parsing import CALLS, THINK, THOUGHTS, TOOL_NAME, Calls, Reader
from reference_nodes.text.parsing import Call as Call
from reference_nodes.text.request import Tool
from reference_nodes.text.thoughts import thought_and_text

NAME = TOOL_NAME
DEEP = 64
"""Levels of a call's arguments; templates show deeper ones as text."""


# ---------------------------------------------------------------- in a request


def read_tools(fields: Fields) -> tuple[tuple[Tool, ...], Wanted]:
    """``tools`` as chat templates take them, and what ``tool_choice`` says. Raises :class:`ApiError`."""
    given, strict, eager = fields.take("tools", list) or [], set[str](), set[str]()
    read = (_tool(Fields(item, f"tools[{number}]"), strict, eager) for number, item in enumerate(given))
    tools, choice = tuple(tool for tool in read if tool), fields.raw("tool_choice")
    if choice == "none":
        return (), Wanted()
    if choice in (None, "auto"):
        return tools, Wanted(strict=frozenset(strict), eager=frozenset(eager))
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


def _tool(fields: Fields, strict: set[str], eager: set[str]) -> Tool | None:
    """None: one of an unknown kind, which the model then does not call. Adds its name to the sets that apply."""
    if (fields.take("type", str) or "function") != "function":
        return None
    # Some programs leave out the object in between, as newer endpoints do.
    function = Fields(fields.need("function", dict), fields.name("function")) if fields.has("function") else fields
    name = function.need("name", str)
    if not NAME.fullmatch(name):
        raise invalid(function.name("name"), f"is {name!r}; 1 to 128 letters, digits and _ . : / - are taken.")
    if function.take("strict", bool):
        strict.add(name)
    if function.take("eager_input_streaming", bool):
        eager.add(name)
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
    """Text of an unknown model in; out comes what is no call. Calls are in :attr:`calls`.

    :param one: the client takes no more than the first.
    """

    def __init__(self, tools: Sequence[Tool], one: bool = False) -> None:
        # In some families calls and thoughts are messages of one form, and cannot be read apart.
        self._reader = Reader([form for form in THOUGHTS if form != THINK], False, CALLS, tools, one=one)
        self._calls = Calls()

    @property
    def calls(self) -> list[Call]:
        """As far as they have come."""
        return self._calls.all()

    def sort(self, text: str, last: bool = False) -> tuple[str, str]:
        """(what is certain to be a thought, what is certain to be text). ``last``: no more comes."""
        spans = [*self._reader.push(text), *(self._reader.finish() if last else ())]
        for span in spans:
            self._calls.add(span.kind, span.text)
        return thought_and_text(spans)

    def push(self, text: str) -> str:
        """The text that is certain to be no call; may be empty."""
        return "".join(self.sort(text))

    def finish(self) -> str:
        """What was held back and is no call, at the end of the answer."""
        return "".join(self.sort("", last=True))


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


def verbatim(call: Call) -> Verbatim | dict[str, Any]:
    """As :func:`arguments_of`, but an object stays as the model wrote it: ``1e999`` is no number to Python."""
    try:
        is_object = isinstance(json.loads(call.arguments, parse_constant=int), dict)
    except (ValueError, RecursionError):
        is_object = False
    return Verbatim(call.arguments) if is_object else {"arguments": call.arguments}
