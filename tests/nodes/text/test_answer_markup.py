"""Markup never reaches an answer, and text that mentions the same tags stays whole."""

import random

import pytest

from reference_nodes.text.parsing import THINK, AnswerMarkup, Kind, Reader

TAGS = ("<response>", "</response>")
REASONING = "<think>Hm</think>"


def text_of(chunks, cut=False):
    reader = Reader([THINK], markup=AnswerMarkup(TAGS, interrupted=THINK))
    spans = [span for chunk in chunks for span in reader.push(chunk)] + reader.finish(cut)
    return "".join(span.text for span in spans if span.kind is Kind.TEXT)


@pytest.mark.parametrize(
    ("output", "text"),
    [
        ("<response>5</response>", "5"),
        (" \n<response>\n5</response>\n", "5"),
        ("5</response>", "5"),
        ("<response>5</resp", "5"),
        ("<resp", ""),
        ("More </think>Answer", "More Answer"),
        ("<response>More </think><response>5</response>", "More 5"),
        ("<response><response>5</response></response>", "<response>5</response>"),
        ("<response>A ` and <response>.</response>", "A ` and <response>."),
        ("Use `</think>` or <think>a</think>.", "Use `</think>` or <think>a</think>."),
    ],
)
def test_text_after_reasoning(output, text):
    assert text_of([REASONING + output], cut=True) == text_of(REASONING + output, cut=True) == text


def test_tags_without_reasoning_are_text():
    assert text_of("<response>5</response>") == "<response>5</response>"


def test_chunking_does_not_matter():
    for seed in range(1000):
        output = "".join(random.Random(seed).choices([*TAGS, "<think>", "</think>", "</", "`", "a", "\n"], k=9))
        assert text_of([output], seed % 2) == text_of(output, seed % 2), f"seed {seed}"
