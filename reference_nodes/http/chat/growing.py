"""Markdown that is still being written: each new word costs what the last block does, however much is above it. No I/O.

A text is a row of :data:`Unit`, of which only the last one changes with more text. What gets long (a list, a table,
code, a paragraph without end) is several units that share an element. What cannot be known before the end, such as an
address that stands below the link to it, is put right at the end.

Nothing that was written is lost: a unit whose tree lacks a letter of its source is plain text, and so is what passes a
bound.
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

from reference_nodes.http.chat._measure import lacks, said, weight
from reference_nodes.http.chat.formulas import UNFINISHED
from reference_nodes.http.chat.trees import Source, Tree, reader, trees

if TYPE_CHECKING:
    from reference_nodes.http.chat._apart import Apart

Unit = tuple[int, Tree | None, Tree]
"""Number of the unit that began the element it is in, that element without what is in it (None: it stands alone), and
what it is."""

Holder = tuple[int, Tree, str]
"""The first two parts of a unit, and the mark that a list's items have."""

LISTS = ("ul", "ol")

LONG = 600
"""Characters after which a paragraph or a block of code is cut."""
NESTED = 4000
"""Characters of what cannot be cut, after which it is not read anew for each word."""
SHARE = 16
"""It then has to grow by one part in so many."""
SLOW = 3000
"""Characters that take so long to read that a node's other work should not wait for it."""
SLOW_SECONDS = 0.1
"""Of a reading, after which the text has to grow as well, however short it is: other answers wait meanwhile."""
MOST = 1 << 18
"""Characters that are read at once."""
MOST_BYTES = 2 << 20
"""Of the trees of one reading, as :func:`weight` counts."""
LEAST_BYTES, CHARACTER_BYTES = 1 << 15, 64
"""What the trees of any text may weigh, and what each character adds to that."""
AHEAD = 12
"""Characters that have to be known behind a cut."""
SENTENCE = re.compile(r"(?<=[.!?]) (?=[^\W\d])")
WORD = re.compile(r" (?![-+*#>|=~`:<\s]|\d+[.)])")
"""A place in a paragraph behind which nothing can begin but more of it."""
MARGIN, LINE_END = re.compile(r"\n(?=[^\s`~])"), re.compile(r"\n")
CUTS = {"p": (SENTENCE, WORD), "pre": (MARGIN, LINE_END)}
"""Where something long is cut, the best places first."""


@dataclass(frozen=True, slots=True)
class _Found:
    """A unit where it was read."""

    begin: int
    """its first character, from the beginning of what was read"""
    unit: Unit
    lead: str
    """what has to stand above it, for it to be read as part of what it is in"""
    mark: str


@dataclass(frozen=True, slots=True)
class _Tail:
    """A text from where its last unit begins."""

    text: str = ""
    lead: str = ""
    """what has to stand above it"""
    at: int = 0
    """where it begins, as JavaScript counts"""
    first: int = 0
    """number of its first unit"""
    holder: Holder | None = None
    """what that one may be in, where it did not begin it"""

    def behind(self, passed: int, first: int, lead: str, holder: Holder | None) -> _Tail:
        """The tail that begins ``passed`` characters later."""
        return _Tail(self.text[passed:], lead, self.at + _length(self.text[:passed]), first, holder)


def units_of(text: str) -> list[Unit]:
    """All of a text that is complete."""
    return _read(_Tail(text), whole=True)[0]


def as_json(text: str, plain: bool = False) -> bytes:
    """The same as JSON. ``plain``: it is not read as Markdown."""
    units = [(0, None, _plain("", 0, text))] if plain else units_of(text)
    return json.dumps(units, ensure_ascii=False, separators=(",", ":")).encode()


class Growing:
    """One text while it is written.

    :param apart: where it is read; None: in this process, without a cap on the time.
    """

    def __init__(self, apart: Apart | None = None) -> None:
        self.units: list[Unit] = []
        self._apart = apart
        self._parts: list[str] = []
        self._tail = _Tail()
        self._size = 0
        """of all the text, as JavaScript counts"""
        self._unread: list[str] = []
        """what has come behind the tail; it is shown as plain text, a unit for each piece"""
        self._due: float = 0
        """characters that have to come before the tail is read anew"""

    def push(self, text: str, whole: bool = False) -> int | None:
        """More text. Returns the number of the first unit that is new or has changed, or None.

        :param whole: it is complete with this.
        """
        at, self._size = self._size, self._size + _length(text)
        self._parts.append(text)
        self._unread.append(text)
        self._due -= len(text)
        if self._due <= 0 or whole:
            first = self._tail.first
            before = self.units[first:]
            if self._take(replace(self._tail, text=self._tail.text + "".join(self._unread)), whole):
                return _first_change(before, self.units, first)
        number = len(self.units)
        self.units.append((number - len(self._unread) + 1, ["p"], ["span", [at, text]]))
        return number

    def takes_long(self, text: str) -> bool:
        """Whether :meth:`push` of this is work for a thread."""
        return len(self._tail.text) + len(text) > SLOW

    def finish(self) -> int | None:
        """No more comes: all of it is read once more, unless it is too long for that. Returns as :meth:`push`."""
        text, before = "".join(self._parts), list(self.units)
        if len(text) <= MOST:
            self._take(_Tail(text), whole=True)
        return _first_change(before, self.units, 0)

    def _take(self, tail: _Tail, whole: bool) -> bool:
        """Make units of a tail; whether that was done in time. If not, the rest is plain text until the end."""
        begin = time.monotonic()
        size = len(tail.lead) + len(tail.text)
        found = self._apart.call(size, _read, tail, whole) if self._apart else _read(tail, whole)
        if found is None:
            self._due = float("inf")
            return False
        self.units[tail.first :], self._tail = found
        size = len(self._tail.lead) + len(self._tail.text)
        slow = self._apart is not None and time.monotonic() - begin > SLOW_SECONDS
        self._unread, self._due = [], size / SHARE if size > NESTED or slow else 0
        return True


def _read(tail: _Tail, whole: bool) -> tuple[list[Unit], _Tail]:
    """The units of a tail, and the tail that begins with the last of them."""
    first, found = tail.first, _find(tail, whole)
    units = [each.unit for each in found]
    if whole or not found:
        return units, tail
    last, number = found[-1], first + len(found) - 1
    if len(found) > 1 and (passed := last.begin - len(tail.lead)) > 0:
        tail = tail.behind(passed, number, last.lead, _holder(found, number))
    of, holder, node = last.unit
    place = _place(tail.text, str(node[0] if holder is None else holder[0]))
    if place is None:
        return units, tail
    held = of, ["p"] if holder is None else holder, last.mark
    before = [each.unit for each in _find(replace(tail, text=tail.text[:place], holder=held), whole)]
    behind, rest = _read(tail.behind(place, tail.first + len(before), last.lead, held), whole)
    return [*units[: tail.first - first], *before, *behind], rest


def _place(text: str, kind: str) -> int | None:
    """Where a long unit is cut: near its end, so that one cut is enough however much has come at once."""
    if not LONG < len(text) <= MOST:
        return None
    for cut in CUTS.get(kind, ()):
        ends = (match.end() for match in cut.finditer(text, len(text) - LONG // 2))
        if place := max((end for end in ends if end <= len(text) - AHEAD), default=None):
            return place
    return None


def _find(tail: _Tail, whole: bool) -> list[_Found]:
    """The units of a tail. Each answers for the text up to the next one, so nothing lies between them."""
    text, lead = tail.lead + tail.text, len(tail.lead)
    found: list[_Found] = []
    if len(text) <= MOST:
        source = Source(text, tail.at - _length(tail.lead))
        with suppress(Exception):  # a bound, or whatever the parser or a lexer raises
            found = list(_parsed(source, tail, whole))
    if not found:
        return [_Found(lead, (tail.first, None, _plain("", tail.at, tail.text)), "", "")] if tail.text.strip() else []
    room: float = min(LEAST_BYTES + CHARACTER_BYTES * len(text), MOST_BYTES)
    edges = [lead, *(max(each.begin, lead) for each in found[1:]), len(text)]
    for number, (each, begin, end) in enumerate(zip(found, edges, edges[1:])):
        of, holder, node = each.unit
        size = weight(node)
        if room < size < float("inf"):
            rest = tail.first + number, None, _plain("", source.units(begin), text[begin:])
            return [*found[:number], replace(each, unit=rest)]
        # The fence that names the language is no part of the code.
        beside = holder[1:] if holder else ()
        if size > room or lacks("".join(said(["", *beside, node])), text[begin:end]):
            node = _plain(holder[0] if holder else "", source.units(begin), text[begin:end])
            found[number], size = replace(each, unit=(of, holder, node)), weight(node)
        room -= size
    return found


def _parsed(source: Source, tail: _Tail, whole: bool) -> Iterator[_Found]:
    tokens = reader.parse(source.text, {UNFINISHED: not whole})
    blocks = [token for token in tokens if token.level == 0 and token.nesting >= 0]
    items = (token for token in tokens if token.type == "list_item_open" and token.level == 1)
    number = tail.first
    for tree, block in zip(trees(tokens, source), blocks):
        mark = block.markup if tree[0] in LISTS else ""
        held = tail.holder if number == tail.first else None
        goes_on = held is not None and (held[1][0], held[2]) == (tree[0], mark)
        holder, parts = _parts(tree, block, items, source, goes_on)
        of = number
        if held is not None and goes_on:
            of, holder, _ = held
        for begin, node, lead in parts:
            yield _Found(begin, (of, holder, node), lead, mark)
            number += 1


def _plain(within: str, at: int, text: str) -> Tree:
    """Text as it was written, as a unit of an element with that tag."""
    leaf = [at, text if within in ("p", "pre") else text.rstrip()]
    if within == "table":
        return ["tr", ["td", {"colspan": "1000"}, leaf]]
    if within in LISTS:
        return ["li", {"class": "plain"}, leaf]
    return [{"pre": "code", "p": "span"}.get(within, "p"), leaf]


def _length(text: str) -> int:
    """As JavaScript counts."""
    return len(text.encode("utf-16-le", "surrogatepass")) // 2


def _holder(found: Sequence[_Found], number: int) -> Holder | None:
    """What the last of ``found`` is in, or may turn out to be: a lone 3 after a list may be that of its next item."""
    of, holder, _ = found[-1].unit
    if holder is not None and of < number:
        return of, holder, found[-1].mark
    before = found[-2] if len(found) > 1 else None
    if before is None or before.unit[1] is None or not before.mark:
        return None
    return before.unit[0], before.unit[1], before.mark


def _parts(
    tree: Any, block: Token, items: Iterator[Token], source: Source, goes_on: bool
) -> tuple[Tree | None, list[tuple[int, Tree, str]]]:
    """What a block is as units: the element that they share, and of each where it begins, itself, and its lead."""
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
            return ["table"], below if goes_on else [(begin, head, ""), *below]
        case ["pre", attributes, code]:
            lead = source.text[begin : source.line(line + 1)] if block.type == "fence" else ""
            return ["pre", attributes], [(begin, code, lead)]
        case ["p", *words] if goes_on:
            return ["p"], [(begin, ["span", *words, " "], "")]
    return None, [(begin, tree, "")]


def _first_change(before: Sequence[Unit], now: Sequence[Unit], first: int) -> int | None:
    """``before`` are the units from ``first`` on as they were."""
    for number, unit in enumerate(before, first):
        if number >= len(now) or now[number] != unit:
            return number
    return first + len(before) if len(now) > first + len(before) else None
