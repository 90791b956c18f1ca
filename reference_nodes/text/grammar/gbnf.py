"""Parse GBNF, llama.cpp's grammar format. No I/O.

Accepts everything that llama.cpp does except token references. It also accepts underscores in names, rules that span
several lines, and any punctuation after a backslash.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

MAX_DEPTH = 100
"""Maximum nesting depth of groups and repetitions."""
MAX_REPEATS = 100_000
MAX_CODE_POINT = 0x10FFFF
BLANKS = re.compile(r"(?:[ \t\r\n]|#[^\r\n]*+)*+")
NAME = re.compile(r"[A-Za-z0-9_-]++")
RULE_HEAD = re.compile(r"([A-Za-z0-9_-]++)[ \t]*+::=")
REPEAT_COUNT = re.compile(r"\{\s*+([0-9]{1,18})\s*+(?:(,)\s*+([0-9]{1,18})?\s*+)?\}")
CHAR_OR_ESCAPE = re.compile(
    r"\\x([0-9a-fA-F]{2})|\\u([0-9a-fA-F]{4})|\\U([0-9a-fA-F]{8})|\\([tnr]|[^a-zA-Z0-9])|([^\\])"
)
ESCAPES = {"t": "\t", "n": "\n", "r": "\r"}
QUANTIFIERS: dict[str, tuple[int, int | None]] = {"*": (0, None), "+": (1, None), "?": (0, 1)}


class GbnfError(ValueError):
    """An invalid or unsupported grammar. The message gives the reason and the position."""


@dataclass(frozen=True, slots=True)
class Text:
    """A literal string."""

    letters: str


@dataclass(frozen=True, slots=True)
class CharClass:
    """A character class: one character from inclusive ranges of code points."""

    ranges: tuple[tuple[int, int], ...]
    negated: bool = False


@dataclass(frozen=True, slots=True)
class Rule:
    name: str


@dataclass(frozen=True, slots=True)
class Sequence:
    parts: tuple[Expression, ...]


@dataclass(frozen=True, slots=True)
class Choice:
    parts: tuple[Expression, ...]


@dataclass(frozen=True, slots=True)
class Repeat:
    part: Expression
    least: int
    most: int | None


type Expression = Text | CharClass | Rule | Sequence | Choice | Repeat


def read_gbnf(text: str) -> dict[str, Expression]:
    """Return the rules by name. The last definition of a name wins, as in llama.cpp. Raises :class:`GbnfError`."""
    return _Reader(text).rules()


class _Reader:
    """A recursive-descent parser. Methods return an expression with its height, to bound later recursion over it."""

    def __init__(self, text: str) -> None:
        self._text, self._at = text, 0

    def rules(self) -> dict[str, Expression]:
        found = {}
        while self._next():
            if not (head := self._take(RULE_HEAD)):
                raise self._fault("a rule, `name ::= ...`, is expected")
            found[head[1]], _ = self._choice(0)
        return found

    def _choice(self, depth: int) -> tuple[Expression, int]:
        options: list[list[Expression]] = [[]]
        highest = 0
        while (char := self._next()) not in ("", ")") and not RULE_HEAD.match(self._text, self._at):
            if char == "|":
                self._at += 1
                options.append([])
                continue
            item, height = self._item(depth)
            while height <= MAX_DEPTH and (times := self._quantifier()):
                item, height = Repeat(item, *times), height + 1
            if height > MAX_DEPTH:
                raise self._fault(f"the grammar is nested more than {MAX_DEPTH} levels deep")
            options[-1].append(item)
            highest = max(highest, height)
        parts = tuple(items[0] if len(items) == 1 else Sequence(tuple(items)) for items in options)
        return parts[0] if len(parts) == 1 else Choice(parts), highest + 1

    def _item(self, depth: int) -> tuple[Expression, int]:
        if name := self._take(NAME):
            return Rule(name[0]), 0
        if self._skip("."):
            return CharClass(((0, MAX_CODE_POINT),)), 0
        if self._skip('"'):
            return self._string(), 0
        if self._skip("["):
            return self._class(), 0
        if depth >= MAX_DEPTH:
            raise self._fault(f"the grammar is nested more than {MAX_DEPTH} levels deep")
        if self._skip("("):
            group = self._choice(depth + 1)
            if not self._skip(")"):
                raise self._fault("`)` is expected")
            return group
        if self._next() in ("<", "!"):
            raise self._fault("a grammar cannot name tokens, as in `<[7]>`; write the tokens' text in quotes")
        raise self._fault("a rule name, a string, a character class or a group is expected")

    def _string(self) -> Text:
        letters = []
        while not self._skip('"'):
            letter = self._letter('`"`')
            if letter > MAX_CODE_POINT or 0xD800 <= letter <= 0xDFFF:
                raise self._fault(f"U+{letter:X} is not a valid character")
            letters.append(chr(letter))
        return Text("".join(letters))

    def _class(self) -> CharClass:
        negated, ranges = self._skip("^"), []
        while not self._skip("]"):
            first = last = self._letter("`]`")
            if not self._text.startswith("-]", self._at) and self._skip("-"):
                last = self._letter("`]`")
            # Surrogates never occur in text, and the grammar engine rejects a range that ends with one.
            ranges += [(first, min(last, 0xD7FF)), (max(first, 0xE000), min(last, MAX_CODE_POINT))]
        if not (kept := tuple((first, last) for first, last in ranges if first <= last)):
            raise self._fault("the character class is empty")
        return CharClass(kept, negated)

    def _letter(self, end: str) -> int:
        if not (found := self._take(CHAR_OR_ESCAPE)):
            raise self._fault(
                f"the closing {end} is missing" if self._at == len(self._text) else "unknown escape sequence"
            )
        digits = found[1] or found[2] or found[3]
        return int(digits, 16) if digits else ord(found[5] or ESCAPES.get(found[4], found[4]))

    def _quantifier(self) -> tuple[int, int | None] | None:
        if (char := self._next()) in QUANTIFIERS:
            self._at += 1
            return QUANTIFIERS[char]
        if char != "{":
            return None
        if not (count := self._take(REPEAT_COUNT)):
            raise self._fault("a count such as `{2}`, `{2,}` or `{2,5}` is expected")
        least = int(count[1])
        most = int(count[3]) if count[3] else None if count[2] else least
        if not least <= (least if most is None else most) <= MAX_REPEATS:
            raise self._fault(f"a repetition count must satisfy min <= max <= {MAX_REPEATS}")
        return least, most

    def _next(self) -> str:
        """Skip whitespace and comments, and return the next character without consuming it; empty at the end."""
        self._take(BLANKS)
        return self._text[self._at : self._at + 1]

    def _skip(self, char: str) -> bool:
        matched = self._text.startswith(char, self._at)
        self._at += matched
        return matched

    def _take(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        if found := pattern.match(self._text, self._at):
            self._at = found.end()
        return found

    def _fault(self, what: str) -> GbnfError:
        line = self._text.count("\n", 0, self._at) + 1
        rest = self._text[self._at : self._at + 20].partition("\n")[0]
        return GbnfError(f"{what}, in line {line} " + (f"before {rest!r}" if rest else "at the end of the line"))
