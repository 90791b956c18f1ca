"""Default prompts for commands. They cover reasoning, prose and code, since draft acceptance differs between these.

Benchmarks with published results use the public prompts of :func:`questions`, so that others can compare.
"""

from __future__ import annotations

from importlib import resources
from pathlib import Path

from reference_nodes.text.prompt_files import Prompt, read_prompts

DEFAULT_PROMPTS = (
    Prompt("A train leaves at 3 pm at 60 km/h. When has it gone 150 km?"),
    Prompt("Explain in a few sentences why the sky is blue and the evening sun is red."),
    Prompt("Write a Python function that returns the second largest number of a list, and explain how it works."),
    Prompt("Anna has 24 apples. She gives a third to Ben and two to each of her three sisters. How many are left?"),
    Prompt("Write a short story about a lighthouse keeper who finds a letter in a bottle."),
    Prompt("List five things to check before a long bicycle tour, with one sentence about each."),
    Prompt("Translate into plain English: the aforementioned party shall henceforth refrain from the said conduct."),
    Prompt("Write a SQL query that counts the orders of each customer in the last month, and explain each clause."),
)

QUESTIONS = resources.files("reference_nodes") / "prompts" / "questions.jsonl"
"""The bundled public prompts, as JSON lines."""


def questions(limit: int = 0) -> list[Prompt]:
    """Return the first ``limit`` bundled prompts, or all 24 if it is 0. Their categories are interleaved."""
    with resources.as_file(QUESTIONS) as path:
        return read_prompts(Path(path), limit)
