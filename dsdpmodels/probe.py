"""What a target may promise, found by trying: the bits of a row in forwards of many sizes, beside many neighbours.

Kernels are chosen by the number of rows, and some sum up in another order than others. Where a row has the same bits in
every forward of `floor` rows and more, a backend that pads smaller forwards keeps the promise of `TargetBackend`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

Compute = Callable[[Sequence[int]], np.ndarray]
"""One forward, not padded, in which each token follows a context that is always the same one, and sees none of the
others. Ids may repeat. Gives [tokens, n], any dtype: the logits of each, or whatever they depend on."""

ComputesChains = Callable[[Sequence[Sequence[int]]], np.ndarray]
"""The same for chains of tokens: each follows that context, and a token sees those before it in its chain. Gives the
rows of one chain after those of the other."""

EVERY = 32  # up to so many rows, `probe_chains` tries every size
DEPTH = 4  # tokens of its short chains
SEEN = 12  # rows that are compared at least in each size: another kernel gives some rows the same bits
REPEATED = 3  # every so many rows are one and the same: mixtures of experts then compute groups of unequal sizes


@dataclass(frozen=True)
class Probed:
    """What a probe found."""

    floor: int | None  # the least rows of a forward; None: a row's bits depend on its neighbours in every size
    answers: str  # names the bits that came out (hex): machines on which it differs don't compute the same function


def probe(compute: Compute, vocab_size: int, most: int, seed: int = 1) -> Probed:
    """The floor for forwards of up to `most` rows.

    A floor of `most` means that only forwards of that very size agree. Sizes are tried from above, all small ones and
    some of the larger; computes about seven times `most` rows.
    """
    rng = np.random.default_rng(seed)
    tokens = _tokens(rng, vocab_size, most)
    first = compute(tokens)
    known = {token: row.tobytes() for token, row in zip(tokens, first)}

    def agrees(size: int) -> bool:
        asked = rng.choice(tokens, size, replace=False)
        asked[::REPEATED] = asked[-1]
        asked = rng.permutation(asked).tolist()
        return all(row.tobytes() == known[token] for token, row in zip(asked, compute(asked), strict=True))

    return Probed(_floor(agrees, sizes(most)), _named(first))


def probe_chains(compute: ComputesChains, vocab_size: int, most: int, seed: int = 1) -> int | None:
    """The floor as :func:`probe` finds it, but by chains, and in every size up to `EVERY`.

    Gates have a few numbers for each row, and those behind the last whole vector get other bits. Which sizes leave some
    over depends on the model, and what a gate does to a recurrent state shows only in later rows. For `most` = 32 this
    computes 62 forwards of 664 rows together.
    """
    rng = np.random.default_rng(seed)
    tokens = _tokens(rng, vocab_size, most)
    chains = [tokens[at : at + DEPTH] for at in range(0, most, DEPTH)]

    def bits(asked: Sequence[Sequence[int]]) -> list[tuple[tuple[int, ...], bytes]]:
        paths = [tuple(chain[: depth + 1]) for chain in asked for depth in range(len(chain))]
        return [(path, row.tobytes()) for path, row in zip(paths, compute(asked), strict=True)]

    known = dict(bits(chains))

    def same(size: int, lengths: Sequence[int]) -> bool:
        """Chains of these lengths, then short ones. Those may come twice, so that a mixture's groups differ."""
        asked = [tokens[:length] for length in lengths]
        while left := size - sum(map(len, asked)):
            asked.append(chains[rng.integers(len(chains))][: min(left, int(rng.integers(2, DEPTH + 1)))])
        return all(row == known.setdefault(path, row) for path, row in bits(asked))

    def agrees(size: int) -> bool:
        """The rows of a chain may share a call of attention, so its length may choose a kernel too."""
        if size < most:
            return same(size, [int(rng.integers(1, size + 1))])
        return same(size, [size]) and same(size, [n for n in range(1, size) if n * (n + 1) <= 2 * size])

    return _floor(agrees, sorted({*sizes(most), *range(1, min(most, EVERY) + 1)}, reverse=True))


def answers(compute: Compute, vocab_size: int, most: int, seed: int = 1) -> str:
    """`Probed.answers` alone, from one forward."""
    return _named(compute(_tokens(np.random.default_rng(seed), vocab_size, most)))


def _tokens(rng: np.random.Generator, vocab_size: int, most: int) -> list[int]:
    if most < 1 or vocab_size < 1:
        raise ValueError(f"at least one row and one token are needed, not {most} and {vocab_size}")
    return rng.choice(vocab_size, most, replace=vocab_size < most).tolist()


def _floor(agrees: Callable[[int], bool], tried: Sequence[int]) -> int | None:
    floor = None
    for size in tried:
        if not all(agrees(size) for _ in range(0, SEEN, size)):
            break
        floor = size
    return floor


def _named(rows: np.ndarray) -> str:
    return hashlib.sha256(rows.tobytes()).hexdigest()[:16]


def sizes(most: int) -> list[int]:
    """The sizes that are tried, descending: where kernels change, by experience, and beside it."""
    wanted = {*range(1, 10), 12, 16, 17, 33, 48, 65, 128, most}
    return sorted((size for size in wanted if size <= most), reverse=True)
