"""`python -m tests.platforms.rows ROWS MODEL ...` prints a digest of each model's logits over ROWS seeded rows.

It needs only the built-in engine, so it runs on any platform.
"""

from __future__ import annotations

import hashlib
import sys

import numpy as np

from dsdpmodels.base import TreeRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_target


def digest_of(model: str, rows: int) -> str:
    """Score trees for four sessions with two threads, accepting the first node of each."""
    target = load_target(locate(model), compute=Compute("own", "cpu", 2, cache_tokens=4096, max_context=900))
    rng, digest = np.random.default_rng(1), hashlib.sha256(target.profile.digest)
    texts = [rng.integers(0, target.vocab_size, 20).tolist() for _ in range(4)]
    while target.counters.head_rows < rows:
        requests = []
        for key, text in enumerate(texts):
            tokens = rng.permutation(target.vocab_size)[: rng.integers(1, 13)].tolist()
            requests.append(TreeRequest(key, [*text], tokens, [int(rng.integers(at + 1)) for at in range(len(tokens))]))
            text.append(tokens[0])
        for scored in target.score(requests):
            for node in range(len(scored)):
                digest.update(scored.row(node).tobytes())
    return digest.hexdigest()


if __name__ == "__main__":
    print(*(digest_of(model, int(sys.argv[1])) for model in sys.argv[2:]))
