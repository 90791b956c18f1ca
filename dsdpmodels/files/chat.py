"""Render chat templates as transformers does, keeping user text distinct from the template's control tokens.

Templates are untrusted, so they run in jinja2's sandbox and see only plain data. A control token inside a conversation,
such as an end of turn, is wrapped in two marker characters (*marks*). Unmarked control tokens came from the template.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property, lru_cache, partial
from typing import Any

from dsdpmodels.base import UnsupportedModel

from ._chat.adapt import adapt, with_tool_list
from ._chat.check import Render, check
from ._chat.normalize import REASONING_KEYS, Message, Tool, normalize
from ._chat.probe import Capabilities, probe
from ._chat.schemas import adapt_tools
from .sandbox import Program, Steps

OPEN, CLOSE = "\ufdd0", "\ufdd1"
"""Markers around a control token that a user typed. Unicode reserves the noncharacters U+FDD0 to U+FDEF for internal
use, and they are stripped from user input."""
INTERNAL = "[\ufdd0-\ufdef]"


class ChatTemplate:
    """A model's chat template, compiled on first use."""

    def __init__(self, source: str, tokens: Mapping[str, str], where: str) -> None:
        """`tokens`: the named special tokens, such as bos_token. `where`: the prefix of error messages."""
        self.source, self._tokens, self._where = source, tokens, where
        self._probed: dict[bool, Capabilities] = {}
        """Probe results, keyed by whether the request has tools."""

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        control: Collection[str] = (),
        tools: Sequence[Mapping[str, Any]] | None = None,
        variables: Mapping[str, Any] | None = None,
    ) -> tuple[str, bool]:
        """Return the prompt, and whether it contains markers around `control` tokens that users typed.

        `tools`: functions that the model may call, in OpenAI's format. `variables`: additional template variables,
        such as `enable_thinking`.

        Features of the conversation that the template lacks are rewritten; see `_chat`.

        Raises UnsupportedModel if the template is broken, refuses the conversation, or drops or moves a part of it.
        """
        capabilities = self._capabilities(bool(tools))
        try:
            variables = capabilities.adapt_variables(variables or {})
            messages, tools = normalize(messages), tools or ()
            if tools and not capabilities.lists_tools:
                messages, tools = with_tool_list(messages, tools), ()
            elif tools and not capabilities.whole_schemas:
                (tools, settings), _ = _to_plain_data([tools, variables], ())
                tools = adapt_tools(self._renderer(Steps(), settings), capabilities.adapters, tools)
            messages = adapt(messages, capabilities.adapters)
            (turns, listed, settings), marked = _to_plain_data([messages, tools, variables], control)
            text = self._renderer(Steps(), settings)(turns, listed)
            check(self._renderer(Steps(), settings), turns, listed)
        except Exception as error:  # A template is untrusted code, and may raise anything.
            raise UnsupportedModel(f"{self._where}: the chat template refuses this conversation: {error}") from error
        return unescaped(text) if marked else text, marked

    def as_it_is(self, messages: Sequence[Mapping[str, Any]], tools: Sequence[Mapping[str, Any]]) -> str:
        """Render the messages without adapting or checking them; empty if the template refuses them or is broken."""
        try:
            return self._renderer(Steps(), {})(*_to_plain_data([normalize(messages), tools], ())[0])
        except Exception:  # A template is untrusted code, and may raise anything.
            return ""

    def _capabilities(self, with_tools: bool) -> Capabilities:
        """Probe the template once. All samples share one budget of steps, in case it never ends."""
        if with_tools not in self._probed:
            _ = self._program  # The probe would swallow a syntax error.
            self._probed[with_tools] = probe(partial(self._renderer, Steps()), with_tools)
        return self._probed[with_tools]

    def _renderer(self, steps: Steps, variables: Mapping[str, Any]) -> Render:
        def render(messages: Sequence[Message], tools: Sequence[Tool]) -> str:
            given = {
                "messages": [_with_reasoning(message) for message in messages],
                "tools": tools or variables.get("tools"),
                "documents": None,
                "add_generation_prompt": True,
            }
            return self._program.run(steps, {**self._tokens, **variables, **given})

        return render

    @property
    def literals(self) -> str:
        """All string literals in the template, separated by NUL characters."""
        return self._program.literals

    @cached_property
    def _program(self) -> Program:
        from jinja2 import TemplateError

        try:
            return Program(self.source)
        except (TemplateError, RecursionError) as error:
            raise UnsupportedModel(f"{self._where}: the chat template is broken: {error}") from error


def _to_plain_data(data: Any, control: Collection[str]) -> tuple[Any, bool]:
    """Return a copy with only built-in types and with `control` tokens marked, and whether any were marked."""
    marked = False

    def plain(value: Any) -> Any:
        nonlocal marked
        if isinstance(value, str):
            text, found = mark(value, control)
            marked |= found
            return text
        if isinstance(value, Mapping):
            return {plain(str(key)): plain(item) for key, item in value.items()}
        if isinstance(value, Sequence):
            return [plain(item) for item in value]
        return value if value is None or isinstance(value, bool | int | float) else str(value)

    return plain(data), marked


def _with_reasoning(message: Message) -> Message:
    """Offer the reasoning under each name that templates use."""
    reasoning = message.get("reasoning_content")
    return message if reasoning is None else {**message, **dict.fromkeys(REASONING_KEYS, reasoning)}


def whole(text: str) -> str:
    """Join surrogate pairs and replace lone surrogates. JSON can carry them, but no tokenizer accepts them."""
    try:
        text.encode()
        return text
    except UnicodeEncodeError:
        return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def mark(text: str, control: Collection[str]) -> tuple[str, bool]:
    """Return user text with markers around its control tokens, and whether it contains any."""
    text = whole(text) if text.isascii() else re.sub(INTERNAL, "", whole(text))
    if not any(token in text for token in control):
        return text, False
    marked, count = either(frozenset(control)).subn(lambda found: OPEN + found[0] + CLOSE, text)
    return marked, count > 0


def unescaped(text: str) -> str:
    """Restore markers that were escaped because the template printed a list in Python or JSON notation."""
    for character in (OPEN, CLOSE):
        text = text.replace(json.dumps(character)[1:-1], character)
    return text


@lru_cache(maxsize=16)
def either(tokens: frozenset[str]) -> re.Pattern[str]:
    """Return a pattern that matches any of the tokens, longest first. With no tokens, it never matches."""
    return re.compile("|".join(map(re.escape, sorted(tokens, key=len, reverse=True))) or "(?!)")
