"""Check a backend's batch invariance: compare concurrent sessions with draft trees to the same sessions run alone."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from dsdpmodels.base import TargetBackend, TreeRequest

CHAIN = 3  # drafts per chain; every third chain contains a wrong one
NUM_SIBLINGS = 2  # wrong siblings of the first draft
CHUNK = 7  # prompt tokens per prefill chunk


@dataclass(slots=True)
class ReferenceStream:
    """A greedy stream decoded one token at a time, with the logits of each step."""

    stream: list[int]
    start: int
    """Prompt length in tokens."""
    logits: list[bytes] = field(default_factory=list)


def decode(target: TargetBackend, prompt: Sequence[int], count: int) -> ReferenceStream:
    """Decode `count` tokens greedily, without drafts."""
    reference = ReferenceStream(list(prompt), len(prompt))
    while len(reference.logits) < count:
        row = target.score([TreeRequest("plain", reference.stream)])[0].row(0)
        reference.logits.append(row.tobytes())
        reference.stream.append(int(row.argmax()))
    target.release("plain")
    return reference


def identical_positions(target: TargetBackend, alone: Sequence[ReferenceStream], seed: int = 3) -> int:
    """Decode all streams together with drafts, and count the positions whose logits are bit-identical to the originals.

    Prompts are prefilled in odd-sized chunks. Chains may be right or wrong, and precede or follow their wrong siblings.
    """
    rng = np.random.default_rng(seed)
    ends = {key: reference.start for key, reference in enumerate(alone)}
    for key, reference in enumerate(alone):
        while target.prefill(key, reference.stream[: reference.start], CHUNK) < reference.start:
            pass
    num_identical = rounds = 0
    while ends:
        requests = []
        for key, end in ends.items():
            tree = _tree(rng, target.vocab_size, alone[key].stream[end:], rounds)
            requests.append(TreeRequest(key, alone[key].stream[:end], *tree))
        rounds += 1
        for key, request, rows in zip(list(ends), requests, target.score(requests)):
            reference, end, node = alone[key], ends[key], 0
            while end < len(reference.stream):
                num_identical += rows.row(node).tobytes() == reference.logits[end - reference.start]
                token, end = reference.stream[end], end + 1
                nodes = zip(request.tokens, request.parents)
                found = next((i for i, child in enumerate(nodes, 1) if child == (token, node)), None)
                if found is None:
                    break
                node = found
            ends[key] = end
        ends = {key: end for key, end in ends.items() if end < len(alone[key].stream)}
    for key in range(len(alone)):
        target.release(key)
    return num_identical


def _tree(
    rng: np.random.Generator, vocabulary: int, upcoming: Sequence[int], number: int
) -> tuple[list[int], list[int]]:
    """Return (tokens, parents) for a chain of the upcoming tokens, plus wrong siblings of its first token."""
    chain = list(upcoming[:CHAIN])
    if number % 3 == 2 and len(chain) > 1:
        chain[1] = (chain[1] + 1) % vocabulary
    wrong = [token for token in rng.choice(vocabulary, NUM_SIBLINGS, replace=False).tolist() if token != chain[0]]
    if number % 2:
        return [*wrong, *chain], [*(0 for _ in wrong), *(0 if i == 0 else len(wrong) + i for i in range(len(chain)))]
    return [*chain, *wrong], [*range(len(chain)), *(0 for _ in wrong)]
