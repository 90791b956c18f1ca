"""Chat templates: what transformers gives to them, and the marks that keep a user's text apart from the template's own.

Templates come from strangers, so they run in jinja2's sandbox and see plain data only. A control token in a
conversation, such as an end of turn, is put between two marks. What comes out without marks the template wrote.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property, lru_cache
from itertools import chain
from typing import Any

from dsdpmodels.base import UnsupportedModel

from .retelling import retold, spelled
from .sandbox import Program, Steps

OPEN, CLOSE = "\ufdd0", "\ufdd1"
"""Around a control token that a user typed. Unicode keeps U+FDD0 to U+FDEF for such use inside of programs: they are no
characters, and are taken out of what users type."""
INTERNAL = "[\ufdd0-\ufdef]"


class ChatTemplate:
    """A template of one model, compiled when it is first used."""

    def __init__(self, source: str, tokens: Mapping[str, str], where: str) -> None:
        """`tokens`: the named special tokens, such as bos_token; `where` begins the text of errors."""
        self.source, self._tokens, self._where = source, tokens, where

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        control: Collection[str] = (),
        tools: Sequence[Mapping[str, Any]] | None = None,
        variables: Mapping[str, Any] | None = None,
    ) -> tuple[str, bool]:
        """The text to continue, and whether there are marks in it: around `control` tokens that users typed.

        `tools`: functions that the model may want called, in OpenAI's form. `variables`: what this template has
        besides, such as `enable_thinking`.

        A template that refuses the conversation gets it again in plainer words.

        Raises UnsupportedModel where the template is broken or refuses all of them.
        """
        if "tool_calls" not in self.source:
            messages = spelled(messages)
        program, steps = self._program, Steps()
        refusal: Exception | None = None
        for told in chain([messages], retold(messages)):
            try:
                given, marked = self._plain(told, control, tools, variables or {})
                text = program.run(steps, given)
            except Exception as error:  # a stranger's program: any error is its own
                refusal = refusal or error
            else:
                return unescaped(text) if marked else text, marked
        raise UnsupportedModel(f"{self._where}: the chat template refuses this conversation: {refusal}") from refusal

    def as_it_is(self, messages: Sequence[Mapping[str, Any]], tools: Sequence[Mapping[str, Any]]) -> str:
        """The text of just these messages, never retold; empty where the template refuses them or is broken."""
        try:
            return self._program.run(Steps(), self._plain(messages, (), tools, {})[0])
        except Exception:  # a stranger's program: any error is its own
            return ""

    def _plain(
        self,
        messages: Sequence[Mapping[str, Any]],
        control: Collection[str],
        tools: Sequence[Mapping[str, Any]] | None,
        variables: Mapping[str, Any],
    ) -> tuple[dict[str, Any], bool]:
        """What the template sees, with marks, and whether there are any."""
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

        # A null in a message says that there is nothing; in a tool's schema or a call's arguments it is a value.
        said = [{key: item for key, item in message.items() if item is not None} for message in messages]
        given: dict[str, Any] = {
            **self._tokens,
            **plain(variables),
            "messages": [_with_reasoning(message) for message in plain(said)],
            "tools": plain(tools or None),
            "documents": None,
            "add_generation_prompt": True,
        }
        return given, marked

    @property
    def literals(self) -> str:
        """All that the template can write by itself, pieces parted by a zero character."""
        return self._program.literals

    @cached_property
    def _program(self) -> Program:
        from jinja2 import TemplateError

        try:
            return Program(self.source)
        except (TemplateError, RecursionError) as error:
            raise UnsupportedModel(f"{self._where}: the chat template is broken: {error}") from error


def _with_reasoning(message: dict[str, Any]) -> dict[str, Any]:
    """What a model thought goes by several names; templates know one of the first two."""
    found = next((message[name] for name in ("reasoning_content", "thinking", "reasoning") if name in message), None)
    return message if found is None else {"thinking": found, **message, "reasoning_content": found}


def whole(text: str) -> str:
    """Halves of characters, as JSON can bring them, put together or replaced: no tokenizer takes them."""
    try:
        text.encode()
        return text
    except UnicodeEncodeError:
        return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def mark(text: str, control: Collection[str]) -> tuple[str, bool]:
    """A user's text with marks around its control tokens, and whether it has any."""
    text = whole(text) if text.isascii() else re.sub(INTERNAL, "", whole(text))
    if not any(token in text for token in control):
        return text, False
    marked, count = either(frozenset(control)).subn(lambda found: OPEN + found[0] + CLOSE, text)
    return marked, count > 0


def unescaped(text: str) -> str:
    """Marks as they were, where a template shows a list as Python or JSON writes it."""
    for character in (OPEN, CLOSE):
        text = text.replace(json.dumps(character)[1:-1], character)
    return text


@lru_cache(maxsize=16)
def either(tokens: frozenset[str]) -> re.Pattern[str]:
    """Matches any of the tokens, a longer one before those that it holds; nothing where there are none."""
    return re.compile("|".join(map(re.escape, sorted(tokens, key=len, reverse=True))) or "(?!)")
