"""Render chat templates as transformers does, keeping user text distinct from the template's control tokens.

Templates are untrusted, so they run in jinja2's sandbox and see only plain data. The conversation is escaped first, so
only the template and the adapters can write control tokens; see `_chat.segments`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from functools import cache, cached_property, lru_cache, partial
from typing import Any

from dsdpmodels.base import UnsupportedModel

from ._chat.adapt import adapt, with_tool_list
from ._chat.check import Render, check, check_documents
from ._chat.images import render_with_images
from ._chat.normalize import REASONING_KEYS, Message, Tool, normalize
from ._chat.probe import Capabilities, probe
from ._chat.sandbox import Program, Steps
from ._chat.schemas import adapt_tools
from ._chat.segments import OPEN, Markup, Output, escape, unescaped

CHATML = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
"""The format for a model without a template, as in llama-server."""
_REMOVAL = re.compile(r"""\breplace\(\s*["']([^"']+)["']\s*,\s*(?:""|'')""")
"""Matches where a template deletes a string from a message, as SmolLM3's does with `/no_think`."""


class ChatTemplate:
    """A model's chat template, compiled on first use."""

    def __init__(self, source: str, tokens: Mapping[str, str], where: str) -> None:
        """`tokens`: the named special tokens, such as bos_token. `where`: the prefix of error messages."""
        self.source, self._tokens, self._where = source, tokens, where
        self._removed = frozenset(_REMOVAL.findall(source))
        self._probed: dict[bool, Capabilities] = {}
        """Probe results, keyed by whether the request has tools."""

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        control: Collection[str] = (),
        tools: Sequence[Mapping[str, Any]] | None = None,
        variables: Mapping[str, Any] | None = None,
        image_marker: str | None = None,
    ) -> tuple[str, bool]:
        """Return the prompt, and whether it has markers, which keep the conversation from forming `control` tokens.

        `tools`: functions that the model may call, in OpenAI's format. `variables`: additional template variables,
        such as `enable_thinking`. `image_marker`: required if the messages have image slots; see `_chat.images`.

        Features of the conversation that the template lacks are rewritten; see `_chat`.

        Raises UnsupportedModel if the template is broken, refuses the conversation, or drops or moves a part of it.
        """
        capabilities = self._capabilities(bool(tools))
        try:
            variables = capabilities.adapt_variables(variables or {})
            if tools and capabilities.lists_tools and not capabilities.whole_schemas:
                tools, settings = to_plain_data([tools, variables])
                tools = adapt_tools(self._renderer(Steps(), settings), capabilities.adapters, tools)
            data = [normalize(messages), tools or (), variables]
            turns, listed, settings = to_plain_data(data, frozenset(control), self._removed)
            if listed and not capabilities.lists_tools:
                turns, listed = with_tool_list(turns, listed), []
            turns = adapt(turns, capabilities.adapters)

            def render(messages: Sequence[Message], tools: Sequence[Tool]) -> str:
                return self._renderer(Steps(), settings)(messages, tools)

            def render_documents(documents: Sequence[Mapping[str, Any]]) -> str:
                return self._renderer(Steps(), {**settings, "documents": documents})(turns, listed)

            if settings.get("documents"):
                check_documents(render_documents, settings["documents"])
            if image_marker is None:
                text = render(turns, listed)
                check(render, turns, listed)
            else:
                text = render_with_images(render, turns, listed, image_marker)
        except Exception as error:  # A template is untrusted code, and may raise anything.
            raise UnsupportedModel(f"{self._where}: the chat template refuses this conversation: {error}") from error
        text = unescaped(text)
        return text, OPEN in text

    def as_it_is(self, messages: Sequence[Mapping[str, Any]], tools: Sequence[Mapping[str, Any]]) -> str:
        """Render the messages without adapting or checking them; empty if the template refuses them or is broken."""
        try:
            return self._renderer(Steps(), {})(*to_plain_data([normalize(messages), tools]))
        except Exception:  # A template is untrusted code, and may raise anything.
            return ""

    def after_response(self) -> str:
        """Return the text between a response and the user's next message. Raises as `render` does."""
        turns = {"question": "user", "RESPONSE_TEXT": "assistant", "FOLLOW_UP_TEXT": "user"}
        text, _ = self.render([{"role": role, "content": content} for content, role in turns.items()], ())
        between, found, _ = text.partition("RESPONSE_TEXT")[2].partition("FOLLOW_UP_TEXT")
        return between if found else ""

    def _capabilities(self, with_tools: bool) -> Capabilities:
        """Probe the template once. All samples share one budget of steps, in case it never ends."""
        if with_tools not in self._probed:
            literals = self.literals.split("\0")  # The probe would swallow a syntax error.
            self._probed[with_tools] = probe(partial(self._renderer, Steps()), with_tools, "tool" in literals)
        return self._probed[with_tools]

    def _renderer(self, steps: Steps, variables: Mapping[str, Any]) -> Render:
        def render(messages: Sequence[Message], tools: Sequence[Tool]) -> str:
            given = {
                "messages": [_with_reasoning(message) for message in messages],
                "tools": tools or variables.get("tools"),
                "documents": variables.get("documents"),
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
            return _compile(self.source)
        except (TemplateError, RecursionError) as error:
            raise UnsupportedModel(f"{self._where}: the chat template is broken: {error}") from error


@lru_cache(maxsize=16)
def _compile(source: str) -> Program:
    """Share a program between all readers of a model's files, and between the models of a family."""
    return Program(source)


def to_plain_data(data: Any, control: frozenset[str] = frozenset(), removed: frozenset[str] = frozenset()) -> Any:
    """Return a copy with only built-in types, in which all content is escaped; see `escape`."""
    escaped = cache(partial(escape, control=control, removed=removed))  # Keys and roles repeat.

    def plain(value: Any) -> Any:
        if isinstance(value, str):
            return escaped(value)
        if isinstance(value, Output):
            return "".join(each.text if isinstance(each, Markup) else escaped(each.text) for each in value.segments)
        if isinstance(value, Mapping):
            return {plain(str(key)): plain(item) for key, item in value.items()}
        if isinstance(value, Sequence):
            return [plain(item) for item in value]
        return value if value is None or isinstance(value, bool | int | float) else escaped(str(value))

    return plain(data)


def _with_reasoning(message: Message) -> Message:
    """Offer the reasoning under each name that templates use."""
    reasoning = message.get("reasoning_content")
    return message if reasoning is None else {**message, **dict.fromkeys(REASONING_KEYS, reasoning)}


def mark(text: str, control: Collection[str]) -> tuple[str, bool]:
    """Return user text with its `control` tokens escaped, and whether that took any markers."""
    text = escape(text, frozenset(control))
    return text, OPEN in text
