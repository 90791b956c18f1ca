"""The Markdown parser: CommonMark with tables, formulas and tolerance for what models commonly write. No I/O."""

from __future__ import annotations

import re
from unicodedata import east_asian_width

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock
from markdown_it.rules_core import StateCore
from markdown_it.rules_inline import StateInline, emphasis

from reference_nodes.http.webui.chat.formulas import MAX_CHARACTERS, with_formulas

MAX_NESTING = 32
"""Maximum nesting depth of blocks; one list level counts as two."""
MAX_PARSER_TOKENS = 150_000
"""Maximum block tokens for one text. The parser pads short table rows, so a few bytes can produce many tokens."""
RULE = re.compile(r"[ \t>]*+[-:| \t]++")
"""The delimiter row below a table header."""
BAR = re.compile(r"(?<!\\)\|")
SPAN = re.compile(
    rf"(?<!`)(`++)[^`]++\1|\\\(.{{1,{MAX_CHARACTERS}}}?\\\)|(?<!\d)\$(?:[^$\s][^$]*+(?<!\s)| [^$]++(?<= ))\$(?!\d)"
)
"""Inline code or an inline formula."""
HIDDEN = "\0"
"""Placeholder for a ``|`` that does not end a cell. The parser has already replaced any NUL in the input."""


class _Reader(MarkdownIt):
    """A parser that leaves URLs unchanged, for the browser to interpret."""

    def normalizeLink(self, url: str) -> str:
        return url

    def normalizeLinkText(self, link: str) -> str:
        return link


def _hide_bars(state: StateCore) -> None:
    """Models do not escape the bar in ``$P(A|B)$``. In a row with too many cells, code and formulas are kept whole."""
    lines, columns = state.src.split("\n"), 0
    for number, line in enumerate(lines):
        below = lines[number + 1] if number + 1 < len(lines) else ""
        if not line.strip():
            columns = 0
        elif not columns and "|" in below and RULE.fullmatch(below):
            columns = len(re.findall("-+", below))
        if columns and len(BAR.findall(line.strip(" \t>").removeprefix("|").removesuffix("|"))) >= columns:
            lines[number] = SPAN.sub(lambda span: BAR.sub(HIDDEN, span[0]), line)
    state.src = "\n".join(lines)


def _show_bars(state: StateCore) -> None:
    for token in state.tokens:
        token.content, token.info = token.content.replace(HIDDEN, "|"), token.info.replace(HIDDEN, "|")


def _count(state: StateBlock, first: int, last: int, silent: bool) -> bool:
    """Enforce the token limit. The parser calls this rule before each block and row; it never matches."""
    if len(state.tokens) > min(MAX_PARSER_TOKENS, 1000 + 4 * len(state.src)):
        raise OverflowError("the Markdown text has too many blocks and cells to render")
    return False


def _stars(state: StateInline, silent: bool) -> bool:
    """Parse emphasis next to CJK text, which lacks the space that CommonMark requires after ``**注意：**``."""
    begin, known = state.pos, len(state.delimiters)
    if state.src[begin] != "*" or not emphasis.tokenize(state, silent):
        return False
    before, after = state.src[begin - 1 : begin] or " ", state.src[state.pos : state.pos + 1] or " "
    if {east_asian_width(before), east_asian_width(after)} & {"W", "F"}:
        for star in state.delimiters[known:]:
            star.open, star.close = not after.isspace(), not before.isspace()
    return True


reader = with_formulas(
    _Reader("commonmark", {"html": False, "maxNesting": MAX_NESTING, "inline_definitions": True, "store_labels": True})
)
reader.enable(["table", "strikethrough"]).disable("text_join")
reader.core.ruler.before("block", "hide_bars", _hide_bars)
reader.core.ruler.after("block", "show_bars", _show_bars)
reader.block.ruler.before("table", "count", _count, {"alt": ["blockquote"]})
reader.inline.ruler.before("emphasis", "stars", _stars)
