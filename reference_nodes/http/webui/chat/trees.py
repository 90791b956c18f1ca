"""Convert parsed Markdown to JSON trees from which the web UI builds elements. No HTML is ever produced. No I/O.

A tree is ``"text"``, or ``[at, "text"]`` if its offset in the source is known, or
``[tag, {attribute: value}, *trees]``, with the attributes omitted if there are none. Offsets are in UTF-16 code units,
as in JavaScript.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Any

from markdown_it.token import Token

from reference_nodes.http.webui.chat.formulas import BLOCK, INLINE, formula
from reference_nodes.http.webui.chat.highlighting import highlight

Tree = str | list[Any]
LINE = re.compile(r"\r\n?|\n")
ADDRESS = re.compile(r"(https?://|mailto:)", re.I)
"""URL schemes allowed in links."""
MAX_SKIP = 4000
"""Maximum characters of markup to skip when searching the source for the next text fragment."""


class Source:
    """Finds offsets in a source text, which starts at UTF-16 offset ``begin`` of a longer text."""

    def __init__(self, text: str, begin: int = 0) -> None:
        self.text, self._begin = text, begin
        self._lines = [0, *(match.end() for match in LINE.finditer(text))]
        self._wide = [at for at, letter in enumerate(text) if letter > "\uffff"] if not text.isascii() else []
        self._cursor = 0

    def line(self, number: int) -> int:
        """Return the offset at which a line begins."""
        return self._lines[number] if number < len(self._lines) else len(self.text)

    def units(self, at: int) -> int:
        """Convert a character offset to a UTF-16 offset in the longer text."""
        return self._begin + at + bisect_left(self._wide, at)

    def enter(self, lines: Sequence[int]) -> int:
        """Advance the search cursor to the line range ``lines``, and return the range's end offset."""
        self._cursor = max(self._cursor, self.line(lines[0]))
        return self.line(lines[1])

    def find(self, text: str, end: int) -> int | None:
        """Return the UTF-16 offset of the next ``text`` before ``end``, or None if it does not occur literally."""
        at = self.text.find(text, self._cursor, min(end, self._cursor + len(text) + MAX_SKIP))
        if at < 0:
            return None
        self._cursor = at + len(text)
        return self.units(at)


def trees(tokens: Sequence[Token], source: Source) -> list[Tree]:
    """Convert the parser's flat token list to nested trees."""
    stack: list[list[Any]] = [[]]
    for token in tokens:
        if token.nesting < 0:
            stack.pop()
            continue
        if token.type == "inline":
            stack[-1] += _inline(token, source)
        elif token.type in ("fence", "code_block"):
            stack[-1].append(_code(token))
        elif token.type == BLOCK:
            stack[-1].append(formula(token.content, token.markup))
        elif token.type == "definition":  # it looks the same as "[Answer]: 42"
            stack[-1].append(["p", "[{label}]: {url} {title}".format_map(token.meta).rstrip()])
        else:
            element: list[Any] = [token.tag or "p"]
            if attributes := _attributes(token):
                element.append(attributes)
            if token.content:
                element.append(token.content)
            stack[-1].append(element)
            if token.nesting > 0:
                stack.append(element)
    return stack[0]


def _attributes(token: Token) -> dict[str, Any]:
    found: dict[str, Any] = {"value": token.info} if token.type == "list_item_open" and token.info else {}
    if align := re.fullmatch(r"text-align:(\w+)", str(token.attrs.get("style", ""))):
        found["class"] = f"to-{align[1]}"
    return found


def _code(token: Token) -> Tree:
    """Return the tree of a code block. ``data-language`` is the fence's info string, which starts with the language."""
    language, *_ = token.info.split(maxsplit=1) or [""]
    return ["pre", {"data-language": token.info.strip()}, ["code", *highlight(token.content, language)]]


def _inline(token: Token, source: Source) -> Iterator[Tree]:
    end = source.enter(token.map or (0, 1 << 60))
    stack: list[list[Any]] = [[]]
    for child in token.children or ():
        if child.nesting < 0:
            if len(stack) > 1:
                stack.pop()
            continue
        if child.nesting > 0:
            element = _link(child, "href") if child.tag == "a" else [child.tag]
            stack[-1].append(element)
            stack.append(element)
            continue
        if child.type == "image":  # shown as a link: an image would load automatically and reveal the reader
            stack[-1].append([*_link(child, "src"), child.content or "image"])
        elif child.type == "text_special":
            at = source.find(child.markup, end)
            stack[-1].append(child.content if at is None else [at, child.content])
        elif child.type == INLINE:
            source.find(child.content, end)
            stack[-1].append(formula(child.content, child.markup))
        else:
            text = "\n" if child.type in ("softbreak", "hardbreak") else child.content
            if not text:
                continue
            at = source.find(text, end)
            leaf: Tree = text if at is None else [at, text]
            stack[-1].append([child.tag, leaf] if child.type == "code_inline" else leaf)
    yield from stack[0]


def _link(token: Token, attribute: str) -> list[Any]:
    """Return a link, or a span for a disallowed URL. A span's title is shown inline, and a link's on hover."""
    address, title = str(token.attrs[attribute]), str(token.attrs.get("title", ""))
    label = "" if token.markup == "autolink" else token.meta.get("label")
    found = {} if label is None else {"data-label": label}
    if not ADDRESS.match(address):
        return ["span", {**found, "title": f"{address} {title}".strip()}]
    return ["a", {**found, "href": address, **({"title": title} if title else {})}]
