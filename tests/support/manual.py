"""Read parts of the manual, for tests that run its examples."""

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
BLOCK_OR_HEADING = re.compile(r"^```.*?^```|^(#+) ([^\n]*)", re.M | re.S)


def section(page: str, title: str) -> str:
    """Return the text under the heading `title` in docs/`page`, including its subsections."""
    text = (DOCS / page).read_text("utf-8")
    headings = [match for match in BLOCK_OR_HEADING.finditer(text) if match[1]]
    found = [heading for heading in headings if heading[2] == title]
    assert len(found) == 1, f"docs/{page} has {len(found)} headings {title!r}"
    start, level = found[0].end(), len(found[0][1])
    end = next((each.start() for each in headings if each.start() > start and len(each[1]) <= level), len(text))
    return text[start:end]
