"""Test a target for batch invariance by comparing a row's logits across batches of many sizes and contents.

Kernels are selected by batch size, and sum in different orders. If a row is bit-identical in every batch from some
minimum size on, a backend that pads smaller batches meets the guarantee of `TargetBackend`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

Compute = Callable[[Sequence[int]], np.ndarray]
"""Runs one unpadded forward pass in which each token follows the same fixed context and sees no other token. Ids may
repeat. Returns [tokens, n] in any dtype: each token's logits, or values that determine them."""

ComputesChains = Callable[[Sequence[Sequence[int]]], np.ndarray]
"""Like `Compute`, but for chains: each chain follows the fixed context, and a token sees the earlier tokens of its
chain. Returns the rows of all chains, concatenated in order."""

MAX_EXHAUSTIVE_SIZE = 32  # `probe_chains` tries every batch size up to this
SHORT_CHAIN_TOKENS = 4  # tokens per short chain in `probe_chains`
MIN_COMPARED_ROWS = 12  # per batch size, because a different kernel can match on some rows
REPEAT_STRIDE = 3  # every n-th row repeats the same token, so that MoE models compute groups of unequal sizes


@dataclass(frozen=True)
class Probed:
    """The result of a probe."""

    floor: int | None  # minimum batch size; None: a row's logits depend on the other rows at every size
    answers: str  # hex digest of the output; machines with different digests compute different functions


def probe(compute: Compute, vocab_size: int, most: int, seed: int = 1) -> Probed:
    """Find the smallest batch size from which all batches of up to `most` rows give bit-identical logits.

    A result of `most` means that only batches of exactly that size agree. Sizes are tried in descending order: some
    large ones and all small ones. Computes about seven times `most` rows.
    """
    rng = np.random.default_rng(seed)
    tokens = _tokens(rng, vocab_size, most)
    first = compute(tokens)
    expected = {token: row.tobytes() for token, row in zip(tokens, first)}

    def agrees(size: int) -> bool:
        batch = rng.choice(tokens, size, replace=False)
        batch[::REPEAT_STRIDE] = batch[-1]
        shuffled = rng.permutation(batch).tolist()
        return all(row.tobytes() == expected[token] for token, row in zip(shuffled, compute(shuffled), strict=True))

    return Probed(_smallest_invariant_size(agrees, sizes(most)), _digest(first))


def probe_chains(compute: ComputesChains, vocab_size: int, most: int, seed: int = 1) -> int | None:
    """Find the minimum batch size like :func:`probe`, but with chains, and at every size up to `MAX_EXHAUSTIVE_SIZE`.

    The gates of recurrent layers have only a few values per row, and values after the last full SIMD vector round
    differently. Which sizes leave such a remainder depends on the model. Chains are needed because a gate's effect on
    the recurrent state shows only in later rows. For `most` = 32 this computes 664 rows in 62 forward passes.
    """
    rng = np.random.default_rng(seed)
    tokens = _tokens(rng, vocab_size, most)
    chains = [tokens[at : at + SHORT_CHAIN_TOKENS] for at in range(0, most, SHORT_CHAIN_TOKENS)]

    def rows_by_path(batch: Sequence[Sequence[int]]) -> list[tuple[tuple[int, ...], bytes]]:
        paths = [tuple(chain[: depth + 1]) for chain in batch for depth in range(len(chain))]
        return [(path, row.tobytes()) for path, row in zip(paths, compute(batch), strict=True)]

    expected = dict(rows_by_path(chains))

    def same(size: int, lengths: Sequence[int]) -> bool:
        """Compare a batch of chains of these lengths plus short ones, which may repeat to vary MoE group sizes."""
        batch = [tokens[:length] for length in lengths]
        while left := size - sum(map(len, batch)):
            batch.append(chains[rng.integers(len(chains))][: min(left, int(rng.integers(2, SHORT_CHAIN_TOKENS + 1)))])
        return all(row == expected.setdefault(path, row) for path, row in rows_by_path(batch))

    def agrees(size: int) -> bool:
        """Test one batch size. A chain's rows may share an attention call, so its length can select a kernel too."""
        if size < most:
            return same(size, [int(rng.integers(1, size + 1))])
        return same(size, [size]) and same(size, [n for n in range(1, size) if n * (n + 1) <= 2 * size])

    return _smallest_invariant_size(
        agrees, sorted({*sizes(most), *range(1, min(most, MAX_EXHAUSTIVE_SIZE) + 1)}, reverse=True)
    )


def output_digest(compute: Compute, vocab_size: int, most: int, seed: int = 1) -> str:
    """Compute only the output digest that :func:`probe` reports, with one forward pass."""
    return _digest(compute(_tokens(np.random.default_rng(seed), vocab_size, most)))


def _tokens(rng: np.random.Generator, vocab_size: int, max_rows: int) -> list[int]:
    if max_rows < 1 or vocab_size < 1:
        raise ValueError(
            f"probing a model needs a batch size and a vocabulary size of at least 1, not {max_rows} and {vocab_size}"
        )
    return rng.choice(vocab_size, max_rows, replace=vocab_size < max_rows).tolist()


def _smallest_invariant_size(agrees: Callable[[int], bool], tried: Sequence[int]) -> int | None:
    smallest = None
    for size in tried:
        if not all(agrees(size) for _ in range(0, MIN_COMPARED_ROWS, size)):
            break
        smallest = size
    return smallest


def _digest(rows: np.ndarray) -> str:
    return hashlib.sha256(rows.tobytes()).hexdigest()[:16]


def sizes(most: int) -> list[int]:
    """Return the batch sizes to try, descending: those at and near which kernels are known to change."""
    wanted = {*range(1, 10), 12, 16, 17, 33, 48, 65, 128, most}
    return sorted((size for size in wanted if size <= most), reverse=True)
