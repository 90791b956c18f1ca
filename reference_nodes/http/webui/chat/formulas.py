r"""Formulas: LaTeX between ``\( \)``, ``\[ \]``, ``$ $`` or ``$$ $$`` in Markdown, as trees of MathML. No I/O.

Browsers typeset MathML natively. A formula that cannot be converted completely is shown as LaTeX source.
"""

from __future__ import annotations

import html
import re
from functools import lru_cache
from typing import Any
from unicodedata import normalize
from xml.etree.ElementTree import Element

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock
from markdown_it.rules_inline import StateInline

from reference_nodes.http.webui.chat.measure import loses_text, text_fragments

INLINE, BLOCK = "formula", "formula_block"
"""Parser token types for formulas."""
UNFINISHED = "unfinished"
"""Parser environment key that is true while the text is still streaming."""
CLOSERS = {"\\(": "\\)", "\\[": "\\]", "$$": "$$", "$": "$"}
LARGE = ("\\[", "$$")
"""Opening delimiters of display formulas."""
MAX_CHARACTERS = 1000
"""Maximum characters in a formula. Conversion time grows with length, and a macro may expand without bound."""
MACROS = re.compile(r"\\(?:re)?newcommand|\\\w*def\b|\\let\b|\\DeclareMathOperator")
MARKUP = re.compile(r"\\begin\s*\{\w*array\}\s*\{[^{}]*\}|\\(?:begin|end)\s*\{[^{}]*\}|\\(?:[a-zA-Z]+|.)")
"""LaTeX commands, whose letters are not displayed literally."""
PERCENT = re.compile(r"(?<!\\)%")
"""An unescaped ``%``. It starts a comment in LaTeX, but models mean a percent sign."""
MATHEMATICS = re.compile(r"\\[a-zA-Z]|\^|\b[a-zA-Z]_|[a-zA-Z)] ?[=<>] ")
"""Distinguishes ``$ x^2 $`` from two dollar signs in a sentence."""
CITATION = re.compile(r"\d++(?:[ ,–-]++\d++)*+|[^\W\d_]{3,}+(?: [^\W_]++)*+")
"""Content that indicates escaped literal brackets, such as a citation, rather than a formula."""
ENVIRONMENT = re.compile(r"(\\(?:begin|end)\s*)\{(aligned|align)\}")
NAMES = {"aligned": "split", "align": "align*"}
"""Replacements for environments that latex2mathml does not know or would number."""
TAGS = frozenset((
    "math", "menclose", "mfrac", "mi", "mmultiscripts", "mn", "mo", "mover", "mpadded", "mphantom", "mprescripts",
    "mroot", "mrow", "mspace", "msqrt", "mstyle", "msub", "msubsup", "msup", "mtable", "mtd", "mtext", "mtr",
    "munder", "munderover",
))  # fmt: skip
ATTRIBUTES = frozenset((
    "accent", "accentunder", "columnalign", "depth", "display", "displaystyle", "fence", "form", "height", "largeop",
    "linethickness", "lspace", "mathcolor", "mathvariant", "maxsize", "minsize", "movablelimits", "notation",
    "rspace", "scriptlevel", "separator", "stretchy", "symmetric", "voffset", "width",
))  # fmt: skip
"""Allowed MathML attributes. None of them can link to or load anything."""


def with_formulas(reader: MarkdownIt) -> MarkdownIt:
    """Add the formula rules to a parser and return it."""
    reader.inline.ruler.before("escape", INLINE, _inline)
    reader.block.ruler.before("fence", BLOCK, _block, {"alt": ["paragraph", "reference", "blockquote", "list"]})
    return reader


def _inline(state: StateInline, silent: bool) -> bool:
    text, begin = state.src, state.pos
    opener = next((mark for mark in CLOSERS if text.startswith(mark, begin)), None)
    if opener is None:
        return False
    closer, begin = CLOSERS[opener], begin + len(opener)
    end = text.find(closer, begin, begin + MAX_CHARACTERS)
    while end > 0 and opener[0] == "$" and text[end - 1] == "\\":
        end = text.find(closer, end + 1, begin + MAX_CHARACTERS)
    if end < 0 or not text[begin:end].strip() or (opener == "$" and not _no_price(text, begin, end)):
        return False
    if opener == "\\[" and (text.startswith("(", end + 2) or CITATION.fullmatch(text, begin, end)):
        return False  # a link or citation that was escaped to appear as text
    if not silent:
        token = state.push(INLINE, "math", 0)
        token.content, token.markup = text[begin:end], opener
    state.pos = end + len(closer)
    return True


def _no_price(text: str, begin: int, end: int) -> bool:
    """Return whether the dollar signs can delimit a formula, unlike in "$5 or $10", "5$/day or 9$" or `$HOME/$USER`."""
    inner = text[begin:end]
    if text[max(begin - 2, 0) : begin - 1].isdigit() or text[end + 1 : end + 2].isdigit() or set("`\n") & set(inner):
        return False
    if inner[0].isspace() and inner[-1].isspace():
        return MATHEMATICS.search(inner) is not None
    # Chinese and Japanese have no space after a formula.
    return inner == inner.strip() and not re.match("[a-zA-Z]", text[end + 1 : end + 2])


def _block(state: StateBlock, first: int, last: int, silent: bool) -> bool:
    begin = state.bMarks[first] + state.tShift[first]
    opener = state.src[begin : begin + 2]
    if opener not in LARGE or state.is_code_block(first):
        return False
    at = begin + 2
    # An unfinished formula stays one block. Otherwise its closing delimiter would be parsed as opening another.
    unfinished = state.env.get(UNFINISHED) and len(state.src) - begin <= MAX_CHARACTERS
    if not unfinished and state.src.find(CLOSERS[opener], at, begin + MAX_CHARACTERS) < 0:
        return False
    alone = not state.src[at : state.eMarks[first]].strip()  # then it is like a fence, and may hold empty lines
    for line in range(first, last):
        if line > first and (not alone if state.isEmpty(line) else state.sCount[line] < state.blkIndent):
            return False
        stop = state.eMarks[line]
        if stop - begin > MAX_CHARACTERS:
            return False
        end = state.src.find(CLOSERS[opener], at, stop)
        if end >= 0:
            break
        at = state.bMarks[line + 1] if line + 1 < last else stop
    else:
        if not (alone and unfinished):
            return False
    if end >= 0 and state.src[end + 2 : stop].strip(" .,;"):
        return False  # part of a sentence
    if not silent:
        whole = state.getLines(first, line + 1, state.blkIndent, False)
        token = state.push(BLOCK, "math", 0)
        token.content = whole[whole.index(opener) + 2 : whole.rindex(CLOSERS[opener]) if end >= 0 else None]
        token.markup, token.map = opener, [first, line + 1]
    state.line = line + 1
    return True


def formula(latex: str, mark: str) -> list[Any]:
    """Return the tree of a formula with opening delimiter ``mark``. Its ``alttext`` is the LaTeX source."""
    return _read(latex.strip(), mark in LARGE) or ["code", latex]


@lru_cache(1024)
def _read(latex: str, large: bool) -> list[Any] | None:
    """Convert LaTeX to a MathML tree, or return None. Cached because a response is reparsed after each word."""
    try:
        from latex2mathml.converter import convert_to_element
    except ImportError:  # installed before formulas were supported
        return None
    if MACROS.search(latex):
        return None
    known = ENVIRONMENT.sub(lambda found: f"{found[1]}{{{NAMES[found[2]]}}}", latex)
    try:
        element = convert_to_element(PERCENT.sub(r"\\%", known), display="block" if large else "inline")
        tag, attributes, *children = tree = _tree(element)
        if loses_text(normalize("NFKC", "".join(text_fragments(tree))), normalize("NFKC", MARKUP.sub(" ", latex))):
            return None
    except Exception:  # the library raises arbitrary exceptions, including RecursionError
        return None
    return [tag, {**attributes, "alttext": latex}, *children]


def _tree(element: Element) -> list[Any]:
    attributes = {name: value for name, value in element.attrib.items() if name in ATTRIBUTES}
    made: list[Any] = [element.tag if element.tag in TAGS else "mrow", *([attributes] if attributes else [])]
    if element.text:
        made.append(html.unescape(element.text).replace("\\%", "%"))
    return made + [_tree(child) for child in element]
