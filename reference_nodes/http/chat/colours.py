"""Code in colours: which of its words are keywords, strings, comments. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache, lru_cache
from itertools import groupby
from typing import Any

from pygments.lexer import Lexer
from pygments.lexers import get_all_lexers, get_lexer_by_name
from pygments.token import Comment, Generic, Keyword, Literal, Name, Number, Operator, String

from dsdpsystem._limits import seconds_left

KINDS = {
    Comment: "comment", Keyword: "keyword", Operator.Word: "keyword", Name.Tag: "keyword", String: "string",
    Number: "number", Literal: "number", Name.Function: "name", Name.Class: "name", Name.Decorator: "name",
    Name.Builtin: "name", Name.Attribute: "name", Generic.Inserted: "string", Generic.Deleted: "comment",
}  # fmt: skip
"""What has a colour of its own, and the class that says so; other sorts have that of what they belong to."""
MOST = 1 << 16
"""Characters of a block that is coloured: a longer one is data."""
LONGEST_LINE = 2000
"""Some lexers go back and forth in a long line."""
PIECE = re.compile(r".{1,8000}\Z|.{4000,8000}\n\n(?=\S)|.{4000,8000}\n", re.S)
"""What a lexer gets at once: many take a time that grows with the square of it."""
SPARE_SECONDS = 1.0
"""With less time left, code has no colours: the first use of a language takes up to half a second."""


def coloured(code: str, language: str) -> Iterator[Any]:
    """Trees (see :mod:`~reference_nodes.http.chat.trees`) of a block of code."""
    lexer = _lexer(language.lower()) if seconds_left() > SPARE_SECONDS else None
    if lexer is None or len(code) > MOST or max(map(len, code.split("\n"))) > LONGEST_LINE:
        yield code
        return
    pieces = map(lexer.get_tokens_unprocessed, PIECE.findall(code))
    words = [(_kind(sort), text) for piece in pieces for _, sort, text in piece]
    if "".join(text for _, text in words) != code:  # some lexers drop or add something
        words = [("", code)]
    for kind, group in groupby(words, key=lambda word: word[0]):
        text = "".join(text for _, text in group)
        yield ["span", {"class": f"code-{kind}"}, text] if kind else text


@lru_cache(64)
def _lexer(language: str) -> Lexer | None:
    # For an unknown name the library would look through all installed packages.
    return get_lexer_by_name(language) if language in _languages() else None


@cache
def _languages() -> frozenset[str]:
    return frozenset(name for _, names, _, _ in get_all_lexers(plugins=False) for name in names)


@lru_cache(256)
def _kind(sort: Any) -> str:
    while sort is not None:
        if sort in KINDS:
            return KINDS[sort]
        sort = sort.parent
    return ""
