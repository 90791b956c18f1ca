"""Check that batches and trees give the logits of sequential decoding."""

from __future__ import annotations

import numpy as np

from dsdpmodels.base import CacheFull, TargetBackend, TreeRequest
from dsdpmodels.own.target import LlamaTarget


class SequentialDecoder:
    """Decodes one token at a time in a session of its own: one row in every forward."""

    def __init__(self, target: TargetBackend) -> None:
        self._target = target
        self._known: dict[tuple[int, ...], np.ndarray] = {}
        self.rows = 0

    def logits(self, path: tuple[int, ...]) -> np.ndarray:
        if path not in self._known:
            have = min(self._target.cached("alone", path), len(path) - 1)
            for length in range(have + 1, len(path) + 1):
                rows = self._target.score([TreeRequest("alone", path[:length])])[0]
            self._known[path] = rows.row(0)
            self.rows += 1
        return self._known[path]


def random_tree(rng: np.random.Generator, vocab: int, largest: int) -> tuple[list[int], list[int]]:
    size = int(rng.integers(0, largest + 1))
    chain = rng.random() < 0.3
    parents = [i if chain else int(rng.integers(0, i + 1)) for i in range(size)]
    return [int(t) for t in rng.integers(0, vocab, size)], parents


def path_of(prefix: list[int], tokens: list[int], parents: list[int], node: int) -> tuple[int, ...]:
    tail: list[int] = []
    while node:
        tail.append(tokens[node - 1])
        node = parents[node - 1]
    return (*prefix, *reversed(tail))


def check_batch_invariance(
    target: LlamaTarget, reference: TargetBackend, seed: int, rounds: int, largest: int = 12, longest: int = 150
) -> int:
    """Trees have up to `largest` tokens, prefixes about `longest`. Returns the number of rows compared, all equal."""
    rng = np.random.default_rng(seed)
    sequential = SequentialDecoder(reference)
    sessions: dict[int, list[int]] = {}
    compared, slots = 0, target.free_slots
    for _ in range(rounds):
        for key in range(4):
            if key not in sessions or len(sessions[key]) > longest or rng.random() < 0.03:
                target.release(key)
                sessions[key] = [int(t) for t in rng.integers(0, target.vocab_size, rng.integers(1, 70))]
            if rng.random() < 0.3:
                have = target.cached(key, sessions[key])
                now = target.prefill(key, sessions[key], int(rng.integers(0, 30)))
                assert have <= now == target.cached(key, sessions[key])
        keys = [int(k) for k in rng.permutation(4)[: rng.integers(1, 5)]]
        trees = {key: random_tree(rng, target.vocab_size, largest) for key in keys}
        requests = [TreeRequest(key, sessions[key], *trees[key]) for key in keys]
        try:
            scored = target.score(requests)
        except CacheFull:  # the batch exceeds the small cache, so score one by one
            scored = [target.score([request])[0] for request in requests]
        for key, rows in zip(keys, scored):
            tokens, parents = trees[key]
            assert len(rows) == 1 + len(tokens)
            for node in rng.permutation(len(rows)):
                path = path_of(sessions[key], tokens, parents, int(node))
                row = rows.row(int(node))
                assert row.dtype == np.float32 and row.shape == (target.vocab_size,)
                assert np.array_equal(row.view(np.uint32), sequential.logits(path).view(np.uint32)), (path, node)
                compared += 1
            action = rng.random()
            if action < 0.7:  # commit one path and one more token
                sessions[key] = [*path_of(sessions[key], tokens, parents, int(rng.integers(0, len(rows)))), 1]
            elif action < 0.8:  # roll back
                sessions[key] = sessions[key][: int(rng.integers(1, len(sessions[key]) + 1))]
            elif action < 0.85:
                target.release(key)
    target.release("never seen")
    for key in range(4):
        target.release(key)
    assert target.free_slots == slots  # no slot was leaked or freed twice
    return compared
