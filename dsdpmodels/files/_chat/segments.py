"""The typed segments of a prompt, and their escaped form, in which they pass through a chat template.

Invariant: every control token of a prompt lies within one `Markup` segment.

Templates work on strings. There, each character of content that could become part of a control token is wrapped in two
markers. The rest needs none, so a template can still trim, compare and search it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from itertools import groupby
from operator import itemgetter

OPEN, CLOSE = "\ufdd0", "\ufdd1"
"""Markers around content. Unicode reserves U+FDD0 to U+FDEF for internal use, and they are stripped from input."""
INTERNAL = "[\ufdd0-\ufdef]"
MARKED = re.compile(f"{OPEN}([^{OPEN}{CLOSE}]*){CLOSE}|[{OPEN}{CLOSE}]")


@dataclass(frozen=True, slots=True)
class Markup:
    """Text that the chat template or DSDP wrote. Its control tokens are recognized."""

    text: str


@dataclass(frozen=True, slots=True)
class Content:
    """Text from a user, a tool or a model. It never yields a control token."""

    text: str


Segment = Markup | Content


@dataclass(frozen=True, slots=True)
class Output:
    """The content of a message that has markup: the tags around a model's earlier reasoning, or image slots."""

    segments: tuple[Segment, ...]


def fix_surrogates(text: str) -> str:
    """Join surrogate pairs and replace lone surrogates. JSON can carry them, but no tokenizer accepts them."""
    try:
        text.encode()
        return text
    except UnicodeEncodeError:
        return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def sanitize(text: str) -> str:
    """Return valid Unicode without the characters that are reserved for markers."""
    return text if text.isascii() else re.sub(INTERNAL, "", fix_surrogates(text))


def escape(text: str, control: frozenset[str], removed: frozenset[str] = frozenset()) -> str:
    """Mark content, so that it forms no `control` token, either alone or with the text around it.

    `removed`: strings that the template may cut out, which joins the text on both sides.
    """
    text = sanitize(text)
    # Text that spells the escape sequence of a marker must survive `unescaped`.
    for token in sorted(token for token in (*control, r"\ufdd0", r"\ufdd1") if token in text):
        while token in text and len(token) > 1:  # Occurrences may overlap.
            text = text.replace(token, _wrap(token, 0))
        text = text.replace(token, _wrap(token, 0))
    parts = re.split(f"({any_token_pattern(removed).pattern})", text) if removed else [text]
    parts[::2] = [_escape_edges(part, control) for part in parts[::2]]
    return "".join(parts)


def _escape_edges(text: str, control: frozenset[str]) -> str:
    heads, tails = _fragments(control)
    if (trimmed := text.rstrip()).endswith(heads.get(trimmed[-1:], ())):
        text = _wrap(text, len(trimmed) - 1)
    if (trimmed := text.lstrip()).startswith(tails.get(trimmed[:1], ())):
        text = _wrap(text, len(text) - len(trimmed))
    return text


def _wrap(text: str, index: int) -> str:
    return f"{text[:index]}{OPEN}{text[index]}{CLOSE}{text[index + 1 :]}"


@lru_cache(maxsize=16)
def _fragments(control: frozenset[str]) -> tuple[dict[str, tuple[str, ...]], ...]:
    """Return the tokens' proper prefixes by last character, and their proper suffixes by first character."""
    splits = [(token[:index], token[index:]) for token in control for index in range(1, len(token))]
    # A word could be a role or a key, which templates compare.
    heads = {head for head, _ in splits if not head.isidentifier()}
    tails = {tail for _, tail in splits if not tail.isidentifier()}
    return tuple(
        {edge: tuple(group) for edge, group in groupby(sorted(fragments, key=key), key)}
        for fragments, key in ((heads, itemgetter(-1)), (tails, itemgetter(0)))
    )


def unescaped(text: str) -> str:
    """Restore markers that were escaped because the template printed a list in Python or JSON notation."""
    return text.replace(r"\ufdd0", OPEN).replace(r"\ufdd1", CLOSE)


def parse(text: str) -> Iterator[Segment]:
    """Yield the segments of a text in which all content is escaped."""
    for index, part in enumerate(MARKED.split(text)):
        if part:
            yield Content(part) if index % 2 else Markup(part)


@lru_cache(maxsize=16)
def any_token_pattern(tokens: frozenset[str]) -> re.Pattern[str]:
    """Return a pattern that matches any of the tokens, longest first. With no tokens, it never matches."""
    return re.compile("|".join(map(re.escape, sorted(tokens, key=len, reverse=True))) or "(?!)")
