"""The one decision about a request's reasoning, which the template, the grammar and the parser follow. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from reference_nodes.text.prompt.reasoning import is_thinking
from reference_nodes.text.reasoning_probe import NO_EFFORT, SWITCH_VARIABLES, ReasoningSupport
from reference_nodes.text.request import Request, Unapplied
from reference_nodes.text.vocabulary import Vocabulary


@dataclass(frozen=True, slots=True)
class ReasoningSetting:
    """What a request asks for."""

    enabled: bool | None
    """None is the model's default."""
    effort: str | None
    budget: int | None
    """In tokens; None is unlimited."""


def reasoning_of(request: Request) -> ReasoningSetting:
    """Reduce a request's fields to one setting. The switch decides, or else the effort, or else the budget."""
    switches = map(request.variables.get, SWITCH_VARIABLES)
    enabled = next((value for value in switches if isinstance(value, bool)), None)
    given = request.variables.get("reasoning_effort")
    effort = given if isinstance(given, str) else None
    budget = request.reasoning_budget
    if enabled is None and effort:
        enabled = effort not in NO_EFFORT
    if enabled is None and budget is not None:
        enabled = budget > 0
    # A model may start to reason whatever its template says. A receipt cannot cover the tokens that would stop it.
    if enabled is False and not request.receipt:
        budget = 0
    return ReasoningSetting(enabled, effort, budget)


def can_reason(vocabulary: Vocabulary) -> bool:
    """Return whether any reasoning setting applies to a model. Raises UnsupportedModel for a broken template."""
    support = vocabulary.reasoning_support
    return bool(vocabulary.dialect.thought or support.has_switch or support.has_efforts)


def with_switch(request: Request, default: bool | None = None) -> Request:
    """Return the request with its decision, or else ``default``, under each name that chat templates read."""
    enabled = reasoning_of(request).enabled
    if enabled is None:
        enabled = default
    if enabled is None:
        return request
    return replace(request, variables={**dict.fromkeys(SWITCH_VARIABLES, enabled), **request.variables})


def for_template(request: Request, vocabulary: Vocabulary) -> Request:
    """Like :func:`with_switch`, and also set the effort for a template that has no other switch."""
    request = with_switch(request)
    setting = reasoning_of(request)
    if setting.enabled is None or not (disabling := vocabulary.reasoning_support.disabling_efforts):
        return request
    if setting.enabled and setting.effort not in disabling:
        return request
    return replace(request, variables={**request.variables, "reasoning_effort": "high" if setting.enabled else "none"})


def may_start_reasoning(request: Request, vocabulary: Vocabulary) -> bool:
    """Return whether a grammar lets the model open a reasoning block. Denied prose, models take any way around."""
    enabled = reasoning_of(request).enabled
    if enabled is None:
        return not (request.messages and vocabulary.reasoning_support.off_by_default)
    return enabled


def unapplied_reasoning(request: Request, vocabulary: Vocabulary, prompt: Sequence[int]) -> list[Unapplied]:
    """Return the reasoning fields that have no effect on this prompt."""
    setting = reasoning_of(request)
    if not (setting.enabled and request.messages) or request.prefix is not None:
        return []
    names = request.reasoning_fields or {"enabled": "enable_thinking"}
    if not _turns_on(request, vocabulary, prompt):
        text = f"the chat template of {vocabulary.name} does not turn reasoning on for this conversation"
        return [Unapplied(name, "", text) for name in dict.fromkeys(names.values())]
    if setting.effort and not vocabulary.reasoning_support.has_efforts:
        text = f"{vocabulary.name} reasons, but has no effort levels"
        return [Unapplied(names.get("effort", "reasoning_effort"), "level", text)]
    return []


def _turns_on(request: Request, vocabulary: Vocabulary, prompt: Sequence[int]) -> bool:
    support = vocabulary.reasoning_support
    if vocabulary.dialect.thought is None:
        return support.has_switch or support.has_efforts
    opened = is_thinking(vocabulary, prompt)
    if opened is None:  # The template wrote an empty block.
        return False
    if opened or support.disabling_efforts or not support.off_by_default:
        return True
    # Granite 3.3 ignores its switch if there is a system message, a tool or a document.
    conversation = vocabulary.modelfile.conversation(request.messages)
    system = [message for message in conversation[:1] if message["role"] == "system"]
    tools = request.tools if vocabulary.takes_tools else ()
    return ReasoningSupport(vocabulary.tokenizer, system, tools, request.variables).has_switch
