"""Reasoning models: detect whether a prompt ends inside a reasoning block."""

from __future__ import annotations

from collections.abc import Sequence

from reference_nodes.text.vocabulary import Vocabulary

TAIL_TOKENS = 48
"""Number of trailing prompt tokens to search for a tag that opens or closes reasoning."""


def is_thinking(vocabulary: Vocabulary, prompt: Sequence[int]) -> bool | None:
    """Return whether the prompt ends inside reasoning; None if the model does not reason or has finished reasoning."""
    if (reasoning_format := vocabulary.dialect.thought) is None:
        return None
    tail_text = vocabulary.whole(prompt[-TAIL_TOKENS:]).rstrip()  # decoded with special tokens
    # In formats where a response consists of several messages, the closing tag ends only one, so reasoning may follow.
    return (
        None
        if tail_text.endswith(reasoning_format.end.strip()) and not reasoning_format.opener
        else tail_text.endswith(reasoning_format.begin.strip())
    )
