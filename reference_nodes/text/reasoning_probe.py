"""Find out which reasoning settings a chat template obeys, by rendering it with each. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._chat.probe import EFFORTS
from dsdpmodels.files.tokens import Text

SWITCH_VARIABLES = ("enable_thinking", "thinking")
"""Templates read one name or the other."""
NO_EFFORT = ("none", "no_think")
ON = dict.fromkeys(SWITCH_VARIABLES, True)
OFF = dict.fromkeys(SWITCH_VARIABLES, False)
QUESTION = {"role": "user", "content": "Why?"}


class ReasoningSupport:
    """How a template renders a question after the ``system`` messages. ``tokenizer`` is None for the test model."""

    def __init__(
        self,
        tokenizer: Text | None,
        system: Sequence[Mapping[str, Any]] = (),
        tools: Sequence[Mapping[str, Any]] = (),
        variables: Mapping[str, Any] | None = None,
    ) -> None:
        self._tokenizer = tokenizer
        self._messages = [*system, QUESTION]
        self._tools = tools
        self._variables = variables or {}

    @cached_property
    def has_switch(self) -> bool:
        return self._render(**ON) != self._render(**OFF)

    @cached_property
    def off_by_default(self) -> bool:
        if self.disabling_efforts:
            return None in self.disabling_efforts
        return self.has_switch and self._render() == self._render(**OFF)

    @cached_property
    def has_efforts(self) -> bool:
        low, high, highest = (self._render(**ON, reasoning_effort=effort) for effort in ("low", "high", "max"))
        return not low == high == highest

    @cached_property
    def disabling_efforts(self) -> tuple[str | None, ...]:
        """If the effort is the only switch, as in Mistral's templates: the values that mean off. None is no value."""
        if self._tokenizer is None or self.has_switch or set(NO_EFFORT).isdisjoint(self._tokenizer.written.split("\0")):
            return ()
        off = self._render(reasoning_effort="none")
        if off == self._render(reasoning_effort="high"):
            return ()
        efforts = tuple(effort for effort in EFFORTS if self._render(reasoning_effort=effort) == off)
        return (*efforts, None) if self._render() == off else efforts

    def _render(self, **variables: object) -> list[int] | None:
        if self._tokenizer is None:
            return None
        try:
            return self._tokenizer.encode_chat(self._messages, self._tools, {**self._variables, **variables})
        except UnsupportedModel:
            return None
