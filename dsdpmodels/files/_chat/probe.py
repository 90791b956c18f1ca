"""Find out what a chat template cannot render, by trying sample conversations."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from . import adapt
from .adapt import Adapter
from .check import Render, check
from .normalize import Message, Tool, normalize
from .schemas import renders_whole_schemas

EFFORTS = ("none", "no_think", "minimal", "low", "medium", "high", "xhigh", "max")
"""Values of `reasoning_effort`, ascending."""


def _calling(*ids: str, arguments: Any = None, **fields: str) -> Message:
    function = {"name": "forecast", "arguments": arguments or {"city": "Oslo"}}
    calls = [{"id": call_id, "type": "function", "function": function} for call_id in ids]
    return {"role": "assistant", "content": "", "tool_calls": calls, **fields}


SYSTEM, USER, ANSWER, RESULT = ({"role": role, "content": "Text."} for role in ("system", "user", "assistant", "tool"))
CALL, CALL_WITH_TEXT = _calling("abcdefghi"), _calling("abcdefghi", content="Text.")
SCHEMA = {"type": "object", "properties": {"city": {"type": "string", "description": "Where."}}, "required": ["city"]}
TOOL = {"type": "function", "function": {"name": "forecast", "description": "The weather.", "parameters": SCHEMA}}

PROBES: Sequence[tuple[Sequence[Sequence[Message]], Sequence[Collection[Adapter]]]] = (
    ([[USER, ANSWER, USER]], [{adapt.add_empty_reasoning}, {adapt.content_as_parts}]),
    ([[USER, USER, ANSWER, USER], [USER, ANSWER, ANSWER, USER]], [{adapt.merge_repeated_roles}]),
    ([[ANSWER, USER], [ANSWER]], [{adapt.start_with_user}]),
    ([[USER, {**ANSWER, "content": ""}, USER]], [{adapt.drop_empty_answers}]),
    ([[SYSTEM, USER, ANSWER, USER]], [{adapt.system_into_first_user}]),
    ([[SYSTEM, USER, ANSWER]], [{adapt.system_into_last_user}]),
    ([[SYSTEM]], [{adapt.lone_system_as_user}]),
    ([[SYSTEM, SYSTEM, SYSTEM, USER]], [{adapt.merge_leading_system}]),
    (
        [[SYSTEM, USER, ANSWER, SYSTEM, USER], [USER, SYSTEM, ANSWER, USER], [USER, SYSTEM, USER, SYSTEM]],
        [{adapt.late_system_as_user}],
    ),
    (
        [[USER, CALL, RESULT], [USER, CALL, RESULT, _calling("bcdefghij"), RESULT, ANSWER, USER]],
        [
            {adapt.arguments_as_json},
            {adapt.null_call_content},
            {adapt.arguments_as_json, adapt.null_call_content},
            {adapt.results_as_text},
            {adapt.results_as_text, adapt.calls_as_text},
        ],
    ),
    ([[USER, _calling("call_1"), RESULT]], [{adapt.shorten_ids}]),
    ([[USER, _calling("abcdefghi", arguments=odd), RESULT] for odd in ('{"a', [1])], [{adapt.arguments_as_objects}]),
    ([[USER, _calling("abcdefghi", "bcdefghij"), RESULT, RESULT]], [{adapt.split_parallel_calls}]),
    ([[USER, CALL, RESULT, USER]], [{adapt.answer_before_user}]),
    ([[USER, RESULT], [USER, ANSWER, RESULT, ANSWER, USER]], [{adapt.orphan_results_as_text}]),
    (
        [[USER, CALL, RESULT, CALL_WITH_TEXT, RESULT], [USER, CALL_WITH_TEXT, RESULT, ANSWER, USER]],
        [{adapt.split_past_call_text}, {adapt.split_call_text}, {adapt.split_call_text_alternating}],
    ),
    ([[USER, {**CALL_WITH_TEXT, "reasoning_content": "Text."}, RESULT]], [{adapt.merge_call_reasoning}]),
)
"""Conversations with one feature each, and the remedies to try if the template fails them, the mildest first.

A row may use the features of the rows above it.
"""


@dataclass(frozen=True, slots=True)
class Capabilities:
    """The result of probing one template."""

    adapters: frozenset[Adapter]
    """Adapters for the features that the template lacks."""
    lists_tools: bool
    whole_schemas: bool
    """Whether the template renders every keyword of a tool's schema."""
    efforts: tuple[str, ...]
    """The values in `EFFORTS` that the template accepts."""
    needs_defaults: bool
    """Whether the template fails without `default_variables`."""

    def adapt_variables(self, variables: Mapping[str, Any]) -> Mapping[str, Any]:
        """Add missing variables, and replace an unsupported reasoning effort with the nearest (on a tie, higher)."""
        if self.needs_defaults:
            variables = {**default_variables(), **variables}
        effort = variables.get("reasoning_effort")
        if effort not in EFFORTS or not self.efforts:
            return variables
        nearest = min(reversed(self.efforts), key=lambda other: abs(EFFORTS.index(other) - EFFORTS.index(effort)))
        return {**variables, "reasoning_effort": nearest}


def default_variables() -> dict[str, Any]:
    """Return the variables that some tool-use templates read unchecked. Other templates test if they are defined."""
    return {"tools": [], "functions": "[]", "datetime": datetime.now().strftime("%b %d %Y")}


def probe(renderer: Callable[[Mapping[str, Any]], Render], with_tools: bool, names_tool_role: bool) -> Capabilities:
    """Probe a template. `renderer` binds its variables. Many templates take other branches `with_tools`.

    `names_tool_role`: the template tests for that role. Others copy any role, even one that the model never saw.
    """
    defaults: dict[str, Any] = {}

    def passes(sample: Sequence[Message], adapters: Collection[Adapter], tools: Sequence[Tool], /, **more: Any) -> bool:
        try:
            check(renderer(defaults | more), adapt.adapt(normalize(sample), adapters), tools)
        except Exception:  # A template is untrusted code, and may raise anything.
            return False
        return True

    if not passes([USER], (), []) and passes([USER], (), [], **default_variables()):
        defaults = default_variables()
    lists_tools = with_tools and any(passes([USER], each, [TOOL]) for each in ((), [adapt.content_as_parts]))
    tools, adapters = [TOOL] if lists_tools else [], frozenset[Adapter]()
    for samples, remedies in PROBES:
        candidates = (adapters.union(remedy) for remedy in ((), *remedies))
        working = (each for each in candidates if all(passes(sample, each, tools) for sample in samples))
        adapters = next(working, adapters)
    if names_tool_role and adapt.calls_as_text in adapters:
        # SmolLM3's template lacks only calls. The model follows results better in its own format than in our tags.
        native = adapters - {adapt.results_as_text}
        if all(passes(sample, native, tools) for samples, _ in PROBES for sample in samples if RESULT in sample):
            adapters = native
    if _late_system_changes_prefix(renderer(defaults), adapters, tools):
        adapters |= {adapt.late_system_as_user}
    efforts = tuple(effort for effort in EFFORTS if passes([USER], adapters, tools, reasoning_effort=effort))
    whole_schemas = lists_tools and renders_whole_schemas(renderer(defaults), adapters)
    return Capabilities(adapters, lists_tools, whole_schemas, efforts, bool(defaults))


def _late_system_changes_prefix(render: Render, adapters: Collection[Adapter], tools: Sequence[Tool]) -> bool:
    """Some templates move the tools to a late system message, which would invalidate the prefix cache."""
    samples = ([USER, ANSWER, USER], [USER, ANSWER, SYSTEM, USER])
    try:
        heads = [render(adapt.adapt(sample, adapters), tools).partition(USER["content"])[0] for sample in samples]
    except Exception:  # A template is untrusted code, and may raise anything.
        return False
    return len(heads[0]) != len(heads[1])  # The text itself may contain the time of day.
