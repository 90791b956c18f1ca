"""Convert SpecDecode-Bench's published accepted lengths to acceptance records.

Each line has a prompt, a response, and for every response position the number of tokens that a round starting there
yields. This includes the target's own token, so 1 means that the first draft is wrong. It is independent of the window.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import log2
from typing import Any

METHODS = {"eagle": "acc_eagle", "ngram": "acc_ngram"}
"""The field that holds the accepted lengths, by drafter."""
ABSENT = 255
"""The rank recorded when the target's token is not among the drafter's candidates."""


def is_published(item: object) -> bool:
    """Return whether a parsed line is in SpecDecode-Bench's format."""
    return isinstance(item, Mapping) and "generated_token_ids" in item


def streams_of(item: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return one record's fields for each drafter in a line. Raises ValueError."""
    prompt, answer = item.get("prompt_token_ids"), item["generated_token_ids"]
    if not isinstance(prompt, list) or not isinstance(answer, list) or not prompt:
        raise ValueError("prompt_token_ids and generated_token_ids must be lists of ids")
    out = []
    for name, key in METHODS.items():
        lengths = item[key].get("acc_len") if isinstance(item.get(key), dict) else None
        if lengths is None:
            continue
        if not isinstance(lengths, list) or not lengths or not all(type(each) is int and each > 0 for each in lengths):
            raise ValueError(f"{key}.acc_len must be a list of accepted lengths, each at least 1")
        num_accepted = sum([each > 1 for each in lengths])
        # The data has no scores, so every draft gets the mean acceptance rate of its response.
        score = min(255, round(-16 * log2(max(num_accepted, 0.5) / len(lengths))))
        out.append(
            {
                "v": 1,
                "target": "SpecDecode-Bench",
                "drafter": name,
                "temperature": 0.0,
                "prompt_tokens": len(prompt),
                "tokens": len(lengths),
                "width": 1,
                "ranks": [0 if each > 1 else ABSENT for each in lengths],
                "scores": [[score]] * len(lengths),
            }
        )
    if not out:
        raise ValueError(
            f"this line of the file has no results for any supported drafting method: {', '.join(METHODS.values())}"
        )
    return out
