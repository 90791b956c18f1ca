"""Seeded random scenarios for a target's sessions. Every row of logits is compared with plain decoding."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from dsdpmodels.base import TreeRequest


class ReferenceDecoder:
    """A reference target without drafts or rollbacks. It recomputes any sequence that is not a pure extension."""

    def __init__(self, target: Any) -> None:
        self._target, self._last = target, dict[str, tuple[list[int], bytes]]()

    def logit_bytes(self, key: str, text: list[int]) -> bytes:
        before, found = self._last.get(key, ([], b""))
        if text != before:
            if text[: len(before)] != before:
                self._target.release(key)
            found = self._target.score([TreeRequest(key, text)])[0].row(0).tobytes()
            self._last[key] = list(text), found
        return found


def prefill_in_chunks(target: Any, key: str, text: Sequence[int], chunk: int) -> None:
    """Prefill in chunks, as a verifier does for a prompt or a follower for verified tokens."""
    while text and target.prefill(key, text, chunk) < len(text):
        pass


def run_scenario(
    targets: Sequence[Any],
    reference: Any,
    rows: int,
    seed: int,
    longest: int = 200,
    meanwhile: Callable[[], None] = tuple,
    sessions: str = "abc",
) -> int:
    """Run a random scenario, assert that all rows match, and return the number of rows compared.

    The `sessions` verify chains and trees, roll back and fork. The other `targets` follow them and take them over.
    A sequence longer than `longest` tokens is rolled back. `meanwhile` is called before each batch is scored.
    """
    rng, plain, compared = np.random.default_rng(seed), ReferenceDecoder(reference), 0

    def random_tokens(count: int) -> list[int]:
        return rng.integers(0, reference.vocab_size, count).tolist()

    texts = {key: random_tokens(rng.integers(1, longest // 2)) for key in sessions}
    active = 0
    while compared < rows:
        key, other = rng.permutation(list(texts))[:2].tolist()
        draw, target = rng.random(), targets[active]
        if draw < 0.06 or len(texts[key]) > longest:
            texts[key] = texts[key][: rng.integers(1, len(texts[key]) + 1)] + random_tokens(rng.integers(0, 20))
        elif draw < 0.09:
            length = int(rng.integers(1, len(texts[other]) + 1))
            target.share(key, other, length)
            texts[key] = texts[other][:length] + random_tokens(3)
        elif draw < 0.12:  # a new chat turn, whose template rewrote the end of the previous one
            target.rename(key, "over")
            target.rename("over", key)
            texts[key] = texts[key][: max(1, len(texts[key]) - rng.integers(0, 12))] + random_tokens(
                rng.integers(1, 30)
            )
        elif draw < 0.13:
            target.release(key)
        elif draw < 0.25:
            prefill_in_chunks(targets[(active + 1) % len(targets)], key, texts[key][:-1], int(rng.integers(5, 40)))
        elif draw < 0.30:
            active = (active + 1) % len(targets)
        meanwhile()
        requests = []
        for each in (key, other)[: rng.integers(1, 3)]:
            count, reach = int(rng.integers(0, 13)), int(rng.choice([0, 3]))
            parents = [int(rng.integers(max(0, at - reach), at + 1)) for at in range(count)]
            requests.append(
                TreeRequest(each, texts[each], rng.permutation(reference.vocab_size)[:count].tolist(), parents)
            )
        for request, scored in zip(requests, targets[active].score(requests)):
            node, text = 0, list(request.prefix)
            while True:
                assert scored.row(node).tobytes() == plain.logit_bytes(request.key, text), (
                    f"seed {seed}, row {compared}"
                )
                compared += 1
                children = [at + 1 for at, parent in enumerate(request.parents) if parent == node]
                if not children or rng.random() < 0.15:
                    break
                node = int(rng.choice(children))
                text.append(request.tokens[node - 1])
            texts[request.key] = text + random_tokens(int(rng.random() < 0.85))
    return compared
