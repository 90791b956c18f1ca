"""Parse the reasoning switch, effort and budget under each API's field names. No I/O."""

from __future__ import annotations

from typing import Any

from reference_nodes.http._errors import invalid
from reference_nodes.http._tracking import unwrap
from reference_nodes.http.fields import Fields, agreed

SWITCHES = ("enable_thinking", "thinking", "reasoning", "think")
BUDGETS = (
    "reasoning_budget", "reasoning_budget_tokens", "thinking_budget", "thinking_budget_tokens", "thinking_token_budget",
)  # fmt: skip
THINKING_TYPES = {"enabled": True, "disabled": False, "adaptive": None, "auto": None, "between_tools": None}
"""The switch for each ``thinking.type``. None leaves the choice to the model."""
RESERVED_VARIABLES = ("messages", "tools", "documents", "add_generation_prompt")
"""Chat template variables that have their own request fields, so ``chat_template_kwargs`` may not set them."""
UNLIMITED = -1


def read_reasoning(fields: Fields) -> tuple[dict[str, Any], int | None]:
    """Return the chat template variables, and the reasoning budget in tokens. Raises :class:`ApiError`."""
    variables = unwrap(fields.take("chat_template_kwargs", dict)) or {}
    for name in RESERVED_VARIABLES:
        if name in variables:
            raise invalid(f"chat_template_kwargs.{name}", "cannot be set here.", "unsupported_parameter")
    thinking = fields.options("thinking")
    reasoning = fields.options("reasoning")
    effort = agreed({
        "reasoning_effort": fields.take("reasoning_effort", str),
        "reasoning.effort": reasoning.take("effort", str),
        "think": fields.take_if("think", str),
    })  # fmt: skip
    enabled = agreed({
        **{name: fields.take(name, bool) for name in SWITCHES},
        "thinking.type": THINKING_TYPES[thinking.choose("type", tuple(THINKING_TYPES), "auto")],
        "reasoning.enabled": reasoning.take("enabled", bool),
    })  # fmt: skip
    if enabled is None and effort == "none":
        enabled = False
    for name, value in (("reasoning_effort", effort), ("enable_thinking", enabled)):
        if value is not None and variables.setdefault(name, value) != value:
            raise invalid(f"chat_template_kwargs.{name}", "contradicts the request's reasoning setting; omit it.")
    if enabled is not None:
        variables.setdefault("thinking", enabled)  # Templates use one name or the other.
    budgets = {
        **{name: fields.take(name, int) for name in BUDGETS},
        "thinking.budget_tokens": thinking.take("budget_tokens", int),
        "reasoning.max_tokens": reasoning.take("max_tokens", int),
    }
    for name, budget in budgets.items():
        if budget is not None and not UNLIMITED <= budget < 1 << 32:
            raise invalid(name, f"must be a number of tokens, or {UNLIMITED} for no limit.")
    budget = agreed(budgets)
    return variables, None if budget == UNLIMITED else budget
