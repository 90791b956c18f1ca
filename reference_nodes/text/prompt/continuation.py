"""Turn a model's earlier output back into prompt segments: past responses, and a partial one to continue. No I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence

from dsdpmodels.files._chat.segments import Content, Markup, Output, Segment
from reference_nodes.text.parsing import THINK, ReasoningFormat
from reference_nodes.text.prompt.reasoning import TAIL_TOKENS, is_thinking
from reference_nodes.text.request import Message, ResponsePrefix
from reference_nodes.text.vocabulary import Vocabulary


def with_reasoning_markup(vocabulary: Vocabulary, message: Message) -> Message:
    """Keep the tags of a complete reasoning block at the start of an assistant message as markup."""
    content = message.get("content")
    if message.get("role") != "assistant" or not isinstance(content, str):
        return message
    reasoning_format = vocabulary.dialect.thought
    if reasoning_format is None or (block := _match_block(reasoning_format, content)) is None or not block["end"]:
        return message
    return {**message, "content": Output(_segments(block))}


def continue_prompt(vocabulary: Vocabulary, prompt: Sequence[int], prefix: ResponsePrefix, most: int) -> list[int]:
    """Append a partial response to a prompt. May raise TooLong if it has over ``most`` tokens."""
    reasoning_format = vocabulary.dialect.thought
    if reasoning_format is None:
        return vocabulary.extend(prompt, [Content(prefix.text)], most)
    reasoning, text = prefix.reasoning, prefix.text or None
    if not reasoning and (block := _match_block(reasoning_format, prefix.text)):
        return vocabulary.extend(_without_block(vocabulary, reasoning_format, prompt), _segments(block), most)
    if block := _inline_block(reasoning_format, prefix):
        reasoning = block["reasoning"].lstrip("\n")
        text = block["text"].lstrip("\n") if block["end"] else None
    segments: list[Segment] = []
    opened = is_thinking(vocabulary, prompt)
    if not opened and (reasoning or text is None):
        prompt = _without_block(vocabulary, reasoning_format, prompt)
        segments.append(Markup(reasoning_format.begin))
        opened = True
    segments.append(Content(reasoning))
    if text is not None:
        segments += [
            Markup(reasoning_format.closing if opened else ""),
            Markup(reasoning_format.text_header),
            Content(text),
        ]
    return vocabulary.extend(prompt, segments, most)


def ends_in_reasoning(reasoning_format: ReasoningFormat | None, prefix: ResponsePrefix) -> bool:
    """Return whether the model continues the reasoning of a partial response, and not its text."""
    if reasoning_format is None:
        return False
    block = _inline_block(reasoning_format, prefix)
    return not (block["end"] if block else prefix.text)


def _inline_block(reasoning_format: ReasoningFormat, prefix: ResponsePrefix) -> re.Match[str] | None:
    """Clients get inline reasoning in ``<think>`` tags, whatever the model's own are."""
    return None if prefix.reasoning else _match_block(reasoning_format, prefix.text) or _match_block(THINK, prefix.text)


def _match_block(reasoning_format: ReasoningFormat, text: str) -> re.Match[str] | None:
    begin = re.escape(reasoning_format.begin.rstrip())
    end = re.escape(reasoning_format.end.strip() + reasoning_format.opener + reasoning_format.text_header)
    return re.match(rf"(?P<begin>\s*{begin})(?P<reasoning>.*?)(?P<end>{end}|\Z)(?P<text>.*)", text, re.DOTALL)


def _segments(block: re.Match[str]) -> tuple[Segment, ...]:
    return Markup(block["begin"]), Content(block["reasoning"]), Markup(block["end"]), Content(block["text"])


def _without_block(vocabulary: Vocabulary, reasoning_format: ReasoningFormat, prompt: Sequence[int]) -> Sequence[int]:
    """Remove the open or empty reasoning block with which a template ends the prompt."""
    if is_thinking(vocabulary, prompt) is False:
        return prompt
    tail = before = vocabulary.decode_more(prompt[-TAIL_TOKENS:])
    for tag in (reasoning_format.end.strip(), reasoning_format.begin.strip()):
        if before.rstrip().endswith(tag):
            before = before.rstrip().removesuffix(tag)
    size = len(tail) - len(before)
    count = next(n for n in range(1, TAIL_TOKENS + 1) if len(vocabulary.decode_more(prompt[-n:])) >= size)
    # The tag may start in the middle of a token.
    return vocabulary.extend(prompt[:-count], [Content(vocabulary.decode_more(prompt[-count:])[:-size])])
