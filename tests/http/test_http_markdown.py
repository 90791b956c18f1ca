"""Incremental Markdown: any chunking gives the same result as a full parse, and only the tail is reparsed."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest

from reference_nodes.http.webui.chat.incremental_markdown import SPLIT_LENGTH, IncrementalMarkdown, Unit, units_of

TEXT = """# A *title* here

Words with `code`, 😀 and a poem
on two lines.

1. One **b**
2. Two
   - nested

3. Three

* a
- b

| a | b |
|---|:-:|
| 1 | 2 |
| 3 | 4 |

```python
def f():
    '''doc'''
```

> quote

See [x][1] and *more* &amp; \\*this\\*, and \\(x^2\\) below $y$.

\\[
\\frac{1}{2}
\\]

---

[1]: https://example.org
"""


def visible_text(unit: object) -> str:
    """Return the visible text of a node: a string, [offset, text], or [tag, attributes and children...]."""
    if isinstance(unit, str):
        return unit
    assert isinstance(unit, list)
    if isinstance(unit[0], int):
        return str(unit[1])
    return "".join(visible_text(child) for child in unit[1:] if not isinstance(child, dict))


def feed_chunks(text: str, size: int) -> tuple[IncrementalMarkdown, list[Unit]]:
    """Feed the text in chunks. Return the parser, and the fragments of a page that applied only its updates."""
    parser, page = IncrementalMarkdown(), list[Unit]()
    for begin in range(0, len(text), size):
        changed = parser.push(text[begin : begin + size])
        if changed is not None:
            page[changed:] = parser.units[changed:]
        assert page == parser.units
    return parser, page


def finish_parse(parser: IncrementalMarkdown, page: list[Unit]) -> list[Unit]:
    changed = parser.finish()
    if changed is not None:
        page[changed:] = parser.units[changed:]
    return page


@pytest.mark.parametrize("size", [1, 3, 8, 5000])
def test_incremental_parse_matches_full_parse(size: int) -> None:
    parser, page = feed_chunks(TEXT, size)
    before = len(page)
    assert finish_parse(parser, page) == units_of(TEXT)
    assert len(page) == before  # only the URL at the end was unknown


def test_text_spans_keep_their_offsets() -> None:
    utf16 = TEXT.encode("utf-16-le")

    def check(tree: object) -> int:
        if not isinstance(tree, list):
            return 0
        if isinstance(tree[0], int):
            source = utf16[2 * tree[0] :].decode("utf-16-le")
            assert source.startswith((tree[1], "&amp;", "\\*"))
            return 1
        return sum(map(check, tree[1:]))

    assert sum(check(node) for _, _, node in units_of(TEXT)) > 25


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "line", "head"),
    [
        ("paragraph", "And so it goes on, *word* by word. ", ""),
        ("code", "def f(x):\n    return x\n\n", "```python\n"),
        ("list", "1. One more, with `code`.\n", ""),
        ("table", "| 1 | *two* |\n", "| a | b |\n|---|---|\n"),
    ],
)
def test_cost_per_word_is_independent_of_length(name: str, line: str, head: str) -> None:
    """The update for each chunk has a bounded size, for any kind of content."""
    parser, sizes = IncrementalMarkdown(), []
    parser.push(head)
    for _ in range(4_000 // len(line)):
        for half in (line[:10], line[10:]):
            changed = parser.push(half)
            sizes.append(len(json.dumps(parser.units[changed:])) if changed is not None else 0)
    early, late = max(sizes[:100]), max(sizes[-100:])
    assert late <= 1.3 * early and late < 30 * SPLIT_LENGTH
    whole = "".join(visible_text(node) for _, _, node in parser.units)
    parser.finish()
    assert "".join(visible_text(node) for _, _, node in parser.units) == whole.rstrip(" ")


def test_text_is_escaped_and_only_web_links_are_allowed() -> None:
    text = (
        "<b onclick=x>hey</b> ![cat](https://example.org/cat.png) [a](javascript:alert(1)) [b](data:text/html,x) "
        "[c](/here) <https://example.org>\n\n<script>x</script>\n"
    )
    encoded = json.dumps(units_of(text))
    tags = {part.split('"')[1] for part in encoded.split("[") if part.startswith('"')}
    assert tags <= {"p", "a", "span"} and "<script>x</script>" in encoded
    assert encoded.count('"href"') == 2 and "<b onclick=x>hey</b>" in encoded


def formulas(text: str) -> list[str]:
    """Return each formula as the tags and text of its MathML."""

    def find(tree: object) -> Iterator[str]:
        if isinstance(tree, list) and tree[0] == "math":
            yield " ".join(re.findall(r"[^][',{}: ]+", str([part for part in tree[1:] if not isinstance(part, dict)])))
        elif isinstance(tree, list):
            for part in tree:
                yield from find(part)

    return [found for _, _, node in units_of(text) for found in find(node)]


def test_formulas_are_typeset_however_models_write_them() -> None:
    pytest.importorskip("latex2mathml", reason="this environment is older than the formulas")
    square = "mrow msup mi x mn 2"
    for text in (
        r"so \(x^2\) it",
        "so $x^2$ it",
        "$$x^2$$",
        "\\[\n  x^2\n\\].",
        "- so\n  \\[\n  x^2\n  \\]",
        "> \\[\n> x^2\n> \\]",
    ):
        assert formulas(text) == [square], text
    aligned = formulas("\\[\\begin{aligned} a &= b \\\\\n- c &= d \\end{aligned}\\]")
    assert aligned[0].count("mtr") == 2 and "&" not in aligned[0]


@pytest.mark.parametrize(
    "text",
    [
        "$5 or $10",
        "`$x$`",
        "$HOME/$USER",
        r"\$x\$",
        r"\[text\](x)",
        "$ x $",
        "$$",
        r"\(\)",
        "```\n$x$\n```",
        "    $$x$$",
    ],
)
def test_dollars_and_brackets_of_other_kinds_are_text(text: str) -> None:
    assert formulas(text) == []
    assert "".join(visible_text(node) for _, _, node in units_of(text)).replace("\n", "") == re.sub(
        r"\\|[`\n]|^ {4}", "", text
    )


@pytest.mark.parametrize(
    "latex", [r"\def\a{bb}\a", "{" * 900, "x_{", r"\newcommand{\a}{b}\a", "a" * 2000], ids=lambda latex: latex[:12]
)
def test_a_formula_that_cannot_be_read_stays_visible(latex: str) -> None:
    assert formulas(f"\\({latex}\\)") == []
    assert latex.lstrip("\\") in "".join(visible_text(node) for _, _, node in units_of(f"\\({latex}\\)"))


def test_formulas_cannot_inject_links_or_styles() -> None:
    encoded = json.dumps(units_of(r"$\href{javascript:alert(1)}{x} \style{a:url(//b)}{y} \class{c}{z}$"))
    assert not any(word in encoded for word in ("href", "javascript", "style", "url", "class")) or "code" in encoded
