"""A Lark grammar in the making, for llguidance: marks with special tokens in them, and text that a mark ends."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from ._cursor import words_of
from ._values import quoted

ANY = r"/[\s\S]*/"


def regex(pattern: str) -> str:
    """A pattern as Lark has it."""
    return "/" + re.sub(r"\\.|/|\n", lambda found: {"/": r"\/", "\n": r"\n"}.get(found[0], found[0]), pattern) + "/"


def either(options: Iterable[str]) -> str:
    return f"({' | '.join(dict.fromkeys(options))})"


class Rules:
    """Rules by their bodies, each written once.

    :param tokens: special ones by their text; a grammar has to name them by id.
    :param prefix: of all names.
    """

    def __init__(self, tokens: Mapping[str, int], prefix: str = "") -> None:
        self._tokens, self._prefix = tokens, prefix
        self._names: dict[str, str] = {}
        self._lines: list[str] = []
        self._count = 0

    def name(self) -> str:
        """For a rule that is defined later."""
        self._count += 1
        return f"{self._prefix}r{self._count}"

    def define(self, name: str, body: str) -> str:
        self._lines.append(f"{name}: {body}\n")
        return name

    def rule(self, body: str) -> str:
        """The name of a rule with this body."""
        if body not in self._names:
            self._names[body] = self.define(self.name(), body)
        return self._names[body]

    def lexeme(self, body: str) -> str:
        """The name of a terminal with this body."""
        if (key := f"lexeme {body}") not in self._names:
            self._names[key] = self.define(self.name().upper(), body)
        return self._names[key]

    def atoms(self, mark: str) -> list[str]:
        """The lexemes of a mark. They are short, as the lexer takes the longest one and never goes back."""
        found: list[str] = []
        for piece in filter(None, re.split(r"(\s|(?<=[>\]])(?=[<\[]))", mark)):
            special = [token for token in self._tokens if token in piece]
            parts = re.split(f"({'|'.join(map(re.escape, sorted(special, key=len)[::-1])) or '(?!)'})", piece)
            found += [f"<[{self._tokens[part]}]>" if part in special else quoted(part) for part in parts if part]
        return found

    def mark(self, mark: str) -> str:
        return " ".join(self.atoms(mark))

    def without(self, text: str, mark: str) -> str:
        """Those of the texts of a terminal in which the mark does not begin."""
        return f"({text} & ~({ANY} {quoted(words_of(mark)[0])} {ANY}))"

    def closed(self, text: str, atoms: list[str]) -> str:
        """The texts of a terminal, and a mark. They are one lexeme, or the text would swallow the mark's beginning."""
        count = next(n for n, atom in enumerate(atoms) if atom not in ('"\\n"', '" "'))
        count += atoms[count].startswith('"')
        return " ".join([self.lexeme(" ".join([text, *atoms[:count]])), *atoms[count:]])

    def text(self) -> str:
        return "".join(self._lines)
