"""Time to first token when the system prompt is already cached: by the same verifier, by another, or by llama.cpp.

The simulated cluster has two verifiers, named "here" and "there".
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dsdplab.bench.llamacpp import missing, open_llamacpp
from dsdplab.bench.state_world import NUM_COMPARED_ROWS, Target, VerifierCluster, equal_rows, time_next_token
from dsdproto._testing import node_id
from dsdproto.wire.messages import Contract
from reference_nodes.cli.output import table
from reference_nodes.text.vocabulary import Vocabulary

QUESTION_TOKENS = 40
"""Tokens after the shared system prompt that are unique to each session."""
TUNING_PROMPT_TOKENS = 500
"""Prompt length for finding llama.cpp's fastest prefill settings."""
DOMAIN = b"bench".ljust(32, b"\0")
"""The cache domain of all sessions here. Only sessions in the same domain may share cached prefixes."""


@dataclass(slots=True)
class PrefixTimings:
    """Measurements for a shared system prompt of ``context`` tokens, on a link of ``gigabits`` Gbit/s."""

    context: int
    gigabits: float
    read: list[float] = field(default_factory=list)
    """Seconds to first token when no verifier has the system prompt cached."""
    fetched: list[float] = field(default_factory=list)
    """Seconds to first token when another verifier has it cached."""
    shared: list[float] = field(default_factory=list)
    """Seconds to first token when the same verifier has it cached."""
    positions: int = 0
    """Positions transferred in the last run."""
    bytes: int = 0
    rows: int = 0
    equal: int = 0
    """Rows of logits that are bit-identical between the verifier that received the cache and the one that built it."""

    def run(self, here: Target, there: Target, cipher: float, questions: Sequence[Contract]) -> None:
        """Prefill the first prompt on ``here``, then run the second (same prefix) on ``there`` and ``here``.

        :param cipher: seconds to encrypt or decrypt one byte.
        """
        there.fetches = False  # It may prefill while the transfer is under way.
        # Enable prefix caching, for both finished and running sessions.
        cluster = VerifierCluster(self.gigabits, cipher, {"here": here, "there": there}, keeps=True, shares=True)
        first, second = questions
        self.read.append(time_next_token(cluster, "here", first, domain=DOMAIN))
        self.fetched.append(time_next_token(cluster, "there", second, node_id("here"), DOMAIN))
        self.shared.append(time_next_token(cluster, "here", second, domain=DOMAIN))
        self.positions = cluster.verifiers["there"].exchange.counters.adopted
        self.bytes = cluster.world.state_bytes
        (prefilled_key, shared_key), (fetched_key,) = [
            list(verifier.sessions) for verifier in cluster.verifiers.values()
        ]
        backends = here.loaded.backend, there.loaded.backend
        self.equal += equal_rows(backends, (shared_key, fetched_key), second.prompt)
        self.rows += NUM_COMPARED_ROWS
        for backend, key in ((backends[0], prefilled_key), (backends[0], shared_key), (backends[1], fetched_key)):
            backend.release(key)

    def document(self) -> dict[str, Any]:
        return {
            "context": self.context,
            "question": QUESTION_TOKENS,
            "gigabits": self.gigabits,
            "read": round(statistics.median(self.read), 3),
            "fetched": round(statistics.median(self.fetched), 3),
            "shared": round(statistics.median(self.shared), 3),
            "positions": self.positions,
            "bytes": self.bytes,
        }


def questions_of(contract: Contract) -> tuple[Contract, Contract]:
    """Return two contracts with a shared prefix, each followed by :data:`QUESTION_TOKENS` tokens of its own."""
    text, prefix_length = contract.prompt, len(contract.prompt) - 2 * QUESTION_TOKENS
    suffixes = text[prefix_length : prefix_length + QUESTION_TOKENS], text[prefix_length + QUESTION_TOKENS :]
    # Make them differ from their first token on.
    suffixes = suffixes[0], ((suffixes[0][0] + 1) % contract.vocabulary_size, *suffixes[1][1:])
    first, second = [replace(contract, prompt=(*text[:prefix_length], *question)) for question in suffixes]
    return first, second


def llamacpp_seconds(vocabulary: Vocabulary, questions: Sequence[Contract], runs: int) -> dict[str, Any] | None:
    """Return llama.cpp's seconds to first token on the same weights, with and without the prefix cached.

    Returns None if llama.cpp is not installed or the model has no dense weights. Raises ModelError, BackendError.
    """
    if not vocabulary.files.dense or missing():
        return None
    first, second = [contract.prompt for contract in questions]
    uncached, cached = [], []
    threads, context = (1, os.cpu_count() or 1), len(first) + QUESTION_TOKENS
    with open_llamacpp(vocabulary, (), threads, first[:TUNING_PROMPT_TOKENS], context=context, reads=True) as chosen:
        plain = chosen.engines[0]
        for _ in range(runs):
            uncached.append(plain.answer(first, 1).seconds)
            cached.append(plain.answer(second, 1, cached=True).seconds)
    return {
        "context": len(first) - QUESTION_TOKENS,
        "weights": chosen.weights,
        "threads": chosen.threads,
        "read": round(statistics.median(uncached), 3),
        "cached": round(statistics.median(cached), 3),
    }


def prefixes_text(found: dict[str, Any]) -> str:
    """Format the system prompt measurements as text."""
    head = ("system prompt", "Gbit/s", "read", "another verifier has it", "the same one has it", "MB")
    rows = [
        (
            entry["context"],
            f"{entry['gigabits']:g}",
            f"{entry['read']:.2f}",
            f"{entry['fetched']:.2f}",
            f"{entry['shared']:.2f}",
            f"{entry['bytes'] / 1e6:.1f}",
        )
        for entry in found["fronts"]
    ]
    text = f"Seconds to the first token of a question of {QUESTION_TOKENS} tokens under a system prompt:\n\n"
    text += table(head, rows)
    for other in found["llamacpp"]:
        text += (
            f"\n\nllama.cpp, {other['weights']}, {other['threads']} thread(s), {other['context']} tokens: "
            f"{other['read']:.2f} s, with its prefix cached {other['cached']:.2f} s"
        )
    return text
