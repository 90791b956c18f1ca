"""The files of sentence-transformers, and texts to embed."""

import json
from pathlib import Path

import numpy as np

from tests.support.tiny_gguf import BERT_CONTEXT


def write_modules(folder, pooling, *more):
    """Make a model folder a sentence-transformers model, with ``more`` modules after the pooling."""
    modules = [
        {"idx": n, "name": str(n), "path": f"{n}_{kind}" if n else "", "type": f"sentence_transformers.models.{kind}"}
        for n, kind in enumerate(["Transformer", "Pooling", *more])
    ]
    (folder / "modules.json").write_text(json.dumps(modules))
    (folder / "sentence_bert_config.json").write_text(json.dumps({"max_seq_length": BERT_CONTEXT}))
    (folder / "1_Pooling").mkdir()
    (folder / "1_Pooling" / "config.json").write_text(json.dumps(pooling))
    return folder


def varied_texts(count=200):
    """Return edge cases, then passages of 1 to 400 words."""
    texts = ["", " \n", "Grüße aus Köln", "東京は首都です", "Привет, мир", "🙂 [SEP] <b>", "def f(x):\n\treturn x"]
    words = Path(__file__).parents[2].joinpath("LICENSE").read_text("utf-8").split()
    rng = np.random.default_rng(0)
    for length in np.geomspace(1, 400, count - len(texts)).astype(int):
        start = rng.integers(len(words) - length)
        texts.append(" ".join(words[start : start + length]))
    return texts
