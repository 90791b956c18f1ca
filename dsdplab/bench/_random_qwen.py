"""Write a Qwen 3.5 GGUF file with arbitrary widths and random weights. Forward pass time does not depend on values.

The output is still predictable: the layers contribute almost nothing, and the output head maps each token to the next
one in a long cycle. The embedding of a *hard* token has two halves. The first is copied from another token, and only
the second leads to the right successor. A draft head sees only the first, so after a hard token it is confidently
wrong.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np

from dsdplab.bench._published import Header
from dsdplab.bench._random_families import write_slice
from dsdpmodels.files._tokenizer.token_bytes import BYTES

HARD_FRACTION = 0.25
"""Fraction of tokens whose successor a draft head mispredicts."""


@dataclass(frozen=True, slots=True)
class Widths:
    layers: int
    hidden: int
    heads: int
    kv_heads: int
    key_heads: int
    value_heads: int
    inner: int
    """Intermediate size of the MLP."""
    vocabulary: int


def write_qwen(path: Path, w: Widths, head: bool = False, drafter: bool = False) -> Path:
    """Write the file. `head` adds a draft head. A `drafter` is wrong as often as a head, but on different tokens.

    Files with the same vocabulary size share the cycle. Raises LibraryError without llama.cpp, which does the
    quantization.
    """
    model = Header.published("unsloth:qwen3.8-27b")
    numbers = list(range(w.layers))
    given = dict(zip(("token_embd.weight", "output.weight"), _embedding_and_output(w, drafter)))
    if head:
        numbers.append(len(model.layers) - 1)
        first_half = np.eye(w.hidden, 2 * w.hidden, dtype=np.float32) * (np.arange(w.hidden) < w.hidden // 2)[:, None]
        given[f"blk.{w.layers}.nextn.eh_proj.weight"] = first_half
    sizes = {
        "embedding_length": w.hidden,
        "feed_forward_length": w.inner,
        "attention.head_count": w.heads,
        "attention.head_count_kv": w.kv_heads,
        "ssm.group_count": w.key_heads,
        "ssm.time_step_rank": w.value_heads,
        "ssm.inner_size": model.keys["ssm.state_size"] * w.value_heads,
    }
    return write_slice(path, model.select(numbers).resize(sizes, w.vocabulary), given=given)


def _embedding_and_output(w: Widths, drafter: bool) -> tuple[np.ndarray, np.ndarray]:
    """Return the embedding and output head, float32 [vocabulary, hidden]. The cycle skips bytes and the last token."""
    cycle = np.random.default_rng(0).permutation(np.arange(len(BYTES), w.vocabulary - 1))
    rng, half = np.random.default_rng(1 + drafter), w.hidden // 2
    embedding, output = np.zeros((2, w.vocabulary, w.hidden), np.float32)
    embedding[:, :half] = rng.choice(np.array([-1, 1], np.float32), (w.vocabulary, half))
    is_hard = rng.random(len(cycle)) < HARD_FRACTION
    hard, successors = cycle[is_hard], np.roll(cycle, -1)
    output[successors[~is_hard]] = embedding[cycle[~is_hard]]
    if not drafter:
        embedding[hard, half:] = embedding[hard, :half]
        output[successors[is_hard], half:] = 2 * embedding[hard, half:]
    embedding[hard, :half] = embedding[rng.choice(cycle[~is_hard], len(hard)), :half]
    return embedding, output * np.float32(32 / w.hidden)
