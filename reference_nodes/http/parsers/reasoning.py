"""Parse the reasoning switch, effort and budget under each API's field names. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from dsdpmodels.files._chat.probe import EFFORTS
from reference_nodes.http.base.errors import invalid
from reference_nodes.http.parsers.fields import Fields
from reference_nodes.http.parsers.tracking import unwrap
from reference_nodes.text.reasoning_probe import SWITCH_VARIABLES

SWITCHES = ("enable_thinking", "think", "thinking", "reasoning")
BUDGETS = (
    "reasoning_budget", "reasoning_budget_tokens", "thinking_budget", "thinking_budget_tokens", "thinking_token_budget",
)  # fmt: skip
SWITCH_WORDS = {
    **dict.fromkeys(("on", "true", "enabled"), True),
    **dict.fromkeys(("off", "false", "disabled"), False),
    **dict.fromkeys(("", "auto", "default", "adaptive", "between_tools"), None),
}
"""None leaves the choice to the model."""
UNLIMITED = -1

Meaning = tuple[str, Any] | None
"""A setting (``enabled``, ``effort`` or ``budget``) and its value; None if a field's value is not understood."""


class ReasoningFields(NamedTuple):
    """The values for `Request.variables`, `Request.reasoning_budget` and `Request.reasoning_fields`."""

    variables: dict[str, Any]
    budget: int | None
    names: dict[str, str]


def read_reasoning(fields: Fields, variables: dict[str, Any]) -> ReasoningFields:
    """Consume the reasoning fields, and add them to the template's ``variables``. Raises :class:`ApiError`.

    Of fields that disagree, the first wins. The others are reported as ignored, like values that mean nothing here.
    """
    variables = dict(variables)
    values: dict[str, Any] = {}
    names: dict[str, str] = {}
    for name, meaning in (*_in_variables(variables), *_in_fields(fields)):
        if meaning is None:
            fields.report(name)
            continue
        setting, value = meaning
        if setting == "budget" and not UNLIMITED <= value < 1 << 32:
            raise invalid(name, f"must be a number of tokens, or {UNLIMITED} for no limit.")
        if value is not None:
            names.setdefault(setting, name)
            if values.setdefault(setting, value) != value:
                fields.report(name)
    for name in SWITCH_VARIABLES:
        if "enabled" in values and (variables.get(name) is None or _switch(variables[name])):
            variables[name] = values["enabled"]
    if "effort" in values:
        variables["reasoning_effort"] = values["effort"]
    budget = values.get("budget")
    return ReasoningFields(variables, None if budget == UNLIMITED else budget, names)


def _in_variables(variables: dict[str, Any]) -> Iterator[tuple[str, Meaning]]:
    """These come first: users set them to override what their client sends. Other values are the template's own."""
    readers: dict[str, Callable[[object], Meaning]] = {
        **dict.fromkeys(SWITCH_VARIABLES, _switch),
        "reasoning_effort": _any_effort,
    }
    for name, read in readers.items():
        if meaning := read(variables.get(name)):
            yield f"chat_template_kwargs.{name}", meaning


def _in_fields(fields: Fields) -> Iterator[tuple[str, Meaning]]:
    thinking = fields.options("thinking")
    reasoning = fields.options("reasoning")
    places: list[tuple[Fields, str, Callable[[object], Meaning]]] = [
        *((fields, name, _switch_or_effort) for name in SWITCHES),
        (thinking, "type", _switch),
        (reasoning, "enabled", _switch),
        (fields, "reasoning_effort", _any_effort),
        (reasoning, "effort", _any_effort),
        (fields.options("output_config"), "effort", _any_effort),
        *((fields, name, _budget) for name in BUDGETS),
        (thinking, "budget_tokens", _budget),
        (reasoning, "max_tokens", _budget),
    ]
    for parent, name, read in places:
        if parent.has(name):
            yield parent.name(name), read(unwrap(parent.raw(name)))


def _switch(value: object) -> Meaning:
    if isinstance(value, str) and value.lower() in SWITCH_WORDS:
        return "enabled", SWITCH_WORDS[value.lower()]
    return ("enabled", bool(value)) if value in (0, 1) else None


def _switch_or_effort(value: object) -> Meaning:
    if isinstance(value, str) and value.lower() in EFFORTS:
        return "effort", value.lower()
    return _switch(value)


def _any_effort(value: object) -> Meaning:
    """A template may have levels of its own."""
    return _switch_or_effort(value) or (("effort", value) if isinstance(value, str) else None)


def _budget(value: object) -> Meaning:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return ("budget", value) if type(value) is int else None
