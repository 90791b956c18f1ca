"""Syntax highlighting for code blocks, using Pygments. No I/O."""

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
"""CSS class suffix by Pygments token type. Other types inherit that of their parent type."""
MAX_CHARACTERS = 1 << 16
"""Maximum characters in a highlighted block. A longer block is probably data."""
LONGEST_LINE = 2000
"""Maximum characters in a highlighted line, because some lexers backtrack heavily in long lines."""
PIECE = re.compile(r".{1,8000}\Z|.{4000,8000}\n\n(?=\S)|.{4000,8000}\n", re.S)
"""Splits code into chunks for the lexer, because many lexers take quadratic time."""
SPARE_SECONDS = 1.0
"""Highlighting is skipped with less CPU time left than this: the first use of a language takes up to 0.5 s."""


def highlight(code: str, language: str) -> Iterator[Any]:
    """Yield the highlighted trees (see :mod:`~reference_nodes.http.webui.chat.trees`) of a code block."""
    lexer = _lexer(language.lower()) if seconds_left() > SPARE_SECONDS else None
    if lexer is None or len(code) > MAX_CHARACTERS or max(map(len, code.split("\n"))) > LONGEST_LINE:
        yield code
        return
    pieces = map(lexer.get_tokens_unprocessed, PIECE.findall(code))
    words = [(_kind(token_type), text) for piece in pieces for _, token_type, text in piece]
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
def _kind(token_type: Any) -> str:
    while token_type is not None:
        if token_type in KINDS:
            return KINDS[token_type]
        token_type = token_type.parent
    return ""
