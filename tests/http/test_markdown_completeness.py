"""Markdown rendering loses no letter or digit of a response, however the response is chunked.

Text inside markup has a defined place. A link's URL, title and label and a formula's LaTeX appear on hover, a list
number before its item, and a fence's info string above its code.
"""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from reference_nodes.http.webui.chat.incremental_markdown import (
    SPLIT_LENGTH,
    THROTTLE_LENGTH,
    IncrementalMarkdown,
    Unit,
    units_of,
)

TEXT_ATTRIBUTES = ("href", "title", "data-label", "alttext", "value", "data-language")
FRAGMENTS = (
    *("W", "W ", " W", "W. ", "N", " ", "\n", "\n", "\n\n", "\r\n", "\t", "    ", "C", "😀", "\0", "\\", "&", "<", ">"),
    *("*", "**", "_", "~~", "`", "``", "**C：**", "# ", "\n---\n", "\n===\n", "> ", "- ", "\n- ", "\n  - "),
    *("\n```", "\n```\n", "\n```python W\n", "\n~~~W\n", "|", " | ", "\n|W|W|\n|-|-|\n", "|W|W|W|\n", "\\|", "`W|W`"),
    *("[", "]", "(", ")", "![", "](", '"', "[W](W)", '[W](http://W/C "W")', "![W](W 'W')", "<http://W/%N>", "<W@W.W>"),
    *("\n[W]: W", '\n\n[W]: http://W "W"\n', "[W][r]", "\n\n[r]: W\n", "[W](javascript:W)", "<!-- W -->"),
    *("$", "$$", "\n$$\n", "\\(", "\\)", "\\[", "\\]", "$W|W$", "N$", "%", "{", "}", "^", "\\frac", "\\(N% W\\)"),
    *("> " * 20, "- " * 20, "[" * 40, "*" * 120, "\nN. ", "N) "),
)  # fmt: skip
"""W, N and C are placeholders for a word, a number and a Chinese character, each unique within a text."""
UNIQUE_MARKER = re.compile(r"w\d{4}|(?<!w)7\d{4}|[一-龥]")


def random_markdown(rng: random.Random, fragments: int) -> str:
    numbers = count()
    forms = {"W": "w{:04}".format, "N": "7{:04}".format, "C": lambda number: chr(0x4E00 + number)}
    some = [*rng.sample(FRAGMENTS, rng.randint(2, 25)), "W "]  # few kinds make long blocks of one kind
    return re.sub("[WNC]", lambda found: forms[found[0]](next(numbers)), "".join(rng.choices(some, k=fragments)))


def iter_text(tree: Any, attributes: tuple[str, ...]) -> Iterator[str]:
    if isinstance(tree, str):
        yield tree
    elif isinstance(tree, dict):
        yield from (f" {tree[name].lower()} " for name in attributes if name in tree)
    elif tree is not None:
        for child in tree[1:]:
            yield from iter_text(child, attributes)


def page_text(units: list[Unit], attributes: tuple[str, ...] = ()) -> str:
    """Return the text of these parsed fragments, and the values of the attributes named in ``attributes``."""
    return "".join(part for _, parent, node in units for tree in (parent, node) for part in iter_text(tree, attributes))


def check_random_document(seed: int, fragments: int) -> None:
    rng = random.Random(seed)
    text = random_markdown(rng, rng.randint(1, fragments))
    parser, rendered, end = IncrementalMarkdown(), list[Unit](), 0

    def apply_update(changed: int | None) -> None:
        if changed is not None:
            rendered[changed:] = parser.units[changed:]
        shown = page_text(rendered, TEXT_ATTRIBUTES) + page_text(rendered)
        lost = [word for word in UNIQUE_MARKER.findall(text[:end]) if word not in shown]
        assert not lost, f"seed {seed}: {lost} of {text[:end]!r}"

    max_chunk = rng.choice((2, 8, 50, 1000)) + len(text) // 50
    while end < len(text):
        begin, end = end, end + rng.randint(1, max_chunk)
        apply_update(parser.push(text[begin:end]))
    apply_update(parser.finish())
    assert rendered == units_of(text), f"seed {seed}"


@pytest.mark.usual("0")
@pytest.mark.parametrize("first", range(0, 100, 25))
def test_no_word_is_lost(first: int) -> None:
    for seed in range(first, first + 25):
        check_random_document(seed, 40 if seed % 30 else 500)


@pytest.mark.campaign
@pytest.mark.parametrize("first", range(1000, 7000, 2000))
def test_no_word_of_many_texts_is_lost(first: int) -> None:
    for seed in range(first, first + 2000):
        check_random_document(seed, 60 if seed % 20 else 2000)


def tags(text: str) -> list[str]:
    return re.findall(r"\['(\w+)'", str(units_of(text)))


@pytest.mark.parametrize("levels", [10, 40])
def test_a_deep_list_keeps_what_follows_it(levels: int) -> None:
    text = "".join("  " * level + f"- level{level}\n" for level in range(levels)) + "\nThe conclusion."
    assert re.findall(r"\w+", text) == re.findall(r"level\d+|The|conclusion", page_text(units_of(text)))
    assert levels > 15 or tags(text).count("ul") == levels


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (r"So \(50% + 7\) it is.", "So 50%+7 it is."),
        (r"\(\text{5\% off}\)", "5%\xa0off"),
        ("Result:\n\n[Answer]: 42", "Result:[Answer]: 42"),
        ("|a|b|\n|-|-|\n| $P(A|B)$ | Bayes |", "abP(A|B)Bayes"),
        ("|$|x|$|b|\n|-|-|\n| `a || b` | \\(|y|\\) |", "|x|ba || b|y|"),
        ("|a|b|\n|-|-|\n|$5|$x$|\n| ` | ` |", "ab$5x``"),
        ("|a|b|\n|-|-|\n|1|2|✅|\n|3|4|", "ab|1|2|✅|34"),
        ("|a|\n|-|\n|$x$|x|\n|<a@b.c>|a|", "a|$x$|x||<a@b.c>|a|"),
        ("```\n|a|\n|-|\n`x|y`\n```", "|a|\n|-|\n`x|y`\n"),
        ("From 5$/month to 10$/month", "From 5$/month to 10$/month"),
        ("5 $ = 4 € and 6 $ = 5 €", "5 $ = 4 € and 6 $ = 5 €"),
        ("so $ x^2 $ and 设$y$为", "so x2 and 设y为"),
        ("$$\na\n\n+ b\n$$", "a+b"),
        (r"As \[1\], \[2, 3\] and \[citation needed\] say", "As [1], [2, 3] and [citation needed] say"),
        ("**注意：**这是**「重点」**。これは*（例）*です", "注意：这是「重点」。これは（例）です"),
        ("长 * 宽 * 高", "长 * 宽 * 高"),
    ],
)
def test_common_model_markdown_is_tolerated(text: str, shown: str) -> None:
    assert page_text(units_of(text)) == shown


def test_text_inside_markup_is_preserved() -> None:
    text = '3. a\n7. [b](http://例.org/é "c") [d](/e)\n\n```py f.py\n$$\n```\n\n$x_1$'
    assert (
        " ".join(page_text(units_of(text), TEXT_ATTRIBUTES).split())
        == "3 a 7 http://例.org/é c b /e d py f.py $$ x_1 x1"
    )


def test_a_formula_with_an_empty_line_is_one_while_it_is_written() -> None:
    parser = IncrementalMarkdown()
    for letter in "$$\na\n\nb\n$$\n\nSo *then*:\n\n$$\nc\n$$\n":
        parser.push(letter)
    assert parser.finish() is None and [node[0] for _, _, node in parser.units] == ["math", "p", "math"]


def test_unparsed_text_is_shown_immediately() -> None:
    """A cancelled response never gets a final parse."""
    parser = IncrementalMarkdown()
    parser.push("> " + "word " * THROTTLE_LENGTH)
    assert parser.push("last") is not None and page_text(parser.units).endswith("last")


def test_large_code_chunk_is_split_only_once() -> None:
    parser, code = IncrementalMarkdown(), "x = 1\n" * 2 * SPLIT_LENGTH
    parser.push(f"```\n{code}")
    assert len(parser.units) == 2 and page_text(parser.units) == code
