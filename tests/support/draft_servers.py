"""Compare a real draft server with transformers."""

import random
from pathlib import Path

import numpy as np

from dsdpmodels.base import ExpandRequest, path_to
from reference_nodes.runtime.offers import load_drafter


def assert_matches_transformers(url: str, model: Path, top_k: int, seed: int) -> None:
    """Expand random trees of several sessions. A random model often predicts a part of a UTF-8 character."""
    import torch
    from transformers import AutoModelForCausalLM

    print("seed", seed)
    rng = random.Random(seed)
    reference = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    drafter = load_drafter(url, str(model)).backend
    vocabulary = range(drafter.vocab_size)
    for _ in range(8):
        requests = []
        for key in range(rng.randint(1, 3)):
            prefix = rng.choices(vocabulary, k=rng.choice([1, 7, 30, drafter.max_context - 3]))
            nodes = rng.sample(range(4), rng.randint(1, 3))
            requests.append(ExpandRequest(key, prefix, rng.sample(vocabulary, 3), (0, 0, 1), nodes))
        for request, rows in zip(requests, drafter.expand(requests), strict=True):
            for node, row in zip(request.nodes, rows, strict=True):
                prompt = torch.tensor([[*request.prefix, *path_to(request, node)]])
                expected = reference(prompt).logits[0, -1].log_softmax(0).detach().numpy()
                np.testing.assert_allclose(row.logits, expected[row.ids], atol=0.05)
                np.testing.assert_allclose(np.sort(row.logits), np.sort(expected)[-top_k:], atol=0.05)
