"""One tiny model for each kind of prefix cache."""

import numpy as np
import pytest

from dsdpmodels.compute import Compute
from tests.models.popular_gguf import popular_gguf
from tests.support.tiny_hf import write_folder

NUM_CHATS, SYSTEM_TOKENS, PROMPT_TOKENS, CACHE_TOKENS = 4, 300, 2000, 9216
MODELS = [
    ("own", "dense"),
    *(
        pytest.param(*each.split(), marks=pytest.mark.slow)
        for each in (
            "own hybrid", "torch dense", "torch hybrid", "llama.cpp qwen3-8b", "llama.cpp hybrid",
            "llama.cpp granite-4.0-h", "llama.cpp gemma-4-31b",
        )
    ),
]  # fmt: skip


def model(folder, engine, name, capacity=CACHE_TOKENS, context=2304):
    if engine == "llama.cpp":
        pytest.importorskip("xllamacpp")
        capacity *= 2  # Half of its cells are spare, for contexts that grow.
    if name == "dense":
        path = write_folder(folder / name, max_position_embeddings=4096)
    elif name == "hybrid":
        from tests.models.stacks import DENSE, Tiny

        tiny = Tiny(DENSE, folder, {"max_position_embeddings": 4096})
        path = tiny.gguf("Q8_0").gguf if engine == "llama.cpp" else tiny.folder.path
    else:
        path = popular_gguf(folder, name, "Q8_0")
    return str(path), Compute(engine, "cpu", 1, cache_tokens=capacity, max_context=context)


def tokens(count, seed):
    return tuple(np.random.default_rng(seed).integers(3, 256, count).tolist())
