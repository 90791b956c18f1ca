"""A builder of Lark grammars for llguidance, with support for delimiters that contain special tokens."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from reference_nodes.text.parsing.cursor import split_delimiter
from reference_nodes.text.parsing.values import quoted

ANY = r"/[\s\S]*/"


def regex(pattern: str) -> str:
    """Return a pattern as a Lark regex literal."""
    return "/" + re.sub(r"\\.|/|\n", lambda found: {"/": r"\/", "\n": r"\n"}.get(found[0], found[0]), pattern) + "/"


def either(options: Iterable[str]) -> str:
    return f"({' | '.join(dict.fromkeys(options))})"


class Rules:
    """A set of Lark rules, deduplicated by body.

    :param tokens: special token IDs by text, since a grammar must refer to them by ID.
    :param prefix: prefix for all rule names.
    """

    def __init__(self, tokens: Mapping[str, int], prefix: str = "") -> None:
        self._tokens, self._prefix = tokens, prefix
        self._names: dict[str, str] = {}
        self._lines: list[str] = []
        self._count = 0
        self.unenforced: set[str] = set()
        """Schema keywords that the rules leave out."""

    def name(self) -> str:
        """Return a new name, for a rule that is defined later."""
        self._count += 1
        return f"{self._prefix}r{self._count}"

    def define(self, name: str, body: str) -> str:
        self._lines.append(f"{name}: {body}\n")
        return name

    def rule(self, body: str) -> str:
        """Return the name of a rule with this body, defining it if needed."""
        if body not in self._names:
            self._names[body] = self.define(self.name(), body)
        return self._names[body]

    def lexeme(self, body: str) -> str:
        """Return the name of a terminal with this body, defining it if needed."""
        if (key := f"lexeme {body}") not in self._names:
            self._names[key] = self.define(self.name().upper(), body)
        return self._names[key]

    def atoms(self, delimiter: str) -> list[str]:
        """Split a delimiter into lexemes. They are short because the lexer is greedy and never backtracks."""
        found: list[str] = []
        for piece in filter(None, re.split(r"(\s|(?<=[>\]])(?=[<\[]))", delimiter)):
            special = [token for token in self._tokens if token in piece]
            parts = re.split(f"({'|'.join(map(re.escape, sorted(special, key=len)[::-1])) or '(?!)'})", piece)
            found += [f"<[{self._tokens[part]}]>" if part in special else quoted(part) for part in parts if part]
        return found

    def delimiter(self, delimiter: str) -> str:
        return " ".join(self.atoms(delimiter))

    def without(self, text: str, delimiter: str) -> str:
        """Restrict the terminal ``text`` to strings that do not contain the delimiter's first word."""
        return f"({text} & ~({ANY} {quoted(split_delimiter(delimiter)[0])} {ANY}))"

    def closed(self, text: str, atoms: list[str]) -> str:
        """Append a delimiter's atoms to a terminal. Its start joins the lexeme, or the text would swallow it."""
        count = next(n for n, atom in enumerate(atoms) if atom not in ('"\\n"', '" "'))
        count += atoms[count].startswith('"')
        return " ".join([self.lexeme(" ".join([text, *atoms[:count]])), *atoms[count:]])

    def text(self) -> str:
        return "".join(self._lines)
