"""All that may happen to the sessions of a target, drawn by a seed; every row is held against the target alone."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from dsdpmodels.base import TreeRequest


class Plain:
    """A target that sees no draft and never goes back: a text that has not just grown is read anew."""

    def __init__(self, target: Any) -> None:
        self._target, self._last = target, dict[str, tuple[list[int], bytes]]()

    def bits(self, key: str, text: list[int]) -> bytes:
        before, found = self._last.get(key, ([], b""))
        if text != before:
            if text[: len(before)] != before:
                self._target.release(key)
            found = self._target.score([TreeRequest(key, text)])[0].row(0).tobytes()
            self._last[key] = list(text), found
        return found


def read(target: Any, key: str, text: Sequence[int], piece: int) -> None:
    """As a verifier reads a prompt, or a follower what another one has verified."""
    while text and target.prefill(key, text, piece) < len(text):
        pass


def live(
    targets: Sequence[Any],
    alone: Any,
    rows: int,
    seed: int,
    longest: int = 200,
    meanwhile: Callable[[], None] = tuple,
    sessions: str = "abc",
) -> int:
    """The `sessions` get chains and trees, jump back, begin from one another, and are followed and taken over by the
    other `targets`, until so many rows are compared. Returns their number; none differs.
    """
    rng, plain, compared = np.random.default_rng(seed), Plain(alone), 0

    def words(count: int) -> list[int]:
        return rng.integers(0, alone.vocab_size, count).tolist()

    texts = {key: words(rng.integers(1, longest // 2)) for key in sessions}
    where = 0
    while compared < rows:
        key, other = rng.permutation(list(texts))[:2].tolist()
        what, target = rng.random(), targets[where]
        if what < 0.06 or len(texts[key]) > longest:
            texts[key] = texts[key][: rng.integers(1, len(texts[key]) + 1)] + words(rng.integers(0, 20))
        elif what < 0.09:
            length = int(rng.integers(1, len(texts[other]) + 1))
            target.share(key, other, length)
            texts[key] = texts[other][:length] + words(3)
        elif what < 0.12:  # the next turn of a chat, whose template has changed the last one's end
            target.rename(key, "over")
            target.rename("over", key)
            texts[key] = texts[key][: max(1, len(texts[key]) - rng.integers(0, 12))] + words(rng.integers(1, 30))
        elif what < 0.13:
            target.release(key)
        elif what < 0.25:
            read(targets[(where + 1) % len(targets)], key, texts[key][:-1], int(rng.integers(5, 40)))
        elif what < 0.30:
            where = (where + 1) % len(targets)
        meanwhile()
        requests = []
        for each in (key, other)[: rng.integers(1, 3)]:
            count, reach = int(rng.integers(0, 13)), int(rng.choice([0, 3]))
            parents = [int(rng.integers(max(0, at - reach), at + 1)) for at in range(count)]
            requests.append(TreeRequest(each, texts[each], rng.permutation(alone.vocab_size)[:count].tolist(), parents))
        for request, scored in zip(requests, targets[where].score(requests)):
            node, text = 0, list(request.prefix)
            while True:
                assert scored.row(node).tobytes() == plain.bits(request.key, text), f"seed {seed}, row {compared}"
                compared += 1
                children = [at + 1 for at, parent in enumerate(request.parents) if parent == node]
                if not children or rng.random() < 0.15:
                    break
                node = int(rng.choice(children))
                text.append(request.tokens[node - 1])
            texts[request.key] = text + words(int(rng.random() < 0.85))
    return compared
