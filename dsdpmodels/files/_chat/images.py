"""Pass images through a chat template.

A numbered *slot* stands for an image in a message's text, so adapters move it like any other text. The template gets
it as a content part, for which it writes the model's *marker*, such as `<image>`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from .check import ContentLost, Render, check
from .normalize import Message, Tool
from .segments import Markup, unescaped

SLOT = re.compile("\ufdd4([0-9]+)\ufdd5")
"""Users cannot type a slot: these characters are stripped from all content."""


def slot(index: int) -> Markup:
    return Markup(f"\ufdd4{index}\ufdd5")


def render_with_images(render: Render, messages: Sequence[Message], tools: Sequence[Tool], marker: str) -> str:
    """Return the prompt, with each image's slot in place of its marker. Raises as `check` does.

    Many templates take only a string as a tool's result. A slot then stays in that string.
    """

    def attempt(*roles: str) -> str:
        with_parts = partial(_render_parts, render, marker, roles)
        check(with_parts, messages, tools)
        return with_parts(messages, tools)

    for roles in (("user", "tool"), ("user",)):
        with suppress(Exception):  # A template is untrusted code, and may raise anything.
            return attempt(*roles)
    return attempt()


def _render_parts(
    render: Render, marker: str, roles: Collection[str], messages: Sequence[Message], tools: Sequence[Tool]
) -> str:
    slots: list[str] = []
    converted = []
    for message in messages:
        if message["role"] in roles:
            before = len(slots)
            parts = list(_split(message["content"], slots))
            if len(slots) > before:
                message = {**message, "content": parts}
        converted.append(message)
    texts = unescaped(render(converted, tools)).split(marker)
    if len(texts) != len(slots) + 1:
        raise ContentLost(f"the chat template does not write {marker} once for each image")
    return "".join(text + following for text, following in zip(texts, [*slots, ""]))


def _split(content: Any, slots: list[str]) -> Iterator[dict[str, str]]:
    """Yield the parts of a message's content, and append its slots to `slots`."""
    for part in [{"text": content}] if isinstance(content, str) else content:
        for index, piece in enumerate(SLOT.split(part["text"])):
            if index % 2:
                slots.append(slot(int(piece)).text)
                yield {"type": "image"}
            elif piece:
                yield {"type": "text", "text": piece}
