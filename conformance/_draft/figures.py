"""Code blocks and diagrams, on a page of 72 columns."""

from __future__ import annotations

import re
import textwrap
from xml.etree.ElementTree import Element, SubElement

FOLDED = "NOTE: '\\\\' line wrapping per RFC 8792"
ARROW = re.compile(r"--->|<---")
CELL = (8.5, 17)
"""Width and height of a character of 14 pixels in a drawing."""


def figure(text: str, language: str, width: int) -> Element:
    """A fenced block whose lines have at most ``width`` characters."""
    lines = textwrap.dedent(text).splitlines()
    art = Element("sourcecode", type=language) if language else Element("artwork", type="ascii-art")
    fits = all(len(line) <= width for line in lines)
    art.text = "\n".join(lines if fits else [FOLDED, "", *(piece for line in lines for piece in _fold(line, width))])
    if fits or language or not ARROW.search(text):
        return art
    # Nobody can read a folded diagram. HTML and PDF take the drawing instead.
    both = Element("artset")
    SubElement(both, "artwork", type="svg").append(_drawing(lines))
    both.append(art)
    return both


def _fold(line: str, width: int) -> list[str]:
    """With two backslashes (RFC 8792, section 8), which keeps the spaces at a fold."""
    lead = " " * min(len(line) - len(line.lstrip()) + 2, width // 4) + "\\"
    pieces = []
    while len(line) > width:
        space = line.rfind(" ", width // 2, width - 1)
        end = space + 1 if space > 0 else width - 1
        pieces.append(line[:end] + "\\")
        line = lead + line[end:]
    return [*pieces, line]


def _drawing(lines: list[str]) -> Element:
    box = f"0 0 {CELL[0] * max(map(len, lines)):g} {CELL[1] * (len(lines) + 1)}"
    svg = Element("svg", {"xmlns": "http://www.w3.org/2000/svg", "viewBox": box})
    group = SubElement(svg, "g", {"font-family": "monospace", "font-size": "14"})
    for row, line in enumerate(lines, 1):
        for words in re.finditer(r"\S+(?: \S+)*", line):
            SubElement(group, "text", x=f"{CELL[0] * words.start():g}", y=str(CELL[1] * row)).text = words[0]
    return svg
