"""Incremental Markdown parsing for streamed text. Each new word reparses only the last block. No I/O.

A text is a list of :data:`Unit`, and more text changes only the last one. Long elements (lists, tables, code blocks,
paragraphs) are split into several units that share a parent element. Constructs that depend on later text, such as a
link reference defined further down, are corrected by a full parse at the end.

No text is ever lost: a unit is shown as plain text if its tree lacks a letter of its source, or if it exceeds a limit.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from markdown_it.token import Token

from reference_nodes.http.webui.chat.formulas import UNFINISHED
from reference_nodes.http.webui.chat.measure import estimate_json_bytes, loses_text, text_fragments
from reference_nodes.http.webui.chat.reader import reader
from reference_nodes.http.webui.chat.trees import Source, Tree, trees

if TYPE_CHECKING:
    from reference_nodes.http.webui.chat.parser_process import ParserProcess

Unit = tuple[int, Tree | None, Tree]
"""A rendered fragment: the index of the first unit in its parent element, that element without children (None if the
unit has no parent), and the unit's own tree."""

ParentElement = tuple[int, Tree, str]
"""A parent element: the first two fields of a unit, and the bullet or delimiter if it is a list."""

LISTS = ("ul", "ol")

SPLIT_LENGTH = 600
"""Characters after which a paragraph or code block is split."""
THROTTLE_LENGTH = 4000
"""Characters after which a block that cannot be split is no longer reparsed for every word."""
REPARSE_GROWTH_DIVISOR = 16
"""Such a block is reparsed once it has grown by its length divided by this."""
SLOW_SECONDS = 0.1
"""After a parse this slow, even a short text must grow that much first, because other responses have to wait."""
MAX_CHARACTERS = 1 << 18
"""Maximum characters parsed at once."""
MAX_BYTES = 2 << 20
"""Maximum size of the trees from one parse, in estimated bytes of JSON."""
MIN_BYTES, CHARACTER_BYTES = 1 << 15, 64
"""Tree size budget of a text: a base amount, plus an amount per character."""
LOOKAHEAD = 12
"""Characters that must have arrived after a split point."""
SENTENCE = re.compile(r"(?<=[.!?]) (?=[^\W\d])")
WORD = re.compile(r" (?![-+*#>|=~`:<\s]|\d+[.)])")
"""A space in a paragraph where the following text cannot be mistaken for the start of a new block."""
UNINDENTED_LINE, LINE_END = re.compile(r"\n(?=[^\s`~])"), re.compile(r"\n")
SPLIT_POINTS = {"p": (SENTENCE, WORD), "pre": (UNINDENTED_LINE, LINE_END)}
"""Split points of long elements by tag, in order of preference."""


@dataclass(frozen=True, slots=True)
class _ParsedUnit:
    """A parsed unit with its position in the source."""

    begin: int
    """Offset of the first character in the parsed text."""
    unit: Unit
    lead: str
    """Text to prepend so that the unit parses as part of its parent, such as a table header or code fence."""
    mark: str
    """The bullet or delimiter if the unit is a list item, otherwise empty."""


@dataclass(frozen=True, slots=True)
class _Tail:
    """The text from the start of the last unit onward."""

    text: str = ""
    lead: str = ""
    """Text to prepend when parsing, such as a table header or code fence."""
    at: int = 0
    """Offset in the whole text, in UTF-16 code units."""
    first: int = 0
    """Index of the first unit."""
    holder: ParentElement | None = None
    """The open parent element that the first unit may continue."""

    def advance(self, passed: int, first: int, lead: str, holder: ParentElement | None) -> _Tail:
        """Return the tail that begins ``passed`` characters later."""
        return _Tail(self.text[passed:], lead, self.at + _length(self.text[:passed]), first, holder)


def units_of(text: str) -> list[Unit]:
    """Parse a complete text into units."""
    return _read(_Tail(text), whole=True)[0]


def as_json(text: str, plain: bool = False) -> bytes:
    """Return the units of a complete text as JSON. With ``plain``, the text is not parsed as Markdown."""
    units = [(0, None, _plain("", 0, text))] if plain else units_of(text)
    return json.dumps(units, ensure_ascii=False, separators=(",", ":")).encode()


class IncrementalMarkdown:
    """Incremental parser for one streamed text.

    :param apart: the worker process that parses; None to parse in this process, without a time limit.
    """

    def __init__(self, apart: ParserProcess | None = None) -> None:
        self.units: list[Unit] = []
        self._worker = apart
        self._parts: list[str] = []
        self._tail = _Tail()
        self._size = 0
        """Length of the whole text in UTF-16 code units."""
        self._unread: list[str] = []
        """Unparsed chunks after the tail. Each is shown as a plain text unit."""
        self._due: float = 0
        """Characters that must arrive before the tail is parsed again."""

    def push(self, text: str, whole: bool = False) -> int | None:
        """Append text. Return the index of the first new or changed unit, or None.

        :param whole: whether this is the last chunk.
        """
        at, self._size = self._size, self._size + _length(text)
        self._parts.append(text)
        self._unread.append(text)
        self._due -= len(text)
        if self._due <= 0 or whole:
            first = self._tail.first
            before = self.units[first:]
            if self._parse(replace(self._tail, text=self._tail.text + "".join(self._unread)), whole):
                return _first_change(before, self.units, first)
        number = len(self.units)
        self.units.append((number - len(self._unread) + 1, ["p"], ["span", [at, text]]))
        return number

    def finish(self) -> int | None:
        """Reparse the complete text, unless it is too long. The return value is as for :meth:`push`."""
        text, before = "".join(self._parts), list(self.units)
        if len(text) <= MAX_CHARACTERS:
            self._parse(_Tail(text), whole=True)
        return _first_change(before, self.units, 0)

    def _parse(self, tail: _Tail, whole: bool) -> bool:
        """Parse a tail into units and return whether that finished in time. If not, the rest streams as plain text."""
        begin = time.monotonic()
        size = len(tail.lead) + len(tail.text)
        found = self._worker.call(size, _read, tail, whole) if self._worker else _read(tail, whole)
        if found is None:
            self._due = float("inf")
            return False
        self.units[tail.first :], self._tail = found
        size = len(self._tail.lead) + len(self._tail.text)
        slow = self._worker is not None and time.monotonic() - begin > SLOW_SECONDS
        self._unread, self._due = [], size / REPARSE_GROWTH_DIVISOR if size > THROTTLE_LENGTH or slow else 0
        return True


def _read(tail: _Tail, whole: bool) -> tuple[list[Unit], _Tail]:
    """Return the units of a tail, and the new tail that begins with the last of them."""
    first, found = tail.first, _checked_units(tail, whole)
    units = [each.unit for each in found]
    if whole or not found:
        return units, tail
    last, number = found[-1], first + len(found) - 1
    if len(found) > 1 and (passed := last.begin - len(tail.lead)) > 0:
        tail = tail.advance(passed, number, last.lead, _parent(found, number))
    parent_index, holder, node = last.unit
    split = _split_point(tail.text, str(node[0] if holder is None else holder[0]))
    if split is None:
        return units, tail
    open_parent = parent_index, ["p"] if holder is None else holder, last.mark
    before = [each.unit for each in _checked_units(replace(tail, text=tail.text[:split], holder=open_parent), whole)]
    after, rest = _read(tail.advance(split, tail.first + len(before), last.lead, open_parent), whole)
    return [*units[: tail.first - first], *before, *after], rest


def _split_point(text: str, kind: str) -> int | None:
    """Return where to split a long unit, or None. A split near the end suffices however much text arrived at once."""
    if not SPLIT_LENGTH < len(text) <= MAX_CHARACTERS:
        return None
    for pattern in SPLIT_POINTS.get(kind, ()):
        ends = (match.end() for match in pattern.finditer(text, len(text) - SPLIT_LENGTH // 2))
        if split := max((end for end in ends if end <= len(text) - LOOKAHEAD), default=None):
            return split
    return None


def _checked_units(tail: _Tail, whole: bool) -> list[_ParsedUnit]:
    """Return the units of a tail. Each covers the text up to the next one, so there are no gaps."""
    text, lead = tail.lead + tail.text, len(tail.lead)
    found: list[_ParsedUnit] = []
    if len(text) <= MAX_CHARACTERS:
        source = Source(text, tail.at - _length(tail.lead))
        with suppress(Exception):  # an exceeded limit, or any error from the parser or a lexer
            found = list(_parse_units(source, tail, whole))
    if not found:
        return (
            [_ParsedUnit(lead, (tail.first, None, _plain("", tail.at, tail.text)), "", "")] if tail.text.strip() else []
        )
    budget: float = min(MIN_BYTES + CHARACTER_BYTES * len(text), MAX_BYTES)
    edges = [lead, *(max(each.begin, lead) for each in found[1:]), len(text)]
    for number, (each, begin, end) in enumerate(zip(found, edges, edges[1:])):
        parent_index, holder, node = each.unit
        size = estimate_json_bytes(node)
        if budget < size < float("inf"):
            rest = tail.first + number, None, _plain("", source.units(begin), text[begin:])
            return [*found[:number], replace(each, unit=rest)]
        # The language name after the fence is in the parent element, not in the code.
        attributes = holder[1:] if holder else ()
        if size > budget or loses_text("".join(text_fragments(["", *attributes, node])), text[begin:end]):
            node = _plain(holder[0] if holder else "", source.units(begin), text[begin:end])
            found[number], size = replace(each, unit=(parent_index, holder, node)), estimate_json_bytes(node)
        budget -= size
    return found


def _parse_units(source: Source, tail: _Tail, whole: bool) -> Iterator[_ParsedUnit]:
    """Yield the units of a tail. Its first block joins the open parent element if tag and list marker match."""
    tokens = reader.parse(source.text, {UNFINISHED: not whole})
    blocks = [token for token in tokens if token.level == 0 and token.nesting >= 0]
    items = (token for token in tokens if token.type == "list_item_open" and token.level == 1)
    number = tail.first
    for tree, block in zip(trees(tokens, source), blocks):
        mark = block.markup if tree[0] in LISTS else ""
        open_parent = tail.holder if number == tail.first else None
        continues_parent = open_parent is not None and (open_parent[1][0], open_parent[2]) == (tree[0], mark)
        holder, parts = _parts(tree, block, items, source, continues_parent)
        parent_index = number
        if open_parent is not None and continues_parent:
            parent_index, holder, _ = open_parent
        for begin, node, lead in parts:
            yield _ParsedUnit(begin, (parent_index, holder, node), lead, mark)
            number += 1


def _plain(within: str, at: int, text: str) -> Tree:
    """Return a plain text tree that is valid inside an element with the tag ``within``."""
    leaf = [at, text if within in ("p", "pre") else text.rstrip()]
    if within == "table":
        return ["tr", ["td", {"colspan": "1000"}, leaf]]
    if within in LISTS:
        return ["li", {"class": "plain"}, leaf]
    return [{"pre": "code", "p": "span"}.get(within, "p"), leaf]


def _length(text: str) -> int:
    """Return the length in UTF-16 code units, as JavaScript counts."""
    return len(text.encode("utf-16-le", "surrogatepass")) // 2


def _parent(found: Sequence[_ParsedUnit], number: int) -> ParentElement | None:
    """Return the actual or possible parent of the last unit: a lone 3 after a list may become its next item."""
    parent_index, holder, _ = found[-1].unit
    if holder is not None and parent_index < number:
        return parent_index, holder, found[-1].mark
    before = found[-2] if len(found) > 1 else None
    if before is None or before.unit[1] is None or not before.mark:
        return None
    return before.unit[0], before.unit[1], before.mark


def _parts(
    tree: Any, block: Token, items: Iterator[Token], source: Source, continues_parent: bool
) -> tuple[Tree | None, list[tuple[int, Tree, str]]]:
    """Split a block into units. Return their parent element, and (offset, tree, text to prepend) for each.

    :param continues_parent: whether the block continues the parent element of earlier units.
    """
    line = (block.map or (0, 0))[0]
    begin = source.line(line)
    match tree:
        case ["ul" | "ol" as tag, *children]:
            lines = ((item.map or (0,))[0] for item in items)  # zip takes no more of them than this list has
            return [tag], [(source.line(line), child, "") for child, line in zip(children, lines)]
        case ["table", head, *bodies]:
            lead = source.text[begin : source.line(line + 2)]
            rows = [row for body in bodies for row in body[1:]]
            below = [(source.line(line + 2 + number), row, lead) for number, row in enumerate(rows)]
            return ["table"], below if continues_parent else [(begin, head, ""), *below]
        case ["pre", attributes, code]:
            lead = source.text[begin : source.line(line + 1)] if block.type == "fence" else ""
            return ["pre", attributes], [(begin, code, lead)]
        case ["p", *words] if continues_parent:
            return ["p"], [(begin, ["span", *words, " "], "")]
    return None, [(begin, tree, "")]


def _first_change(before: Sequence[Unit], now: Sequence[Unit], first: int) -> int | None:
    """Return the index of the first changed unit, or None. ``before`` has the old units from index ``first`` on."""
    for number, unit in enumerate(before, first):
        if number >= len(now) or now[number] != unit:
            return number
    return first + len(before) if len(now) > first + len(before) else None
