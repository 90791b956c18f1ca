"""Read parts of the manual, for tests that run its examples."""

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
BLOCK_OR_HEADING = re.compile(r"^```.*?^```|^(#+) ([^\n]*)", re.M | re.S)


def section(page: str, title: str, subsections: bool = True) -> str:
    """Return the text under the heading `title` in docs/`page`."""
    text = (DOCS / page).read_text("utf-8")
    headings = [match for match in BLOCK_OR_HEADING.finditer(text) if match[1]]
    found = [heading for heading in headings if heading[2] == title]
    assert len(found) == 1, f"docs/{page} has {len(found)} headings {title!r}"
    start, level = found[0].end(), len(found[0][1]) if subsections else 6
    end = next((each.start() for each in headings if each.start() > start and len(each[1]) <= level), len(text))
    return text[start:end]


def output_patterns(block: str) -> list[str]:
    """Return a regular expression for each line of example output.

    Numbers may differ, and "..." stands for any text. A line that ends with " ..." is a model's text, and is skipped.
    """
    lines = [" ".join(line.split()) for line in block.splitlines() if line.strip() and not line.endswith(" ...")]
    return [re.sub(r"\d+", r"\\d+", re.escape(line)).replace(r"\.\.\.", ".*").replace(r"\ ", " +") for line in lines]
