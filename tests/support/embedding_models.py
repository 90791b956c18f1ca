"""Tiny random embedding models, and texts to embed."""

import json
import string
from pathlib import Path

import gguf
import numpy as np

from dsdplab.bench._gguf_writer import prefixed, write_file

WIDTH = 32
CONTEXT = 16
SPECIAL = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]"]
WORDS = list(string.ascii_lowercase)


def write_bert_gguf(path, seed=0, pooling=gguf.PoolingType.MEAN):
    """Write a one-layer BERT in which each letter is a word."""
    rng = np.random.default_rng(seed)
    tokens = [*SPECIAL, *(f"▁{word}" for word in WORDS)]
    settings = {
        "block_count": 1, "context_length": CONTEXT, "embedding_length": WIDTH, "feed_forward_length": WIDTH,
        "attention.head_count": 1, "attention.layer_norm_epsilon": 1e-12, "attention.causal": False,
        "pooling_type": int(pooling),
    }  # fmt: skip
    tokenizer = {"model": "bert", "tokens": tokens, "token_type": [3] * len(SPECIAL) + [1] * len(WORDS)}
    tokenizer["token_type_count"] = 2
    for number, name in enumerate(("padding", "unknown", "bos", "seperator", "mask")):  # As GGUF spells them.
        tokenizer[f"{name}_token_id"] = number
    keys = prefixed("bert", settings) | {f"tokenizer.ggml.{key}": value for key, value in tokenizer.items()}
    tables = {"token_embd": len(tokens), "token_types": 2, "position_embd": CONTEXT}
    shapes = {f"{name}.weight": (rows, WIDTH) for name, rows in tables.items()}
    for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_up", "ffn_down"):
        shapes |= {f"blk.0.{name}.weight": (WIDTH, WIDTH), f"blk.0.{name}.bias": WIDTH}
    tensors = {name: rng.normal(0, 0.2, shape).astype(np.float32) for name, shape in shapes.items()}
    for name in ("token_embd_norm", "blk.0.attn_output_norm", "blk.0.layer_output_norm"):
        tensors |= {f"{name}.weight": np.ones(WIDTH, np.float32), f"{name}.bias": np.zeros(WIDTH, np.float32)}
    return write_file(path, keys, tensors)


def write_modules(folder, pooling, *more):
    """Make a model folder a sentence-transformers model, with ``more`` modules after the pooling."""
    modules = [
        {"idx": n, "name": str(n), "path": f"{n}_{kind}" if n else "", "type": f"sentence_transformers.models.{kind}"}
        for n, kind in enumerate(["Transformer", "Pooling", *more])
    ]
    (folder / "modules.json").write_text(json.dumps(modules))
    (folder / "sentence_bert_config.json").write_text(json.dumps({"max_seq_length": CONTEXT}))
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
